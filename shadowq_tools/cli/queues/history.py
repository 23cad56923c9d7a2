"""The commands that use a queue's history: ``history``, ``trace``, ``undo`` and ``replay``."""

import argparse
import json
import shlex
from collections.abc import Iterable
from datetime import timedelta
from typing import Any, Final, cast

from shadowq.admin import routes
from shadowq.admin.log import (
    ACCEPT_GAPS,
    NOTHING_PUT_BACK,
    QueueHistory,
    ReplayLine,
    ReplayOptions,
    TraceLine,
    TraceQuery,
    UndoQuery,
)
from shadowq.client.admin import ClusterError
from shadowq.protocol.ids import is_message_id
from shadowq.protocol.limits import HISTORY_SECONDS_DEFAULT
from shadowq.protocol.moves import Move
from shadowq.telemetry.logs import printable, time_text
from shadowq.text.tables import counted
from shadowq.text.terminal import notify, say
from shadowq_tools.cli.arguments import REPEATED_PAIR, duration_s, positive_number, print_result, time_ms
from shadowq_tools.cli.cluster_selection import add_cluster_command, admin_client, choose_cluster
from shadowq_tools.cli.confirmation import add_without, add_yes, confirm
from shadowq_tools.cli.monitoring.operation_log import add_partial, add_range_command, range_of
from shadowq_tools.cli.progress import ProgressBar

RESULTS_GO: Final = "Finished tasks' statuses and results, and an automatic dead-letter queue's history, go too."
LEFT_OUT: Final = {
    "waiting": "that are still in the queue (--waiting takes them too)",
    "cancelled": "that were cancelled",
    "returned": "deletions of messages that were put back before, replayed or retried (--again repeats an undo)",
    "operator_deletes": "that an operator deleted (--operator-deletes takes them too)",
    "expired": "that would not run, since their deadline has passed (--without deadline takes them too)",
    "blocked": "that would not run, since a dependency is not done (--without dependencies takes them too)",
    "followers": "that Celery sends again by itself, after the tasks that they follow",
    "missing": "that are no longer in the history",
    "left_out": "that were duplicates, or refused",
}


def add_commands(commands: Any) -> None:
    history = add_cluster_command(commands, "history", run_history)
    history.add_argument("queue", metavar="QUEUE")
    add = history.add_mutually_exclusive_group().add_argument
    add("--keep", type=_period, metavar="TIME", help="keep it for this long, such as 30d; none keeps none; or default")
    add("--erase", action="store_true", help="erase all of it up to now; this cannot be undone")
    add_yes(history)

    trace = add_cluster_command(commands, "trace", run_trace)
    add = trace.add_argument
    add("text", nargs="?", metavar="TEXT", help="a message's id, or text of its body or an attribute")
    add("--attribute", **REPEATED_PAIR)
    add("--queue", metavar="QUEUE", help="search only here, and follow what is found (default: all queues and topics)")
    add("--since", type=time_ms, metavar="TIME", help="search back to this time or age, such as 2h")
    add("--limit", type=positive_number, metavar="N", help="how many messages, the newest first (default: 10)")
    add("--bodies", action="store_true", help="with an id, also print the body and errors, as other searches do")
    add_partial(trace)

    undo = add_cluster_command(commands, "undo", run_undo)
    add = undo.add_argument
    add("queue", metavar="QUEUE")
    add(
        "--since",
        type=time_ms,
        required=True,
        metavar="TIME",
        help="they were deleted after this time or age, such as 2h",
    )
    add("--until", type=time_ms, metavar="TIME", help="and before this one (default: now)")
    add("--consumer", metavar="NAME", help="by this access key, address or worker")
    add("--again", action="store_true", help="also messages that an undo has put back, and that were deleted again")
    add("--operator-deletes", action="store_true", help="also messages that an operator deleted, and so cancelled")
    add_without(undo, Move.UNDO)
    add_partial(undo)

    replay = add_range_command(commands, "replay", run_replay)
    add = replay.add_argument
    add("queue", metavar="QUEUE")
    add("--into", metavar="TARGET", required=True, help="an existing queue of the same type (standard or FIFO)")
    add("--waiting", action="store_true", help="also messages that are still in the queue")
    add("--resume", type=_replay_id, metavar="ID", help="continue an interrupted replay")
    add_without(replay, Move.REPLAY)
    for add in undo.add_argument, replay.add_argument:
        add("--function", metavar="NAME", help="only the tasks of this function")
        add("--attribute", **REPEATED_PAIR)
        add("--body", metavar="TEXT", help="only messages whose body contains this text")
        add("--group", metavar="ID", help="only messages with this MessageGroupId")
        add("--rate", type=positive_number, default=0, metavar="N", help="messages per second (default: no limit)")
        add("--dry-run", action="store_true", help="only count the messages")


