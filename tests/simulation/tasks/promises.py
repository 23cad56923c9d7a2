"""The promises about one delivery, or one status. Each is checked against the ledger as it was just before."""

from __future__ import annotations

from shadowq.protocol.commands import Received, Refusal
from shadowq.protocol.tasks import RESULT_LEFT_OUT, Course, Status
from tests.simulation.tasks.ledger import Ledger, Message

PRIORITY_STEPS = 4
FAILURES_KEPT = 10
CERTAINLY_NOISY_SHARE = 0.2
"""Of the processing time of a whole run. The page says a tenth of "recent" time, and leaves open what that is."""


def check_time(ledger: Ledger, message: Message) -> None:
    now_ms = ledger.now_ms
    if now_ms < message.due_ms:
        ledger.report("delay", f"{message} came {message.due_ms - now_ms} ms early")
    if now_ms < message.returns_ms[0]:
        ledger.report("backoff", f"{message} came {now_ms - message.in_flight_until_ms} ms after its time in flight")
    if now_ms >= message.deadline_ms[1]:
        ledger.report("deadline", f"{message} came {now_ms - message.deadline_ms[1]} ms after its deadline")
    if ledger.is_over(message.retained_from_ms[1], now_ms, ledger.pauses):
        ledger.report("expiry", f"{message} came after its retention period")


def check_dependencies(ledger: Ledger, message: Message) -> None:
    for holder in message.key_holders if message.may_lack_key else ():
        if not ledger.possible_ends(holder):
            ledger.report("unique", f"{message} came while {holder} has its key")
    for one in message.dependencies:
        if not ledger.may_be_met(one):
            ledger.report("dependencies", f"{message} came, but {one.other or 'a missing message'} is not done")
        ledger.reached["a redriven task runs after a dependency that came later"] += bool(
            one.followers and not one.other
        )


def check_in_flight(ledger: Ledger, message: Message) -> None:
    rules = ledger.settings.rules
    for limit, group in ((rules.queue_limits.in_flight, None), (rules.group_limits.in_flight, message.group)):
        if limit and group != "" and sum(not ledger.possible_ends(one) for one in ledger.in_flight(group)) >= limit:
            ledger.report("in flight", f"with {message}, {group or 'the queue'} has more than {limit}")


def check_rate(ledger: Ledger, message: Message) -> None:
    rules, since_ms = ledger.settings.rules, max(ledger.now_ms - 1_000, ledger.limits_changed_ms)
    for limit, group in ((rules.queue_limits.receives, None), (rules.group_limits.receives, message.group)):
        if group != "" and 0 < limit <= ledger.delivered_after(since_ms, group):
            ledger.report("rate", f"with {message}, {group or 'the queue'} has more than {limit} in a second")


def check_lease(ledger: Ledger, message: Message, number: int, course: Course, refusal: Refusal | None) -> None:
    """A report counts while its worker has the lease, and not once the lease is lost. In between, it may count."""
    latest, flying = number == message.receives, message.in_flight_until_ms > ledger.now_ms
    waits = ledger.settings.fifo or message.in_flight_until_ms + message.retry_ms > ledger.now_ms
    must_repeat = course is Course.FAIL and refusal is Refusal.OUTBOX_FULL
    if refusal is None:
        if message.ends or not latest or (waits and not flying):
            ledger.report("leases", f"{course} of {message} counted, though its lease {number} was lost")
    elif latest and flying and not (must_repeat or ledger.possible_ends(message)):
        ledger.report("leases", f"{course} of {message} got {refusal!r} during its lease")


def check_attempts(ledger: Ledger, message: Message, received: Received) -> None:
    if not message.dead_letter and received.receive_count != received.delivery - message.unstarted:
        ledger.report("attempts", f"{message} came as attempt {received.receive_count}")
    last_failed = max((number for number, began in message.given_back.items() if began), default=0)
    unreported = [number for number in range(last_failed + 1, received.delivery) if number not in message.given_back]
    lost = len(unreported)
    if received.delivery - 1 - received.accounted != lost and received.delivery not in message.given_back:
        ledger.report("attempts", f"{message} does not tell that it has lost {lost} workers")


# --- order ---------------------------------------------------------------------------------------------------------


def check_standard_order(ledger: Ledger, message: Message) -> None:
    """Fairness comes first, then priority and age."""
    noisy = _is_noisy(ledger, message.group)
    in_flight = sum(not ledger.possible_ends(one) for one in ledger.in_flight(message.group))
    for other in ledger.available():
        quiet = not (ledger.settings.rules.fair and other.group in ledger.group_busy_ms)
        if noisy and quiet:
            ledger.report("fairness", f"{message} of the noisy {message.group} came before {other}")
        elif quiet or other.group == message.group:
            _check_overtaking(ledger, message, other)
        elif noisy and _is_noisy(ledger, other.group) and len(ledger.in_flight(other.group)) < in_flight:
            ledger.report("fairness", f"{message.group} came before {other.group}, which has fewer in flight")


