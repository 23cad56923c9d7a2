"""``shadowq messages``: look at a queue's messages without receiving them, and act on those that match.

Model: the command asks for one step after the other (service/browser.py). So Ctrl-C stops the work within a second.
Invariant: an act that was confirmed takes no more messages than the question named, and none that came later.
"""

import argparse
import json
import secrets
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final, Literal

import msgspec

from shadowq.admin import routes
from shadowq.admin.log import LogOptions
from shadowq.admin.messages import MessageRow, MessagesQuery, NewMessage
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.protocol.history import PURGE_JOB
from shadowq.protocol.moves import Move
from shadowq.protocol.tasks import FAILURE_ATTRIBUTE
from shadowq.telemetry.logs import printable
from shadowq.text.tables import counted
from shadowq.text.terminal import notify, say
from shadowq.text.text_files import FILE_BYTES_MAX, TextFileError, decode, within_limit
from shadowq_tools.cli.arguments import (
    REPEATED_PAIR,
    add_group,
    as_options,
    name_and_value,
    positive_number,
    print_result,
    time_ms,
)
from shadowq_tools.cli.cluster_selection import add_cluster_command, admin_client
from shadowq_tools.cli.confirmation import add_without, add_yes, confirm
from shadowq_tools.cli.monitoring.operation_log import all_logs, operation_line
from shadowq_tools.cli.progress import ProgressBar
from shadowq_tools.cli.queues.causes import run_causes

PAGE_MESSAGES: Final = 1_000
BODY_CHARACTERS_SHOWN: Final = 60
ACTS: Final = {
    "copy": ("copied", "copy the messages that match to another queue"),
    "move": ("moved", "move the messages that match to another queue"),
    "redrive": ("redriven", "move matching dead letters back to their source queues"),
    "release": ("released", "make matching messages visible now, even if they are in flight"),
    "delete": ("deleted", "delete the messages that match"),
}
CONFIRMED: Final = ("delete", "move", "redrive")
"""At a terminal, these ask first."""
LEFT_OUT: Final = {
    "in_flight": "are in flight or behind one that is, and stay",
    "without_source": "have no queue to go back to, and stay",
    "expired": "are past their deadline, and stay (--without deadline takes them too)",
    "gone": "had just left the queue",
}


def add_commands(commands: Any) -> None:
    verbs = add_group(commands, "messages", metavar="VERB")

    listing = _with_filters(_command(verbs, "list", run_list, "list the messages that match, the oldest first"))
    listing.add_argument(
        "--limit", type=positive_number, default=20, metavar="N", help="maximum number of messages (default: 20)"
    )
    listing.add_argument("--cursor", default="0", help="continue a previous listing")
    show = _command(verbs, "show", run_show, "show one message, and what the queue's log says about it")
    show.add_argument("id", metavar="ID")
    for command in (listing, show):
        command.add_argument("--bodies", action="store_true", help="print bodies and attributes too")
    _with_filters(_command(verbs, "export", run_export, "print all messages that match, one line of JSON each"))
    causes = _command(verbs, "causes", run_causes, "group the messages by source, function and error")
    causes.add_argument("--by", metavar="ATTRIBUTE", help="also group by the value of this message attribute")
    causes.add_argument(
        "--limit", type=positive_number, default=20, metavar="N", help="groups to print without --json (default: 20)"
    )

    send = _command(verbs, "send", run_send, "send a message")
    send.add_argument("body", metavar="BODY", help="the message body; - reads it from standard input")
    send.add_argument("--group", default="", metavar="ID", help="its MessageGroupId")
    send.add_argument(
        "--attribute", type=name_and_value, action="append", default=[], metavar="NAME=VALUE", help="repeatable"
    )
    send.add_argument("--dry-run", action="store_true", help="only validate the message")
    send.add_argument("--resume", metavar="JOB", help="retry a failed send idempotently")

    for verb, (_, text) in ACTS.items():
        act = _with_filters(_command(verbs, verb, run_act, text))
        act.set_defaults(verb=verb, to=None, without=[])
        if verb in {"copy", "move", "redrive"}:
            add_without(act, Move(verb))
        if verb in {"copy", "move"}:
            act.add_argument(
                "--to", required=True, metavar="TARGET", help="an existing queue of the same type (standard or FIFO)"
            )
        act.add_argument("--all", action="store_true", help="required if there is no filter")
        act.add_argument("--rate", type=positive_number, metavar="N", help="maximum number of messages per second")
        act.add_argument("--dry-run", action="store_true", help="only count the messages")
        act.add_argument("--resume", metavar="PLACE", help="resume an interrupted run of the same command")
        if verb in CONFIRMED:
            add_yes(act)