def _period(text: str) -> str:
    named = {"none": "0", "0": "0", "default": ""}
    return named[text] if text in named else str(duration_s(text))


def _replay_id(text: str) -> str:
    if not text:
        raise argparse.ArgumentTypeError("it is empty: give the id that the interrupted replay printed")
    return text


def _query(options: argparse.Namespace, flags: Iterable[str] = (), **named: object) -> dict[str, str]:
    """Empty values are passed on, and refused: a shell variable that is not set must not match everything."""
    query = {name: str(value) for name, value in named.items() if value is not None}
    if pairs := options.attribute:
        query["attributes"] = json.dumps({name: [text for of, text in pairs if of == name] for name, _ in pairs})
    return query | {name: "1" for name in flags if getattr(options, name)}


def run_history(options: argparse.Namespace) -> None:
    client, queue = admin_client(options), options.queue
    history = client.call(routes.HISTORY({"queue": queue}))
    if options.erase:
        confirm(options, f"This erases the whole history of {queue}. No earlier delete can be undone. {RESULTS_GO}")
        history = client.call(routes.ERASE_HISTORY({"queue": queue}))
    elif options.keep is not None:
        kept_s = HISTORY_SECONDS_DEFAULT if history["seconds"] is None else history["seconds"]
        if int(options.keep or HISTORY_SECONDS_DEFAULT) < kept_s:
            text = f"This shortens the history of {queue}, and erases what is older."
            confirm(options, f"{text} {RESULTS_GO}" if options.keep == "0" else text)
        history = client.call(routes.SET_HISTORY({"queue": queue, "seconds": options.keep}))
    if options.keep and history["seconds"] != int(options.keep):
        notify("the topic's ArchivePolicy is longer, and applies until it is set to {}")
    print_result(options, history, _history_text(history, is_erased=options.erase))


def _history_text(history: QueueHistory, *, is_erased: bool) -> str:
    queue, seconds = history["queue"], history["seconds"]
    if is_erased or seconds == 0:
        text = f"{queue} {'has had its history erased' if is_erased else 'keeps no history'}."
        if names := history.get("also_erased"):
            text += f" Also erased: {', '.join(names)}."
        if names := history.get("not_erased"):
            text += f" Not erased, though they may have its messages or results: {', '.join(names)}."
        return f"{text} Backups keep what they have."
    start = time_text((history["horizon_ms"] or history["created_ms"]) / 1000)
    period = (
        "the nodes' default period" if seconds is None else str(timedelta(seconds=seconds)).removesuffix(", 0:00:00")
    )
    whole = "" if history["horizon_ms"] else ", when it was created"
    return f"The history of {queue} is complete since {start}{whole}. Its setting is {period}, within the disk budget."


# --- trace ---------------------------------------------------------------------------------------------------------


