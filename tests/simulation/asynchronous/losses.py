"""Allows asynchronous queues the loss that their page states, and no other.

Model: this sees every entry that an owner makes, every acknowledged send, and every offer of a shard. At the end, an
acknowledged send that no applied entry has is *lost*. Each loss is judged here, and hidden from the other checkers.
They judge all other sends as those of any queue.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from distribution_manager.core.limits import HANDOFF_PAUSE_MS
from distribution_manager.core.manager_messages import Handoff
from distribution_manager.core.request import Request
from shadow_nodes.core.async_losses import Losses
from shadowq.protocol.commands import Configure, Entry, Send, ShardKey, decode_entry
from shadowq.protocol.node_messages import Token
from tests.simulation.cluster.loop import MS

if TYPE_CHECKING:
    from tests.simulation.world import World

OperationId = tuple[int, int]


def sends_of(entry: Entry) -> dict[OperationId, int]:
    """How many messages each has."""
    return {
        (entry.sessions[one.session].id, one.counter): len(one.command.messages)
        for one in entry.operations
        if isinstance(one.command, Send)
    }


class AllowedLosses:
    def __init__(self, world: World) -> None:
        self.counters: list[tuple[str, Losses]] = []
        """Of each life of each node."""
        self.happened = Counter[str]()
        self._world = world
        self._watch = world.watch
        self._made: dict[tuple[ShardKey, int], list[Entry]] = defaultdict(list)
        """By the owner's attempt."""
        self._entries_of: dict[OperationId, list[Entry]] = defaultdict(list)
        self._early: dict[OperationId, tuple[ShardKey, Entry, str]] = {}
        """Sends that were acknowledged before their commit, with the incarnation of the store that had them."""
        self._offered_us: dict[tuple[ShardKey, int], int] = {}

    def made(self, shard: ShardKey, entry: Entry) -> None:
        self._made[shard, entry.attempt].append(entry)
        for send in sends_of(entry):
            self._entries_of[send].append(entry)
        offered_us = self._offered_us.get((shard, entry.attempt))
        if entry.first_node and offered_us and self._world.loop.now_us - offered_us < 0.9 * HANDOFF_PAUSE_MS * MS:
            self._watch.violation("handoff", f"{shard}: entry {entry.seq} runs ahead after the shard was offered")

    def offered(self, offer: Handoff, token: Token) -> None:
        self._offered_us[offer.shard, token.attempt] = self._world.loop.now_us
        if any(
            one.first_node and not self._is_committed(offer.shard, one)
            for one in self._made[offer.shard, token.attempt]
        ):
            self._watch.violation("handoff", f"{offer.shard} is offered while sends are ahead of the quorum")

    def acknowledged(self, request: Request) -> None:
        shard, send = request.shard, (request.session, request.counter)
        if self._world.is_deleted(shard) or any(self._is_committed(shard, one) for one in self._entries_of[send]):
            return
        for entry in self._entries_of[send]:
            for store in self._incarnations(entry.first_node):
                if self._watch.reported_seq.get((store, shard, Token(entry.epoch, entry.attempt)), 0) >= entry.seq:
                    self._early[send] = shard, entry, store
                    self.happened["sends acknowledged early"] += 1
                    return
        self._watch.violation("durability", f"{shard}: send {send} is acknowledged, and not on its first node's disk")

    def _incarnations(self, node: str) -> list[str]:
        """Of all its stores. One that was rolled back has several."""
        return sorted({store for store, _, _ in self._watch.reported_seq if store.startswith(f"{node}.")})

    def _is_committed(self, shard: ShardKey, entry: Entry) -> bool:
        data = self._watch.committed.get(shard, {}).get(entry.seq)
        return data is not None and decode_entry(data).attempt == entry.attempt

    # --- at the end

    def judge(self) -> None:
        if not self._world.history.drained:
            return
        applied = {send for log in self._watch.applied.values() for entry in log.values() for send in sends_of(entry)}
        by_owner, by_node = Counter[tuple[ShardKey, int]](), Counter[tuple[str, ShardKey]]()
        for send, (shard, entry, store) in self._early.items():
            if self._world.is_deleted(shard):
                continue
            self._check_asked_for(shard, entry)
            if send not in applied and not self._is_under_way(shard, entry):
                self._check_recent(shard, entry)
                by_owner[shard, entry.attempt] += sends_of(entry)[send]
                node = self._world.nodes[entry.first_node]
                if node.alive and node.incarnation == store:
                    by_node[node.name, shard] += sends_of(entry)[send]
        allowed = 0 if self._world.plan.promises_success else self._world.plan.bounds["ahead_messages"]
        if max(by_owner.values(), default=0) > allowed:
            self._watch.violation("lost", f"owners have lost more than {allowed} messages: {dict(by_owner)}")
        self.happened["messages lost"] = by_owner.total()
        self._check_counted(by_node)
        for op in self._world.history.of("send"):
            if op.id in self._early and op.id not in applied:
                op.status = "unknown"

    def _is_under_way(self, shard: ShardKey, entry: Entry) -> bool:
        """Whether the run has ended while the last owner was replicating it."""
        log = self._watch.applied[shard]
        held = self._world.nodes[entry.first_node].core.replicas.get(shard)
        return held is not None and max(log) < entry.seq <= held.log.last.seq and entry.attempt == log[max(log)].attempt

    def _check_asked_for(self, shard: ShardKey, entry: Entry) -> None:
        """The newest settings in the owner's log say that the queue is asynchronous."""
        own = self._made[shard, entry.attempt]
        log = [one for seq, one in sorted(self._watch.applied[shard].items()) if seq < own[0].seq]
        commands = [op.command for one in log + own if one.seq < entry.seq for op in one.operations]
        settings = [command.settings for command in reversed(commands) if isinstance(command, Configure)]
        newest = max(settings, key=lambda one: one.version)
        if not (newest.acknowledges_first or settings[0].acknowledges_first):  # they differ after a restore of etcd
            self._watch.violation("durability", f"{shard}: entry {entry.seq} ran ahead in a queue that is synchronous")

    def _check_recent(self, shard: ShardKey, lost: Entry) -> None:
        first = next(one for one in self._made[shard, lost.attempt] if self._watch.applied[shard].get(one.seq) != one)
        if lost.now_ms - first.now_ms > self._world.plan.bounds["ahead_ms"]:
            self._watch.violation("lost", f"{shard}: entry {lost.seq} was {lost.now_ms - first.now_ms} ms ahead")

    def _check_counted(self, lost: Counter[tuple[str, ShardKey]]) -> None:
        """Nodes count no less than was lost, and nothing that cannot have been acknowledged from their disks."""
        counted = Counter[tuple[str, ShardKey]]()
        for node, loss in [(node, loss) for node, losses in self.counters for loss in losses.unreported]:
            counted[node, loss.shard] += loss.messages
            self.happened["messages in doubt" if loss.in_doubt else "messages counted"] += loss.messages
            made = [one for (shard, _), entries in self._made.items() if shard == loss.shard for one in entries]
            times = sorted((loss.first_ms, loss.last_ms))
            possible = [one for one in made if one.first_node == node and times[0] <= one.unix_ms <= times[1]]
            if loss.messages > sum(sum(sends_of(one).values()) for one in possible):
                self._watch.violation("metric", f"{node} counts too much: {loss}")
        if lost - counted:
            self._watch.violation("metric", f"lost, and not counted: {dict(lost - counted)}")