def _command(verbs: Any, name: str, run: Any, text: str) -> argparse.ArgumentParser:
    command = add_cluster_command(verbs, name, run, text)
    command.add_argument("queue", metavar="QUEUE")
    return command


def _with_filters(command: argparse.ArgumentParser) -> argparse.ArgumentParser:
    add = command.add_argument_group("filters", "a message must match all given filters").add_argument
    add("--id", help="its message id")
    add("--body", metavar="TEXT", help="its body contains this text")
    add("--attribute", **REPEATED_PAIR)
    add("--group", metavar="ID", help="its MessageGroupId")
    add("--source", metavar="QUEUE", help="it is a dead letter of this queue")
    add("--cause", metavar="ID", help="its group's id, as printed by shadowq messages causes")
    add("--by", metavar="ATTRIBUTE", help="with --cause: the attribute by which the messages were grouped")
    add("--state", choices=["waiting", "delayed", "blocked", "in-flight"], help="blocked: it waits for other messages")
    add("--older-than", dest="until_ms", type=time_ms, metavar="AGE", help="such as 15m, 2h, 1d; or a time")
    add("--newer-than", dest="since_ms", type=time_ms, metavar="AGE", help="an age or a time, as for --older-than")
    return command


def _filters(options: argparse.Namespace) -> MessagesQuery:
    """Empty values are passed on, and refused: a shell variable that is not set must not match everything."""
    query: MessagesQuery = {"queue": options.queue}
    for name in ("id", "body", "group", "source", "cause", "by", "state", "since_ms", "until_ms"):
        if getattr(options, name) is not None:
            query[name] = getattr(options, name)
    if pairs := options.attribute:
        query["attributes"] = json.dumps({name: [text for of, text in pairs if of == name] for name, _ in pairs})
    return query | {"bodies": "1"} if query.keys() & {"body", "attributes", "cause"} else query


# --- looking -------------------------------------------------------------------------------------------------------


def _matches(options: argparse.Namespace, query: MessagesQuery, limit: int) -> Iterator[MessageRow]:
    """Leaves the place at which to go on in ``query["cursor"]``: empty at the queue's end."""
    client, examined, held = admin_client(options), 0, 0
    query.setdefault("cursor", "0")
    while limit and query["cursor"]:
        with ProgressBar() as bar:
            if examined:
                bar.show(examined, held, f"{examined:,} examined")
            page = client.call(routes.MESSAGES({**query, "limit": min(limit, PAGE_MESSAGES)}))
        examined, limit = examined + page["examined"], limit - len(page["messages"])
        query["cursor"], held = page["cursor"] or "", page["held"]
        yield from page["messages"]


def run_list(options: argparse.Namespace) -> None:
    query = _filters(options) | {"cursor": options.cursor}
    if options.bodies:
        query["bodies"] = "1"
    messages = list(_matches(options, query, options.limit))
    print_result(options, {"messages": messages, "cursor": query["cursor"] or None}, "\n".join(map(_line, messages)))
    if not options.json and (query["cursor"] or not messages):
        notify(f"there may be more: add --cursor {query['cursor']}" if messages else "no message matches")


def _line(message: MessageRow) -> str:
    """Texts of clients are printed as JSON strings, so that they cannot steer the terminal."""
    parts = [message["id"], message["sent"], f"{message['state']:<9}", f"receives {message['receives']}"]
    parts += [f"{name} {message[name]}" for name in ("group", "source") if message[name]]
    parts += [f"{name} {json.dumps(text)}" for name in ("worker", "function") if (text := message.get(name))]
    if why := message.get("error") or message.get("reason"):
        parts.append(f"failed {json.dumps(why[:BODY_CHARACTERS_SHOWN])}")
    return "  ".join([*parts, json.dumps(message["body"][:BODY_CHARACTERS_SHOWN])] if "body" in message else parts)