def run_trace(options: argparse.Namespace) -> None:
    options.bodies |= bool(options.attribute) or not is_message_id((options.text or "").strip().lower())
    named = {"text": options.text, "queue": options.queue, "since_ms": options.since, "limit": options.limit}
    told: set[tuple[str, str]] = set()
    for line in admin_client(options).trace(cast("TraceQuery", _query(options, ("bodies", "partial"), **named))):
        if line["type"] == "message" and (line["queue"], line["id"]) not in told:
            told.add((line["queue"], line["id"]))
            say(json.dumps(line) if options.json else _story(line), flush=True)
        elif line["type"] == "failed":
            raise ClusterError(line["text"])
        elif line["type"] == "notice":
            notify(line["text"])
        elif line.get("more"):
            notify("there are more such messages: narrow the search, or raise --limit")
    if not told:
        raise ClusterError("no history has such a message")


def _story(line: TraceLine) -> str:
    width = max((len(step["queue"]) for step in line["steps"]), default=0)
    shown = line.get("call") or (json.dumps(line["body"], ensure_ascii=False) if "body" in line else "")
    rows = [f"message {line['id']}  {shown}".rstrip()]
    rows += [f"  {step['time']}  {step['queue']:<{width}}  {step['text']}" for step in line["steps"]]
    rows += [f"  It is still in {', '.join(line['waits_in'])}."] if line["waits_in"] else []
    rows += [f"  Task {one} depends on it." for one in line.get("dependents", ())]
    rows += [f"  This is incomplete: {gap}." for gap in line["gaps"]]
    return "\n".join(map(printable, rows)) + "\n"


# --- undo and replay -----------------------------------------------------------------------------------------------


def run_undo(options: argparse.Namespace) -> None:
    named = {name: getattr(options, name) for name in ("queue", "consumer", "function", "body", "group", "rate")}
    named |= {"since_ms": options.since, "until_ms": options.until, "without": ",".join(options.without) or None}
    query = _query(options, ("dry_run", "again", "operator_deletes", "partial"), **named)
    run = _Run()
    try:
        run.follow(admin_client(options).undo(cast("UndoQuery", query)))
    except (KeyboardInterrupt, ClusterError) as error:
        text = str(error) or "interrupted"
        is_refused = text.startswith(NOTHING_PUT_BACK) or text.endswith(ACCEPT_GAPS)
        if not options.dry_run and (run.put_back or run.starts > (1 if is_refused else 0)):
            rest = "To do the rest, run it again with --since {} --until {}".format(*run.times)
            text += f"; at least {counted(run.put_back, 'message')} came back. {rest}"
        raise ClusterError(text) from error
    count, named_ids = run.last["messages"], run.last["dependent_ids"]
    verb = "would be" if options.dry_run else "was" if count == 1 else "were"
    text = f"{counted(count, 'message')} {verb} put back into {options.queue}"
    shown = {name: value for name, value in (run.start | run.last).items() if name != "type"}
    if run.starts > 1 and not options.dry_run:  # The last manager cannot tell this undo's messages from earlier ones.
        text = f"all chosen messages are back in {options.queue}; their number is unknown, since a manager was lost"
        shown |= {"messages": None, "returned": None}
        run.last["returned"] = 0
    text += "\nThe range is from {} to {} (UTC)".format(*run.times)
    if awaiting := run.last.get("awaiting_redrive"):
        text += f"\nTasks that run only once a dependency is redriven: {awaiting}"
    if dependents := run.last["dependents"]:
        listed = ", ".join(named_ids) + ", ..." * (dependents > len(named_ids))
        text += f"\nTasks that depend on them have run, and do not run again ({dependents}): {listed}"
    refusals = "".join(f"\nThe undo would be refused: {printable(one)}" for one in run.last.get("refusals", ()))
    print_result(options, {"queue": options.queue, **shown}, text + _left_out(run.last) + refusals)


