"""Audits the log of each queue. Then compares the queues with each other, and with what clients were told."""

from __future__ import annotations

import json
from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from itertools import pairwise
from typing import Any

from shadowq.protocol.ids import message_id
from tests.simulation.checkers import Finding
from tests.simulation.checkers.common import acknowledged
from tests.simulation.checkers.holders import check_holders
from tests.simulation.checkers.loss import check_resurrected
from tests.simulation.cluster.loop import MS
from tests.simulation.history import History, QueueFacts
from tests.simulation.plan import Plan
from tests.simulation.tasks.audit import Audit, attributes_of
from tests.simulation.tasks.evidence import Applied, gather
from tests.simulation.tasks.ledger import Ledger, Message
from tests.simulation.tasks.promises import check_fields
from tests.simulation.tasks.queues import NOTICES, SCHEDULE_EVERY_MS

RUN_LATE_MS_MAX = 3_000
"""In a cluster without faults."""


def check_tasks(
    history: History, logs: Mapping[str, list[list[Applied]]], plan: Plan, calm_us: float
) -> tuple[list[Finding], dict[str, int]]:
    """Returns the findings, and how often the run has met each rare situation.

    ``logs``: by queue id, that of each shard. Only the queue that clients work with has several, and it comes last.
    ``calm_us``: from then on schedules must have caught up.
    """
    evidence = gather(one for shards in logs.values() for log in shards for one in log) if plan.workflows else None
    ledgers: dict[QueueFacts, list[Ledger]] = {}
    for facts in history.queues:
        audits = [Audit(Ledger(facts.name, plan.bounds), history, evidence) for _ in logs[facts.queue]]
        dead_letters = sorted(evidence.dead_letters.values()) if evidence and facts.dead_letter else []
        for audit, log in zip(audits, logs[facts.queue], strict=True):
            _audit(history, facts, audit, _after_dead_letters(audit, log, dead_letters), calm_us)
        ledgers[facts] = [audit.ledger for audit in audits]
    homes = {facts.name: shards[0] for facts, shards in ledgers.items()}
    for facts, shards in ledgers.items() if history.drained else ():
        _check_logged(history, facts, shards)
        for ledger in shards:
            _check_ends(ledger, homes)
            _check_copies(ledger, homes)
    found = [finding for shards in ledgers.values() for ledger in shards for finding in ledger.findings.items()]
    found += check_holders(history) + check_resurrected(history, {*evidence.redriven.values()} if evidence else ())
    return found, sum((ledger.reached for ledger in homes.values()), Counter[str]())


def _after_dead_letters(audit: Audit, log: list[Applied], dead_letters: list[tuple[int, str]]) -> Iterator[Applied]:
    """Before each entry, it tells the audit of the dead letters that had arrived when that entry was first applied."""
    waiting = deque(dead_letters)
    for applied in log:
        while waiting and waiting[0][0] < applied.at_us:
            audit.dead_lettered(waiting.popleft()[1])
        yield applied


def _audit(history: History, facts: QueueFacts, audit: Audit, log: Iterable[Applied], calm_us: float) -> None:
    ledger, owes, times_us = audit.ledger, [set[Message]()], []
    prompt_us, late_us = calm_us, RUN_LATE_MS_MAX * MS
    for at_us, entry, results, made_us in log:
        if made_us < calm_us and at_us - made_us > late_us:  # no quorum yet: the drain checks that it returns in time
            prompt_us = max(prompt_us, at_us + late_us)
        overdue_ms = entry.unix_ms - SCHEDULE_EVERY_MS - RUN_LATE_MS_MAX - history.skew_ms
        if at_us > prompt_us and any(through_ms < overdue_ms for through_ms in audit.schedules.values()):
            ledger.report("schedules", f"at {entry.unix_ms} they have only run through {audit.schedules}")
        audit.enter(entry, results)
        owes.append({one for one in ledger.owed() if not (facts.retention_ms or one.options.expires_unix_ms)})
        times_us.append(at_us)
    # an owner answers most empty receives without an entry; a receive may pass over one of several shards
    for op in () if history.sharded else history.of("receive", facts.queue):
        meanwhile = owes[bisect_left(times_us, op.invoked_us) : bisect_right(times_us, op.completed_us or 0) + 1]
        # a queue may be empty in the middle of an entry, unless a message stays through it
        if op.status == "ok" and not op.got and all(meanwhile) and all(a & b for a, b in pairwise(meanwhile)):
            ledger.report("empty", f"receive {op.number} got nothing, though messages were there all the time")