def run_export(options: argparse.Namespace) -> None:
    for message in _matches(options, _filters(options) | {"bodies": "1"}, sys.maxsize):
        say(json.dumps(message), flush=False)


def _fields(message: MessageRow) -> Iterator[str]:
    for name, value in message.items():
        if name == "failures":
            for failure in message["failures"] or ():
                yield f"attempt {failure['attempt']:<3} {printable(failure['error'])}"
                yield from (f"{'':<11} {printable(line)}" for line in failure["traceback"].splitlines())
        elif name == "attributes" and message.get("reason"):
            others = {key: one for key, one in message["attributes"].items() if key != FAILURE_ATTRIBUTE}
            yield f"{name:<11} {json.dumps(others)}"
        elif value is not None:
            yield f"{name:<11} {json.dumps(value)}"


def run_show(options: argparse.Namespace) -> None:
    bodies: Literal["0", "1"] = "1" if options.bodies else "0"
    message = next(_matches(options, {"queue": options.queue, "id": options.id, "bodies": bodies}, 1), None)
    query: LogOptions = {"message": options.id, "bodies": bodies}
    known = {message["shard"]: query | {"number": str(message["number"])}} if message else {}
    records = list(all_logs(admin_client(options), options.queue, lambda shard: known.get(shard, query)))
    history = [record for record in records if record["type"] == "operation"]
    if gaps := [record for record in records if record["type"] == "failed" or record.get("begins", 0) > 1]:
        reason = gaps[-1].get("text", "the oldest part of the log is no longer kept")
        notify(f"the history may be incomplete: {reason}")
    if message is None and not history:
        raise ClusterError(f"neither {options.queue} nor its log has a message {options.id}")
    fields = list(_fields(message)) if message else []
    lines = [*(fields or ["It is not in the queue any more."]), "", *map(operation_line, history)]
    print_result(options, {"message": message, "history": history}, "\n".join(lines))


# --- acting --------------------------------------------------------------------------------------------------------


def run_send(options: argparse.Namespace) -> None:
    message = NewMessage(given_body(options), options.group, dict(options.attribute))
    job, client = options.resume or secrets.token_hex(8), admin_client(options)
    try:
        sent = client.send_message(options.queue, job, message, dry_run=options.dry_run)
    except (KeyboardInterrupt, ClusterError) as error:
        again = f"To try again without sending it twice, add --resume {job}"
        raise ClusterError(f"{str(error).rstrip('.') or 'interrupted'}. {again}") from error
    print_result(options, sent, "the message would be sent" if options.dry_run else sent["id"])


def given_body(options: argparse.Namespace) -> str:
    """For -, read standard input. That drops a byte order mark, and keeps the line ends. Raises ClusterError."""
    if options.body != "-":
        return str(options.body)
    source = "the body on standard input"
    try:
        return decode(within_limit(sys.stdin.buffer.read(FILE_BYTES_MAX + 1), source), source)
    except TextFileError as error:
        raise ClusterError(str(error)) from error


def run_act(options: argparse.Namespace) -> None:
    query, client = _filters(options), admin_client(options)
    if query.keys() == {"queue"} and not options.all:
        raise ClusterError(f"give a filter such as --id, or --all to {options.verb} every message of {options.queue}")
    query |= {"act": options.verb, "dry_run": options.dry_run}
    if options.to is not None:
        query["to"] = options.to
    if options.without:
        query["without"] = ",".join(options.without)
    if options.rate is not None:
        query["rate"] = options.rate
    if options.verb in CONFIRMED and not (options.yes or options.dry_run or options.resume) and sys.stdin.isatty():
        query["bound"] = client.call(routes.QUEUE_CONTENTS({"queue": options.queue}))["bound"]
        counted = _all_steps(client, query | {"dry_run": True}, None)
        query["most"], target = counted["done"], f" to {options.to}" if options.to else ""
        confirm(options, f"From {options.queue}{target}, {_summary(query | {'dry_run': True}, counted)}.")
    counts = _all_steps(client, query, options.resume)
    print_result(options, counts, _summary(query, counts))
    if options.cause and not counts["done"]:
        notify("--cause needs the same --by as shadowq messages causes had, and the whole id")


