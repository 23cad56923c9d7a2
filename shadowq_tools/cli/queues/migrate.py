"""``shadowq migrate``: takes queues and their messages from one SQS endpoint to another, and says what may switch."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any, Final

from shadowq.protocol.errors import ConfigError
from shadowq.protocol.moves import Property
from shadowq.telemetry.logs import log_to_stderr
from shadowq.text.tables import table
from shadowq.text.terminal import fail, notify
from shadowq_tools.bridge.sqs.ends import End, is_fifo
from shadowq_tools.cli.arguments import add_command, positive_number, print_result
from shadowq_tools.cli.progress import ProgressBar
from shadowq_tools.cli.queues.sqs_options import add_visibility_option, endpoint_url, need_extra

if TYPE_CHECKING:
    from shadowq_tools.migration.draining import Drain
    from shadowq_tools.migration.plan import Move

QUIET_S_DEFAULT: Final = 60
"""SQS's counts may be wrong for a minute after the last send."""
MOVED_QUEUES_MAX: Final = 100
"""Each costs five threads, and up to seven connections."""
LOG_LINES_PER_SECOND: Final = 2

STANDARD_ADVICE: Final = """\
Standard queues: producers and consumers can switch in either order, without a pause.
  Rerun this with --move as soon as consumers read the new queues."""
FIFO_ADVICE: Final = """\
FIFO queues keep their order in either of two ways:
  Producers first, without a pause: switch them all, rerun this with --wait, and switch the consumers when it says so.
  Consumers first: switch them all, rerun this with --move, and pause the producers until it lets them switch."""
TASKS_ADVICE: Final = """\
Tasks: --move leaves those that have shadowq.reply-to or unfinished dependencies, and those that others wait for.
  Keep a consumer at the old queues for them. Moved tasks get new ids and attempts.
  --move refuses tasks with a unique key, such as Django's, unless you add --without unique-key."""
SQS_ADVICE: Final = """\
Lambda functions and EventBridge pipes read only SQS, and a queue does not show them: look for them with
  aws lambda list-event-source-mappings and aws pipes list-pipes. They need shadowq bridge.
Messages with the attribute shadowq.after, or a past shadowq.expires-at, stay in the old queues."""


def add_commands(commands: Any) -> None:
    command = add_command(commands, "migrate", run_migrate)
    command.set_defaults(step="plan", goes_on="nothing is lost. Rerun the command to continue")
    add = command.add_argument
    add("queues", nargs="*", metavar="QUEUE", help="names, or patterns with * (default: all)")
    for option, side in (("from", "old"), ("to", "new")):
        add(f"--{option}", dest=side, type=endpoint_url, required=True, metavar="URL", help=f"the {side} endpoint")
        add(f"--{option}-profile", metavar="NAME", help=f"the AWS profile with credentials for the {side} endpoint")
    either = command.add_mutually_exclusive_group().add_argument
    for step, text in (
        ("copy", "create the queues, with their attributes, tags, policies and dead-letter queues"),
        ("wait", "after producers have switched: wait until the old consumers have emptied the old queues"),
        ("move", "after consumers have switched: move messages until the old queues are empty"),
    ):
        either(f"--{step}", dest="step", action="store_const", const=step, help=text)
    add(
        "--without",
        action="append",
        default=[],
        metavar="ATTRIBUTE",
        help="skip this attribute or property; repeatable",
    )
    text = f"a queue counts as empty after this many seconds without a message (default: {QUIET_S_DEFAULT})"
    add("--quiet-period", type=positive_number, default=QUIET_S_DEFAULT, metavar="S", help=text)
    add_visibility_option(command)
    add("--json", action="store_true", help="print the result as JSON")


def run_migrate(options: argparse.Namespace) -> int:
    need_extra()
    from shadowq_tools.bridge.sqs.endpoint import Endpoint  # noqa: PLC0415 - needs the extra
    from shadowq_tools.migration import copying, plan  # noqa: PLC0415

    old, new = Endpoint(options.old, options.from_profile), Endpoint(options.new, options.to_profile)
    moves = plan.make_plan(old, new, options.queues or ["*"], options.without)
    if options.step in {"wait", "move"}:
        return _drain(options, moves)
    rows = list(map(_row, moves))
    if options.step == "copy":
        copying.copy_queues(moves, new)
    advice = TASKS_ADVICE if moves[0].old.queue_id else SQS_ADVICE
    print_result(options, rows, _plan_text(rows, advice, copied=options.step == "copy"))
    return 0


def _row(move: Move) -> dict[str, Any]:
    return {
        "queue": move.name,
        "messages": move.messages,
        "dead_letter_queue": move.dead_letter_queue,
        "copy": move.steps(),
        "notes": list(move.notes()),
    }