def _is_noisy(ledger: Ledger, group: str) -> bool:
    busy = ledger.group_busy_ms.get(group, 0) > CERTAINLY_NOISY_SHARE * ledger.busy_ms
    return busy and ledger.prompt and ledger.settings.rules.fair


def _check_overtaking(ledger: Ledger, message: Message, other: Message) -> None:
    """A delayed message may count as sent when its delay ends. So may a plain one when it comes back, as in SQS."""
    waits_since_ms = other.due_ms if ledger.must_know(other) else max(other.due_ms, other.in_flight_until_ms)
    later_ms = message.sent_ms - waits_since_ms
    if later_ms > PRIORITY_STEPS * ledger.settings.rules.advantage_ms:
        ledger.report("starvation", f"{message} overtook {other}, which was sent {later_ms} ms before it")
    elif later_ms > message.advantage_ms - other.advantage_ms:
        ledger.report("priority", f"{message} came before {other}")


def check_fifo_order(ledger: Ledger, message: Message, batch: list[Message]) -> None:
    """Also notes that the earlier messages of its group have ended."""
    for one in ledger.in_flight(message.group):
        if one in ledger.stopping and one.key < message.key:
            ledger.report("order", f"{message} came while the cancelled {one} may still run")
    group = [one for one in ledger.live if one.group == message.group]
    for earlier in group[: group.index(message)]:
        if earlier in batch:
            continue
        if ends := ledger.possible_ends(earlier):
            ledger.end(earlier, ends)
        else:
            ledger.report("order", f"{message} came before {earlier} had ended")


def check_turns(ledger: Ledger, served: list[str]) -> None:
    """``served``: the groups of which one receive from a FIFO queue gets messages."""
    for head in ledger.available():
        if head.group not in served:
            head.passed_by.update(served)
            if max(head.passed_by.values(), default=0) > 1 and ledger.prompt:
                ledger.report("turns", f"{head} waited while others had their turns: {dict(head.passed_by)}")


# --- statuses ------------------------------------------------------------------------------------------------------


def possible_states(ledger: Ledger, message: Message | None) -> set[str]:
    if message is None or "purged" in message.ends:
        return {"unknown"}
    now_ms, until_ms = ledger.now_ms, message.in_flight_until_ms
    states = {*ledger.possible_ends(message), *(() if ledger.must_know(message) else ("unknown",))}
    if message.ends:
        return {"unknown"} if ledger.must_forget(message) else states
    if until_ms > now_ms:
        return states | {"in-flight"}
    if message.receives and not ledger.prompt:
        states.add("in-flight")
    earliest_ms, latest_ms = (max(message.due_ms, returns_ms) for returns_ms in message.returns_ms)
    if latest_ms > (now_ms if ledger.prompt else message.sent_ms):
        states.add("delayed")
    if earliest_ms <= now_ms or message.dependencies or message.may_lack_key:
        states.add("waiting")
    return states


def check_status(ledger: Ledger, message: Message | None, status: Status | None, *, brief: bool) -> None:
    """Also notes an end that the status tells of. Whatever comes later must agree with it."""
    state, possible = "unknown" if status is None else status.phase.text, possible_states(ledger, message)
    if state not in possible:
        ledger.report("status", f"{message} is said to be {state}, but is one of {sorted(possible)}")
    elif status is not None and message is not None:
        is_apart = len(message.result) > ledger.bounds["inline_result"]
        check_fields(ledger, "status", message, status.for_clients(), with_result=not (brief and is_apart))
        if (status.reason == RESULT_LEFT_OUT) != (brief and is_apart and state == "done"):
            ledger.report("results", f"{message} has the reason {status.reason!r}")
        ledger.reached[f"a result that is kept apart is {'left out' if brief else 'read'}"] += is_apart
        if message.ends and message.ended_ms[1] + ledger.settings.rules.status_ms < ledger.now_ms:
            ledger.reached[
                f"a status is kept for {'a dead letter' if state == 'dead-lettered' else 'a dependent'}"
            ] += 1
        if state == "in-flight" and status.unix_ms != message.in_flight_until_ms + ledger.unix_offset_ms:
            ledger.report("status", f"{message} is not in flight until {status.unix_ms}")
        if state in ledger.possible_ends(message):
            ledger.end(message, frozenset({state}))


def check_fields(
    ledger: Ledger, check: str, message: Message, status: dict[str, object], *, with_result: bool = True
) -> None:
    true = {
        "messageId": message.id,
        "receiveCount": message.receives - message.unstarted,
        "name": message.options.name,
        "groupId": message.group,
        "progress": message.progress,
        "result": message.result if status["state"] == "done" and with_result else "",
    }
    for name, value in true.items():
        if status.get(name, "") != value:
            ledger.report(check, f"{message} has the {name} {value!r}, not {status.get(name)!r}")
    told = [(one["attempt"], one["error"]) for one in status.get("failures", ())]
    reported = [one for one in told if one[0] in message.errors or not one[1].startswith("no report")]
    if len(told) < FAILURES_KEPT and reported != [one for one in message.errors.items() if one[1]]:
        ledger.report(check, f"{message} has the failures {message.errors}, not {told}")
