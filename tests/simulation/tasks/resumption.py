"""What a redriven task has to bring along, and what it then waits for."""

from __future__ import annotations

from shadowq.protocol.commands import OutboxMessage
from shadowq.protocol.tasks import EXCLUSIVE_KEY_PREFIX, Action, TaskOptions
from tests.simulation.tasks import promises
from tests.simulation.tasks.evidence import Move
from tests.simulation.tasks.ledger import Dependency, Ledger, Message


def check_arrival(ledger: Ledger, former: Message, arrival: OutboxMessage, move: Move) -> None:
    """``former``: the course that has ended with the dead letter."""
    keeps_statuses = ledger.settings.rules.status_ms > 0
    if arrival.resumes != keeps_statuses:
        ledger.report("redrives", f"{former} {'keeps' if arrival.resumes else 'loses'} its id")
    options = arrival.content.task or TaskOptions()
    is_old, key = move.is_old or former.is_old, former.options.unique_key
    may_lose_key = is_old and not (key.startswith(EXCLUSIVE_KEY_PREFIX) and keeps_statuses)
    was_only_held = former.is_old and not keeps_statuses
    if options.unique_key not in {key, "" if may_lose_key else key} and not was_only_held:
        ledger.report("redrives", f"{former} has brought the key {options.unique_key!r}")
    if keeps_statuses or not is_old:
        _check_times(ledger, former, options, is_old=is_old)
    if not keeps_statuses or (not options.after and all(map(ledger.may_be_met, former.dependencies))):
        return
    if not (_may_have_waited(ledger, former) and _may_bring(ledger, former, options.after)):
        ledger.report(
            "redrives", f"{former} has brought the dependencies {options.after}, which are not its unmet ones"
        )
    earliest_ms, latest_ms = (max(move.began_unix_ms, one) for one in ledger.ended_unix_ms(former))
    if not earliest_ms <= options.unmet_unix_ms <= latest_ms:
        ledger.report("redrives", f"{former} forgives failures until {options.unmet_unix_ms}, not {latest_ms}")


def _check_times(ledger: Ledger, former: Message, options: TaskOptions, *, is_old: bool) -> None:
    """A due time stays if it had not passed when the task left. Since version 7, a deadline always stays."""
    earliest_ms, latest_ms = ledger.left_ms(former)
    delays = {former.due_ms + one for one in ledger.unix_offsets_ms if former.due_ms > earliest_ms}
    delays |= {0} if former.due_ms <= latest_ms or (is_old and not options.after) else set()
    if options.delay_ms or options.delay_until_unix_ms not in delays:
        ledger.report("redrives", f"{former} is delayed until {options.delay_until_unix_ms}, not one of {delays}")
    may_end = is_old and (former.deadline_ms[0] <= latest_ms or not options.after)
    if options.expires_unix_ms != former.options.expires_unix_ms and (options.expires_unix_ms or not may_end):
        ledger.report("redrives", f"{former} has brought the deadline {options.expires_unix_ms}")
    ledger.reached["a redriven task keeps its delay"] += options.delay_until_unix_ms > 0
    ledger.reached["a redriven task keeps its deadline"] += options.expires_unix_ms > 0


def _may_have_waited(ledger: Ledger, former: Message) -> bool:
    """With tiny budgets, a task learns late that its dependencies have succeeded. One may wait for its key."""
    return former.may_lack_key or any(
        not (ledger.prompt and _had_succeeded(ledger, former, one)) for one in former.dependencies
    )


def _may_bring(ledger: Ledger, former: Message, after: tuple[str, ...]) -> bool:
    """Whether these can be its dependencies, in their order and without those that had succeeded."""
    counts = {0}  # how many of them the dependencies so far may account for
    for one in former.dependencies:
        brought = {count + 1 for count in counts if one.references.intersection(after[count : count + 1])}
        counts = counts if _may_have_succeeded(ledger, former, one) else set()
        counts |= set() if _had_succeeded(ledger, former, one) else brought
    return len(after) in counts