def run_purge(options: argparse.Namespace) -> None:
    """``shadowq queues purge``. Unlike PurgeQueue, it cannot delete a message that nobody has counted."""
    client = admin_client(options)
    query: MessagesQuery = {"queue": options.queue, "act": "delete", "job": PURGE_JOB + secrets.token_hex(8)}
    if not options.resume:
        contents = client.call(routes.QUEUE_CONTENTS({"queue": options.queue}))
        query["bound"] = contents["bound"]
        plan = f"This deletes the {counted(contents['messages'], 'message')} of queue {options.queue}"
        confirm(options, f"{plan}, except those in flight (now {contents['in_flight']:,}). Later ones stay.")
    elif "bound" not in _resumed(query, options.resume):
        raise ClusterError("--resume needs the whole text that the interrupted purge has printed")
    counts = _all_steps(client, query, options.resume)
    print_result(options, counts, _summary(query, counts))


def _all_steps(client: AdminClient, asked: MessagesQuery, resume: str | None) -> Counter[str]:
    """``resume``: JOB:CURSOR, and then :BOUND and :MOST if the act has them. ``at_least`` marks inexact counts."""
    query = (
        _resumed(asked, resume) if resume else asked | {"job": asked.get("job", secrets.token_hex(8)), "cursor": "0"}
    )
    counts, held, told = Counter[str](), 0, {""}
    if resume:
        counts["at_least"] = True
    with ProgressBar() as bar:
        while True:
            try:
                step = client.act_on_messages(query)
            except (KeyboardInterrupt, ClusterError) as error:
                if query["cursor"] == "0" or ("bound" in asked and query.get("dry_run")):  # nothing has changed
                    raise
                place = ":".join(str(query.get(name)) for name in ("job", "cursor", "bound", "most") if name in query)
                again = as_options({name: query.get(name) for name in ("cause", "by", "rate")} | {"resume": place})
                counts["at_least"] = True  # The step that was under way may go on.
                notify(f"so far: {_summary(query, counts)}")
                problem = str(error) or "interrupted"
                raise ClusterError(
                    f"{problem}. Nothing is lost. To continue, rerun the command with {again}"
                ) from error
            counts.update({name: step.get(name, 0) for name in ("examined", "done", *LEFT_OUT)})
            if step.get("repeated") and not query.get("dry_run"):
                counts["at_least"] = True
            if step["cursor"] is None:
                return counts
            query["cursor"], held = step["cursor"], held or step["held"]
            if "bound" in step:
                query["bound"] = step["bound"]
            if "most" in query:
                query["most"] -= step["done"]
            if not step["examined"] and step["waiting"] not in told:
                told.add(step["waiting"])
                notify(f"waiting: {step['waiting']}")
            bar.show(counts["examined"], held, _summary(query, counts))


def _resumed(asked: MessagesQuery, resume: str) -> MessagesQuery:
    parts = dict(zip(("job", "cursor", "bound", "most"), resume.split(":", 3), strict=False))
    try:
        return msgspec.convert({**asked, "cursor": "", **parts}, MessagesQuery, strict=False)
    except msgspec.ValidationError as error:
        raise ClusterError(f"--resume needs the text that the interrupted command has printed: {error}") from error


def _summary(query: MessagesQuery, counts: Counter[str]) -> str:
    verb = f"{'would be ' * query.get('dry_run', False)}{ACTS[query['act']][0]}"
    done = f"{counts['done']:,} of {counts['examined']:,} messages {verb}"
    if counts["at_least"]:
        done = f"at least {counted(counts['done'], 'message')} {verb}"
    return "; ".join([done, *(f"{counts[name]:,} {text}" for name, text in LEFT_OUT.items() if counts[name])])