def _check_logged(history: History, facts: QueueFacts, shards: list[Ledger]) -> None:
    published = Counter(message.id for ledger in shards for message in ledger.published)
    for ledger in shards:  # a send also gets the id of a redriven task that has its key, and that id may be new
        published.update({one.id for one in ledger.courses if one.options.unique_key} - published.keys())
    for op, identity, body in acknowledged(history):
        count = published[message_id(*identity)]
        if op.queue == facts.queue and count != 1:
            shards[0].report("duplicates" if count else "lost", f"{body} of op {op.number} is in {count} logs")


def _check_ends(ledger: Ledger, ledgers: Mapping[str, Ledger]) -> None:
    """Each message had a reason to end. The dead-letter queue and its notice agree with that reason."""
    target = ledgers.get(ledger.settings.dead_letter_queue)
    notices: dict[str, list[dict[str, Any]]] = {}
    for message in ledgers[NOTICES].courses:
        if message.content.body.startswith("{"):
            notice = json.loads(message.content.body)
            notices.setdefault(notice["messageId"], []).append(notice)
    arrivals, courses = Counter(one.id for one in (target.courses if target else ())), Counter[str]()
    for message in ledger.courses:
        possible, is_last = ledger.possible_ends(message), ledger.messages[message.id] is message
        earlier, courses[message.id] = courses[message.id], courses[message.id] + 1
        arrived = arrivals[message.id] > earlier
        if is_last and arrivals[message.id] > earlier + 1:
            ledger.report("duplicates", f"{message} is a dead letter more often than it has failed")
        ends = {end for end in possible if (end == "dead-lettered") == arrived}
        if not possible:
            ledger.report("lost", f"{message} is gone without a reason")
        elif not ends:
            ledger.report("dead letters", f"{message} is one of {sorted(possible)}, but its arrival is {arrived}")
        elif message.options.reply_to:
            its_notices = notices.get(message.id, [])[earlier : None if is_last else earlier + 1]
            states = [notice["state"] for notice in its_notices]
            if states not in [[] if end == "purged" else [end] for end in ends]:
                ledger.report("notices", f"{message} is one of {sorted(ends)}, but its notices say {states}")
            for notice in its_notices:
                check_fields(ledger, "notices", message, notice)


def _check_copies(ledger: Ledger, ledgers: Mapping[str, Ledger]) -> None:
    published = {message.id for message in ledger.published}
    for subscriber in ledger.settings.subscribers:
        wanted = [_copied(one) for one in ledger.published if _matches(one, subscriber.match)]
        arrived = [_copied(one) for one in ledgers[subscriber.queue].courses if one.id in published]
        if arrived != wanted:
            wrong = sorted({*arrived} ^ {*wanted})
            ledger.report("copies", f"{subscriber.queue} is wrong about {wrong[:2] or 'their order'}")


def _matches(message: Message, match: Mapping[str, list[str]]) -> bool:
    attributes = attributes_of(message.content)
    return all(any(fnmatchcase(attributes.get(name, ""), one) for one in values) for name, values in match.items())


def _copied(message: Message) -> tuple[str, str, str, bytes, tuple[int, ...]]:
    """What a copy has of its original."""
    content, options = message.content, message.options
    asked = options.priority, options.delay_ms, options.delay_until_unix_ms, options.expires_unix_ms
    return content.body, message.id, message.group, content.attributes, (*asked, content.delay_ms or 0)