def _plan_text(rows: list[dict[str, Any]], advice: str, *, copied: bool) -> str:
    cells = [(row["queue"], row["dead_letter_queue"], ", ".join(row["copy"]) or "-", row["messages"]) for row in rows]
    lines = [table(("QUEUE", "DEAD LETTERS", "COPIED" if copied else "TO COPY", "MESSAGES"), cells, numbers_from=3)]
    lines += (f"{row['queue']}: {note}" for row in rows for note in row["notes"])
    lines += [
        "",
        "The new queues are ready." if copied else "Nothing was changed. Rerun this with --copy. After that:",
    ]
    lines += sorted({FIFO_ADVICE if is_fifo(row["queue"]) else STANDARD_ADVICE for row in rows}, reverse=True)
    return "\n".join([*lines, advice])


def _drain(options: argparse.Namespace, moves: list[Move]) -> int:
    from shadowq_tools.migration.draining import check_unique_keys, drain  # noqa: PLC0415 - slow to import

    moving, queues = options.step == "move", list[tuple[End, End | None]]()
    if moving and len(moves) > MOVED_QUEUES_MAX:
        raise ConfigError(f"--move takes {MOVED_QUEUES_MAX} queues at once, not {len(moves)}: name some, such as 'a*'")
    unread = {move.dead_letter_queue for move in moves if move.dead_letter_queue != move.name} - set(options.queues)
    staying = list[str]()
    notes = [f"A service of AWS may still send to the old {move.name}." for move in moves if move.has_service_clients]
    for move in moves:
        if move.new is None or move.lacking_policies():
            skip = "".join(f" --without {name}" for name in move.lacking_policies())
            advice = "run this with --copy first" + (f", or add{skip}" if move.new else "")
            raise ConfigError(f"{move.name} is not completely copied to {options.new}: {advice}")
        obstacle = move.obstacle() if moving else ""
        if move.is_left_to_others:
            notes.append(f"{move.name} is left as it is: it is a dead-letter queue of {move.shared_with}.")
        elif obstacle and move.messages:
            staying.append(f"{move.messages} stay in {move.name}, since {obstacle}")
        elif obstacle:
            notify(f"{move.name} is only watched, since {obstacle}")
            queues.append((move.old.queue, None))
        elif moving or move.name not in unread:
            queues.append((move.old.queue, move.new.queue if moving else None))
    without = frozenset(one for one in Property if one.value in options.without)
    for source in (old for old, new in queues if new and moves[0].old.queue_id):
        check_unique_keys(source, options.visibility_timeout, without)
    log_to_stderr("INFO", LOG_LINES_PER_SECOND, as_text=True)
    with ProgressBar() as bar:
        show = _Progress(bar, moving=moving).show
        drains = drain(queues, options.visibility_timeout, options.quiet_period, show, without)
    if busy := [one.queue.name for one in drains if not one.is_finished]:
        return fail(f"{len(busy)} old queues, such as {busy[0]}, may not be empty: {options.goes_on}")
    staying += (
        f"{one.left} stay in {one.queue.name}, one of them because {one.route.refusal}"
        for one in drains
        if one.left and one.route
    )
    moved = f"{sum(one.moved for one in drains)} messages were moved"
    if staying:
        return fail("; ".join([moved, *staying]) + ". Consume them there, or remove the cause and rerun this")
    if moving:
        text = f"{moved}. Rerun this if a producer still sends there."
    else:
        text = "Switch the consumers. Then rerun this with --move, which moves the dead letters."
    rows = [{"queue": one.queue.name, "moved": one.moved} for one in drains]
    print_result(options, rows, "\n".join([f"The old queues are empty. {text}", *notes]))
    return 0


class _Progress:
    def __init__(self, bar: ProgressBar, *, moving: bool) -> None:
        self._bar = bar
        self._who = "producers" if moving else "consumers"
        self._announced: set[str] = set()

    def show(self, drains: list[Drain]) -> None:
        empty = {one.queue.name for one in drains if one.is_empty}
        for name in sorted(empty - self._announced):
            notify(f"{name} is empty: its {self._who} can switch")
        for name in sorted(self._announced - empty):
            notify(f"{name} no longer counts as empty: check whether a producer still sends there")
        self._announced = empty
        left, deepest = sum(one.left for one in drains), max(drains, key=lambda one: one.left)
        line = f"{len(empty)} of {len(drains)} queues empty, {sum(one.moved for one in drains)} moved, {left} left"
        line += f", most in {deepest.queue.name}" if left else ""
        line += next((f"; {one.problem}" for one in drains if one.problem), "")
        self._bar.report_left(left, line)
