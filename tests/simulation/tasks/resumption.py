"""What a redriven task has to bring along, and what it then waits for."""

from __future__ import annotations

from shadowq.protocol.commands import OutboxMessage
from shadowq.protocol.tasks import Action, TaskOptions
from tests.simulation.tasks import promises
from tests.simulation.tasks.evidence import Move
from tests.simulation.tasks.ledger import Dependency, Ledger, Message


def check_arrival(ledger: Ledger, former: Message, arrival: OutboxMessage, move: Move) -> None:
    """``former``: the course that has ended with the dead letter."""
    keeps_statuses = ledger.settings.rules.status_ms > 0
    # during an upgrade, a manager may not know the new version yet
    if arrival.resumes != keeps_statuses and (arrival.resumes or ledger.first_version > 4):
        ledger.report("redrives", f"{former} {'keeps' if arrival.resumes else 'loses'} its id")
    if not keeps_statuses or move.version < 5:
        return
    options = arrival.content.task or TaskOptions()
    is_met = all(ledger.may_be_met(one) for one in former.dependencies)
    if not options.after:
        if not is_met:
            ledger.report("redrives", f"{former} has left its dependencies behind")
    elif options.after != former.options.after or former.receives > former.unstarted:
        ledger.report("redrives", f"{former} has brought the dependencies {options.after}, which it did not wait for")
    else:
        earliest_ms, latest_ms = (max(move.began_unix_ms, one) for one in ledger.ended_unix_ms(former))
        # of a task that was not blocked at version 5, the dead-letter queue only knows that nobody has begun it
        is_guess = (is_met or former.version < 5) and options.unmet_unix_ms == (move.began_unix_ms or move.unix_ms)
        if not (is_guess or earliest_ms <= options.unmet_unix_ms <= latest_ms):
            ledger.report("redrives", f"{former} forgives failures until {options.unmet_unix_ms}, not {latest_ms}")


def link(ledger: Ledger, message: Message, later: list[Message]) -> None:
    """``later``: the tasks that have arrived behind it in the same operation."""
    ways = [_ways(ledger, message, reference, later) for reference in message.options.after]
    for reference, (other, possible) in zip(message.options.after, ways, strict=True):
        dependency = Dependency(other if "direct" in possible else None, "fails" in possible)
        dependency.is_direct = possible == {"direct"}
        if "awaits" in possible:
            dependency.followers = [
                one for one in ledger.live if one.group == message.group and reference in one.references
            ]
            ledger.awaited.setdefault((message.group, reference), []).append((message, dependency))
            for follower in dependency.followers:
                ledger.add_reader(follower, message, is_certain=False)
        message.dependencies.append(dependency)
        if other is not None:
            ledger.add_reader(other, message, is_certain=ledger.must_know(other))
        if len(possible) == 1:
            ledger.reached[f"a redriven task's dependency: {min(possible)}"] += 1
    action = ledger.settings.rules.on_failed_dependency
    if action is not Action.RUN and any(possible == {"fails"} for _, possible in ways):
        ledger.end(message, frozenset({ledger.failure(action, "dropped")}))


def _ways(ledger: Ledger, message: Message, reference: str, later: list[Message]) -> tuple[Message | None, set[str]]:
    """The task that the reference means now, and what may come of it.

    direct: that task's end counts. awaits: the next end of a task of that id or name does. fails: at once.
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