def run_replay(options: argparse.Namespace) -> None:
    named = {name: getattr(options, name) for name in ("function", "body", "group", "rate")}
    chosen = _query(options, ("dry_run", "waiting"), without=",".join(options.without) or None, **named)
    query = cast("ReplayOptions", range_of(options) | chosen | ({"id": options.resume} if options.resume else {}))
    run = _Run()
    try:
        run.follow(admin_client(options).replay(options.queue, options.into, query))
    except (KeyboardInterrupt, ClusterError) as error:
        resume = "" if "add --without" in str(error) else _how_to_resume(options, run)
        raise ClusterError(f"{str(error) or 'interrupted'}{resume}") from error
    # A manager counts only its own messages, so the counts are complete only if one manager did the whole replay.
    is_counted, start, count = not options.resume and run.starts == 1, run.start, run.last["messages"]
    text = f"every message of the entries up to {start['to']} is in {options.into}"
    if is_counted:
        verb = "would be put into" if options.dry_run else "is in" if count == 1 else "are in"
        text = f"{counted(count, 'message')} {verb} {options.into}"
    names = "messages", "left_out", "waiting", "cancelled", "expired", "blocked", "followers"
    counts = {name: run.last.get(name, 0) if is_counted else None for name in names}
    shown = {
        "into": options.into,
        "from": start["from"],
        "to": start["to"],
        "horizon_ms": run.last.get("horizon_ms", 0),
    }
    times = {"since_ms": run.last.get("since_ms"), "until_ms": run.last.get("until_ms")} if is_counted else {}
    if ends := [time_text(one / 1000) for one in times.values() if one]:
        text += f", of those sent from {' to '.join(ends)}"
    print_result(options, shown | times | counts, text + _left_out(run.last, "" if is_counted else "at least "))


class _Run:
    """The first and the latest line of an undo or a replay. ``starts`` counts the managers that have worked on it."""

    def __init__(self) -> None:
        self.start: ReplayLine = {"type": "replay"}
        self.last: ReplayLine = {"type": "progress"}
        self.starts = self.put_back = 0

    @property
    def times(self) -> tuple[str, str]:
        return time_text(self.start["since_ms"] / 1000), time_text(self.start["until_ms"] / 1000)

    def follow(self, lines: Iterable[ReplayLine]) -> None:
        with ProgressBar() as bar:
            for line in lines:
                if line["type"] == "notice":
                    notify(line["text"])
                elif line["type"] == "replay":
                    self.start, self.starts = line | self.start, self.starts + 1
                else:
                    self.last, self.put_back = line, max(self.put_back, line.get("messages", 0))
                if line["type"] == "progress":
                    first, text = self.start.get("from", 0), counted(line["messages"], "message")
                    total = line["found"] if "found" in line else self.start["to"] - first + 1
                    bar.show(line["next"] - first if "next" in line else line["messages"], max(1, total), text)
                if line["type"] == "failed":
                    raise ClusterError(line["text"])


def _left_out(end: ReplayLine, bound: str = "") -> str:
    lines = [f"\nleft out: {bound}{end.get(name)} {why}" for name, why in LEFT_OUT.items() if end.get(name)]
    if horizon_ms := end.get("horizon_ms"):
        lines.append(f"\nThis is incomplete: the history begins at {time_text(horizon_ms / 1000)}")
    return "".join(lines)


def _how_to_resume(options: argparse.Namespace, run: _Run) -> str:
    if not run.starts or options.dry_run:
        return ""
    start, first = run.start, run.last.get("next", run.start["from"])
    words = [] if options.shard is None else ["--shard", str(options.shard)]
    words += ["--until", time_text(options.until / 1000)] if options.until else []
    valued = "function", "body", "group", "rate"
    words += [f"--{name}={getattr(options, name)}" for name in valued if getattr(options, name)]
    words += [f"--attribute={name}={value}" for name, value in options.attribute or ()]
    words += [f"--without={name}" for name in options.without]
    words += [f"--{name}" for name in ("waiting", "partial") if getattr(options, name)]
    words = ["--from", str(first), "--to", str(start["to"]), "--resume", start["id"], *words]
    return (
        f"; what came before entry {first} is in {options.into}; continue with: shadowq replay {options.queue} --into "
        f"{options.into} {shlex.join(words)} {choose_cluster(options).options}"
    )
