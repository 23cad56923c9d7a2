"""Judges what the subscribers of a topic have got, by the clients' history and the committed logs.

Model: a queue *has got* a copy if a receive in its log has returned it. Nothing here reads an outbox, or the recipients
that a Publish names. A publish may go by any record of the topic that etcd had before it was stored, unless a newer one
was acknowledged before it began. A subscriber is *owed* a copy if all these records match, and may get one if any does.
A queue that is deleted forgets what it has accepted. So its successor or its fallback may get that copy, or not.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.limits import OUTBOX_RETRY_MS
from distribution_manager.core.queue_config.keeper_queues import keeper_name
from distribution_manager.core.queue_config.topic_attributes import subscriptions_of
from shadow_nodes.core.machine.tasks.failure_attribute import with_failure
from shadowq.protocol.commands import (
    Accept,
    Batch,
    Command,
    Content,
    Delete,
    Outdated,
    Receive,
    Refusal,
    Refused,
    Result,
    Send,
    Sent,
    ShardKey,
)
from shadowq.protocol.ids import message_id
from shadowq.protocol.topics import id_of_copy
from tests.simulation.checkers.common import acknowledged
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.history import History, MessageId
from tests.simulation.tasks.evidence import Applied
from tests.simulation.topics.queues import COPYING, DEAD_LETTERS, STEADY, STUCK, TopicPlan, kind_of, matches

PROMPT_US = OUTBOX_RETRY_MS * MS // 2
"""In a calm run, no delivery to a healthy queue takes longer. One that has waited for a retry does."""
FAILOVER_US = 3 * SECOND
"""For so long after a node has failed or returned, the queues that have a quorum without it may be slow, too."""


@dataclass
class Life:
    name: str
    shards: tuple[ShardKey, ...]
    created_us: int
    deleted: bool = False


@dataclass
class Facts:
    """``lives``: by queue id. The others have (when, the topic's record): as etcd got it, and as an operator did."""

    lives: dict[str, Life] = field(default_factory=dict)
    written: list[tuple[int, QueueMetadata]] = field(default_factory=list)
    acknowledged: list[tuple[int, QueueMetadata]] = field(default_factory=list)


class Stored(NamedTuple):
    """A message in the log of the topic or of COPYING. ``place``: among these."""

    content: Content
    at_us: int
    place: int
    sequence_number: int


class Got(NamedTuple):
    """``subscriber``: the queue that it was made for. ``subscription``: the id in its envelope, or ""."""

    life: Life
    subscriber: str
    subscription: str


class Deliveries:
    def __init__(
        self, plan: TopicPlan, facts: Facts, log_of: Callable[[ShardKey], list[Applied]], entries: Iterable[Applied]
    ) -> None:
        """``entries``: all that were applied. The log of a deleted queue lacks its last ones."""
        self.happened = Counter[str]()
        self._plan, self._facts, self._log_of = plan, facts, log_of
        self._findings: dict[str, str] = {}
        """The first of each check."""
        self._lasting = {life.name: life for life in facts.lives.values() if not life.deleted}
        self._published, self._sent = self._stored_in(plan.topic), self._stored_in(COPYING)
        self._by_body = {stored.content.body: identity for identity, stored in self._published.items()}
        self._kept = self._origins_of_kept(entries := list(entries))
        self._got: dict[MessageId, list[Got]] = defaultdict(list)
        for life in facts.lives.values():
            for shard in life.shards if life.name != COPYING else ():
                self._enter_receives(life, shard)
        self._accepted_us: dict[tuple[MessageId, str], int] = {}
        """When a queue of this name first had the message in its log."""
        self._buried: set[tuple[MessageId, str]] = set()
        """The same pairs, if that queue was deleted."""
        self._enter_accepts(entries)

    def _report(self, check: str, text: str) -> None:
        self._findings.setdefault(check, text)

    # --- reading the logs ------------------------------------------------------------------------------------------

    def _log(self, name: str) -> list[Applied]:
        life = self._lasting.get(name)
        return [applied for shard in (life.shards if life else ()) for applied in self._log_of(shard)]

    def _stored_in(self, name: str) -> dict[MessageId, Stored]:
        stored: dict[MessageId, Stored] = {}
        for applied, operation, command, result in _operations(self._log(name)):
            self.happened["outdated publishes"] += isinstance(result, Outdated)
            if isinstance(command, Send) and not isinstance(result, Outdated):
                for index, content in enumerate(command.messages):
                    outcome = result.messages[index] if isinstance(result, Sent) else (0, (*operation, index))
                    if not isinstance(outcome, Refusal) and outcome[1] == (*operation, index):
                        stored[outcome[1]] = Stored(content, applied.at_us, len(stored), outcome[0])
        return stored

    def _origins_of_kept(self, entries: Iterable[Applied]) -> dict[MessageId, MessageId]:
        """By the id of a copy's dead letter, the send that it comes from. A repeated send stores a body twice."""
        by_body: dict[str, list[MessageId]] = defaultdict(list)
        for identity, stored in self._sent.items():
            by_body[stored.content.body].append(identity)
        accepts = (command for _, _, command, _ in _operations(entries) if isinstance(command, Accept))
        return {
            one.message_id: identity
            for accept in accepts
            for one in accept.messages
            for identity in by_body.get(one.content.body, ())
            if one.message_id in (identity, id_of_copy(identity, one.number, one.target))
        }

    def _enter_receives(self, life: Life, shard: ShardKey) -> None:
        """A FIFO queue must first deliver the copies for one subscriber and group in the order of the topic's log."""
        keys: set[int] = set()
        places: dict[tuple[str, str], int] = {}
        for _, _, _, result in _operations(self._log_of(shard)):
            for one in result.messages if isinstance(result, Batch) else ():
                if one.key in keys:
                    continue
                keys.add(one.key)
                if life.name == DEAD_LETTERS and one.source == STEADY and one.message_id in self._kept:
                    self.happened["copies kept by their source"] += 1  # STEADY was missing.
                    self._got[self._kept[one.message_id]].append(Got(life, STEADY, ""))
                    continue
                identity = self._publish_of(one.content) or one.message_id
                if (stored := self._published.get(identity)) is None:
                    self._got[one.message_id].append(Got(life, life.name, ""))
                    if one.message_id not in self._sent and not one.content.body.startswith("drain."):
                        self._report("unexpected", f"{life.name} got {one.content.body[:200]}, which is in no log")
                    continue
                got = self._opened(life, identity, one.content, stored, one.source)
                self._got[identity].append(got)
                lane = got.subscriber, stored.content.group_id
                if life.name.endswith(".fifo") and places.get(lane, -1) > stored.place:
                    self._report("order", f"{life.name} got {stored.content.body} after a later one of its group")
                places[lane] = stored.place

    def _publish_of(self, copy: Content) -> MessageId | None:
        """A copy has an id of its own, so its body tells where it comes from."""
        return self._by_body.get(json.loads(copy.body).get("Message") if copy.body.startswith("{") else copy.body)

    def _opened(self, life: Life, identity: MessageId, copy: Content, stored: Stored, source: str) -> Got:
        body = stored.content.body
        if copy.group_id != ("" if self._plan.ending and not life.name.endswith(".fifo") else stored.content.group_id):
            self._report("contents", f"{life.name} got {body} in the group {copy.group_id}")
        if not copy.body.startswith("{"):
            published = with_failure(copy, "") if source else copy  # A dead letter says why.
            if (copy.body, published.attributes) != (body, stored.content.attributes):
                self._report("contents", f"{life.name} got {copy} for {body}")
            return Got(life, self._plan.falling_back[0] if life.name == self._plan.spare else source or life.name, "")
        envelope = json.loads(copy.body)
        wanted = {
            "Message": body,
            "MessageId": message_id(*identity),
            "MessageAttributes": {"kind": {"Type": "String", "Value": kind_of(body)}},
            "SequenceNumber": f"{stored.sequence_number:020d}" if self._plan.ending else None,
        }
        if {name: envelope.get(name) for name in wanted} != wanted:
            self._report("contents", f"{life.name} got {copy.body} for {wanted}")
        subscription = envelope["UnsubscribeURL"].rpartition(":")[2]
        return Got(life, subscription.partition("/")[0], subscription)

    def _enter_accepts(self, entries: Iterable[Applied]) -> None:
        lasting = {(one.entry.attempt, one.entry.seq) for name in self._lasting for one in self._log(name)}
        for applied, _, command, _ in _operations(entries):
            for message in command.messages if isinstance(command, Accept) else ():
                identity = self._publish_of(message.content) or message.message_id
                self._accepted_us.setdefault((identity, message.target), applied.at_us)
                if (applied.entry.attempt, applied.entry.seq) not in lasting:
                    self._buried.add((identity, message.target))

    # --- the verdict -----------------------------------------------------------------------------------------------

    def judge(self, history: History) -> list[tuple[str, str]]:
        began_us: dict[str, int] = {}
        for op in history.of("send"):
            for message in op.sent:
                began_us.setdefault(message.body, op.invoked_us)
        for body, times in Counter(one.content.body for one in self._published.values()).items():
            if times > 1:
                self._report("duplicates", f"the topic has stored {body} {times} times")
        for identity, stored in self._published.items():
            self._check_publish(history, identity, stored, began_us[stored.content.body])
        for identity, stored in self._sent.items():
            for name in STUCK, STEADY:
                self._check_count(history, identity, stored, name, owed=True)
        self._check_dead_letters(history)
        for op, identity, body in acknowledged(history) if history.drained else ():
            stored = self._published.get(identity)
            if self._facts.lives[op.queue].name == self._plan.topic and (not stored or stored.content.body != body):
                self._report("lost", f"{body} was acknowledged, and is not in the topic's log")
        self.happened["publishes"] = len(self._published)
        self.happened["deleted queues"] = sum(life.deleted for life in self._facts.lives.values())
        return list(self._findings.items())

    def _possible_records(self, began_us: int, stored_us: int) -> list[QueueMetadata]:
        written = self._facts.written
        known = [written[0][1], *(record for at_us, record in self._facts.acknowledged if at_us < began_us)]
        oldest = max(known, key=lambda record: record.version)
        return [
            oldest,
            *(record for at_us, record in written if at_us <= stored_us and record.version > oldest.version),
        ]

    def _check_publish(self, history: History, identity: MessageId, stored: Stored, began_us: int) -> None:
        body, records = stored.content.body, self._possible_records(began_us, stored.at_us)
        matching = [one for record in records for one in subscriptions_of(record.attributes) if matches(one, body)]
        allowed = {
            (one.queue, "" if one.raw else one.id, to)
            for one in matching
            for to in (one.queue, one.fallback or keeper_name(records[0]))
        }
        for got in self._got[identity]:
            self.happened["copies" if got.life.name == got.subscriber else "copies for fallbacks"] += 1
            if (got.subscriber, got.subscription, got.life.name) not in allowed:
                versions = [record.version for record in records]
                self._report("filters", f"{got.life.name} got {body} for {got[1:]}, against the records {versions}")
        for name in self._plan.subscribers:
            owed = sum(one.queue == name for one in matching) == len(records)
            self._check_count(history, identity, stored, name, owed=owed)

    def _check_count(self, history: History, identity: MessageId, stored: Stored, name: str, *, owed: bool) -> None:
        body, life = stored.content.body, self._lasting.get(name)
        got = [one.life for one in self._got[identity] if one.subscriber == name]
        if any(got.count(one) > 1 for one in got) or sum(not one.deleted for one in got) > 1:
            self._report("duplicates", f"{[one.name for one in got]} got {body} for {name}")
        if not (owed and history.drained):
            return
        if life is not None and life.created_us < stored.at_us:
            if life not in got:
                self._report("lost", f"{name} did not get {body}, which was stored at {stored.at_us / SECOND} s")
            self._check_prompt(history, identity, name, stored.at_us)
        elif not got and (identity, name) not in self._buried:
            self._report("lost", f"neither {name} nor a queue for its dead letters got {body}")

    def _check_dead_letters(self, history: History) -> None:
        """A message is a dead letter once its timeout has ended, and a receive then gets less than it has asked for."""
        hidden: dict[MessageId, int] = {}
        ids: dict[int, MessageId] = {}
        for applied, _, command, result in _operations(self._log(COPYING)):
            if isinstance(command, Delete):
                for key, _ in command.handles:
                    hidden.pop(ids[key], None)
            elif isinstance(command, Receive) and isinstance(result, Batch):
                is_short = len(result.messages) < command.max_messages and command.attempt <= 1
                hidden |= {one.message_id: result.until_ms for one in result.messages}  # A repeat gets them again.
                for identity in [
                    one for one, until_ms in hidden.items() if is_short and until_ms < applied.entry.now_ms
                ]:
                    del hidden[identity]
                    self._check_prompt(history, identity, DEAD_LETTERS, applied.at_us)
                ids |= {one.key: one.message_id for one in result.messages}
        deleted = {ids[key] for op in history.of("delete", self._id_of(COPYING)) for key, _ in op.handles}
        for identity, stored in self._sent.items():
            self._check_count(history, identity, stored, DEAD_LETTERS, owed=False)
            is_dead_letter = any(one.subscriber == DEAD_LETTERS for one in self._got[identity])
            if history.drained and not is_dead_letter and identity not in deleted:
                self._report("lost", f"{stored.content.body} was not deleted, and is no dead letter")

    def _id_of(self, name: str) -> str:
        return next((queue_id for queue_id, life in self._facts.lives.items() if life.name == name), "")

    def _check_prompt(self, history: History, identity: MessageId, name: str, due_us: int) -> None:
        """In a calm run, the only fault is the one that STUCK does not survive."""
        changes_us = [at_us for fault in history.faults for at_us in (fault.began_us, fault.ended_us)]
        is_steady = not any(at_us - PROMPT_US < due_us < at_us + FAILOVER_US for at_us in changes_us)
        if not (self._plan.is_calm and history.drained and is_steady):
            return
        took_us = self._accepted_us.get((identity, name), inf) - due_us
        if name == STUCK:
            self.happened["copies for a stuck queue"] += took_us > PROMPT_US
            return
        self.happened["timed dead letters" if name == DEAD_LETTERS else "timed copies"] += 1
        if took_us > PROMPT_US:
            self._report("prompt", f"{name} waited from {due_us / SECOND} s for {took_us / SECOND} s")


def _operations(log: Iterable[Applied]) -> Iterator[tuple[Applied, tuple[int, int], Command, Result | None]]:
    """With its (session, counter), each operation that was not refused. One that is in the log twice counts once."""
    seen: set[tuple[int, int]] = set()
    for applied in log:
        for operation, result in zip(applied.entry.operations, applied.results, strict=True):
            name = applied.entry.sessions[operation.session].id, operation.counter
            if name not in seen and not isinstance(result, Refused):
                seen.add(name)
                yield applied, name, operation.command, result