def _had_succeeded(ledger: Ledger, former: Message, dependency: Dependency) -> bool:
    """Certainly, before ``former`` left."""
    other = dependency.other if dependency.is_direct else dependency.returned
    if ledger.prompt and not (dependency.other or dependency.may_fail) and len(dependency.followers or ()) == 1:
        (other,) = dependency.candidates
    return other is not None and other.ends == {"done"} and other.ended_ms[1] < ledger.left_ms(former)[0]


def _may_have_succeeded(ledger: Ledger, former: Message, dependency: Dependency) -> bool:
    """An id also stands for later courses, and for a task of another group."""
    others = [*dependency.candidates, *filter(None, map(ledger.messages.get, dependency.references))]
    return any("done" in one.ends and one.ended_ms[0] <= ledger.left_ms(former)[1] for one in others)


def link(ledger: Ledger, message: Message, later: list[Message], holders: list[Message | None]) -> None:
    """``later``: the tasks that have arrived behind it in the same operation. ``holders``: who may have had its key."""
    ways = [_ways(ledger, message, reference, later) for reference in message.options.after]
    for reference, (other, possible) in zip(message.options.after, ways, strict=True):
        references = {other.id} if other else set()
        references |= set() if other and ledger.must_know(other) else {reference}
        dependency = Dependency(other if "direct" in possible else None, "fails" in possible, references)
        dependency.is_direct = possible == {"direct"}
        if "awaits" in possible:
            dependency.followers = [
                one for one in ledger.live if one.group == message.group and references & one.references
            ]
            for one in sorted(references):
                ledger.awaited.setdefault((message.group, one), []).append((message, dependency))
            for follower in dependency.followers:
                ledger.add_reader(follower, message, is_certain=False)
        message.dependencies.append(dependency)
        if other is not None:
            ledger.add_reader(other, message, is_certain=ledger.must_know(other))
        if len(possible) == 1:
            ledger.reached[f"a redriven task's dependency: {min(possible)}"] += 1
    if any(holders) and ledger.is_old:
        message.may_lack_key = message.options.unique_key.startswith(EXCLUSIVE_KEY_PREFIX)
        ledger.reached["a redriven task finds its key taken"] += all(holders)
        if message.may_lack_key and all(holders):
            ledger.end(message, frozenset({"dead-lettered"}))
            return
    elif any(holders) and not ledger.is_timed(message.options.unique_key):
        message.may_lack_key, message.key_holders = not ledger.settings.fifo, [one for one in holders if one]
        ledger.reached["a redriven task finds its key taken"] += all(holders)
    action = ledger.settings.rules.on_failed_dependency
    may_wait = ledger.fails_last(message) and any(one.other and not one.other.ends for one in message.dependencies)
    if action is not Action.RUN and not may_wait and any(possible == {"fails"} for _, possible in ways):
        ledger.end(message, frozenset({ledger.failure(action, "dropped")}))


def _ways(ledger: Ledger, message: Message, reference: str, later: list[Message]) -> tuple[Message | None, set[str]]:
    """The task that the reference means now, and what may come of it.

    direct: that task's end counts. awaits: the next end of its id or unknown name does. fails: at once.
    """
    other, absent = ledger.look_up(reference, message.group), "fails" if ledger.settings.fifo else "awaits"
    if other is None or other.group != message.group:
        return None, {absent}
    if other in later:
        return other, {absent}
    ways = set() if other.ends else {"direct"}
    for state in promises.possible_states(ledger, other):
        if state == "dead-lettered":
            earliest_ms, latest_ms = ledger.ended_unix_ms(other)
            ways |= {absent} if earliest_ms <= message.options.unmet_unix_ms else set()
            ways |= {"fails"} if latest_ms > message.options.unmet_unix_ms else set()
        elif state in {"expired", "cancelled", "dropped"}:
            ways.add("fails")
        else:
            ways.add(absent if state == "unknown" else "direct")
    return other, ways
