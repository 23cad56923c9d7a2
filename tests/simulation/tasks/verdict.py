"""Audits the log of each queue. Then compares the queues with each other, and with what clients were told."""

from __future__ import annotations

import json
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Mapping
from fnmatch import fnmatchcase
from itertools import pairwise
from typing import Any, NamedTuple

from shadowq.protocol.commands import Entry, Result
from shadowq.protocol.ids import message_id
from tests.cluster.loop import MS
from tests.simulation.checkers import Finding
from tests.simulation.checkers.common import acknowledged
from tests.simulation.checkers.holders import check_holders
from tests.simulation.checkers.loss import check_resurrected
from tests.simulation.history import History, QueueFacts
from tests.simulation.tasks.audit import Audit, attributes_of
from tests.simulation.tasks.ledger import Ledger, Message
from tests.simulation.tasks.promises import check_fields
from tests.simulation.tasks.queues import NOTICES, SCHEDULE_EVERY_MS

RUN_LATE_MS_MAX = 3_000
"""In a cluster without faults."""


class Applied(NamedTuple):
    """``at_us``: when the first replica applied the entry, in the time of the clients' history."""

    at_us: int
    entry: Entry
    results: list[Result | None]
    made_us: int
    """When its owner made it. Without a quorum, that may be long before."""


def check_tasks(
    history: History, logs: Mapping[str, list[list[Applied]]], prompt: bool, calm_us: float
) -> list[Finding]:
    """``logs``: by queue id, that of each shard. Only the queue that clients work with has several.

    ``prompt``: see Ledger. ``calm_us``: from then on schedules must have caught up.
    """
    ledgers = {one: [_audit(history, one, log, prompt, calm_us) for log in logs[one.queue]] for one in history.queues}
    homes = {facts.name: shards[0] for facts, shards in ledgers.items()}
    for facts, shards in ledgers.items() if history.drained else ():
        _check_logged(history, facts, shards)
        for ledger in shards:
            _check_ends(ledger, homes)
            _check_copies(ledger, homes)
    found = [finding for shards in ledgers.values() for ledger in shards for finding in ledger.findings.items()]
    return found + check_holders(history) + check_resurrected(history)


def _audit(history: History, facts: QueueFacts, log: list[Applied], prompt: bool, calm_us: float) -> Ledger:
    ledger = Ledger(facts.name, prompt)
    audit, owes = Audit(ledger, history.evictions), [set[Message]()]
    prompt_us, late_us = calm_us, RUN_LATE_MS_MAX * MS
    for at_us, entry, results, made_us in log:
        if made_us < calm_us and at_us - made_us > late_us:  # no quorum yet: the drain checks that it returns in time
            prompt_us = max(prompt_us, at_us + late_us)
        overdue_ms = entry.unix_ms - SCHEDULE_EVERY_MS - RUN_LATE_MS_MAX - history.skew_ms
        if at_us > prompt_us and any(through_ms < overdue_ms for through_ms in audit.schedules.values()):
            ledger.report("schedules", f"at {entry.unix_ms} they have only run through {audit.schedules}")
        audit.enter(entry, results)
        owes.append({one for one in ledger.owed() if not (facts.retention_ms or one.options.expires_unix_ms)})
    times_us = [applied.at_us for applied in log]
    # an owner answers most empty receives without an entry; a receive may pass over one of several shards
    for op in () if history.sharded else history.of("receive", facts.queue):
        meanwhile = owes[bisect_left(times_us, op.invoked_us) : bisect_right(times_us, op.completed_us or 0) + 1]
        # a queue may be empty in the middle of an entry, unless a message stays through it
        if op.status == "ok" and not op.got and all(meanwhile) and all(a & b for a, b in pairwise(meanwhile)):
            ledger.report("empty", f"receive {op.number} got nothing, though messages were there all the time")
    return ledger


def _check_logged(history: History, facts: QueueFacts, shards: list[Ledger]) -> None:
    published = Counter(message.id for ledger in shards for message in ledger.published)
    for op, identity, body in acknowledged(history):
        count = published[message_id(*identity)]
        if op.queue == facts.queue and count != 1:
            shards[0].report("duplicates" if count else "lost", f"{body} of op {op.number} is in {count} logs")


def _check_ends(ledger: Ledger, ledgers: Mapping[str, Ledger]) -> None:
    """Each message had a reason to end. The dead-letter queue and its notice agree with that reason."""
    target = ledgers.get(ledger.settings.dead_letter_queue)
    notices: dict[str, list[dict[str, Any]]] = {}
    for message in ledgers[NOTICES].messages.values():
        if message.content.body.startswith("{"):
            notice = json.loads(message.content.body)
            notices.setdefault(notice["messageId"], []).append(notice)
    for message in ledger.messages.values():
        possible = ledger.possible_ends(message)
        arrived = target is not None and message.id in target.messages
        ends = {end for end in possible if (end == "dead-lettered") == arrived}
        if not possible:
            ledger.report("lost", f"{message} is gone without a reason")
        elif not ends:
            ledger.report("dead letters", f"{message} is one of {sorted(possible)}, but its arrival is {arrived}")
        elif message.options.reply_to:
            its_notices = notices.get(message.id, [])
            states = [notice["state"] for notice in its_notices]
            if states not in [[] if end == "purged" else [end] for end in ends]:
                ledger.report("notices", f"{message} is one of {sorted(ends)}, but its notices say {states}")
            for notice in its_notices:
                check_fields(ledger, "notices", message, notice)


def _check_copies(ledger: Ledger, ledgers: Mapping[str, Ledger]) -> None:
    published = {message.id for message in ledger.published}
    for subscriber in ledger.settings.subscribers:
        wanted = [_copied(one) for one in ledger.published if _matches(one, subscriber.match)]
        arrived = [_copied(one) for one in ledgers[subscriber.queue].messages.values() if one.id in published]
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
