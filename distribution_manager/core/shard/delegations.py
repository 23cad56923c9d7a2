"""Lets the replica beside a client's manager complete the commit of its operation: docs/design/delegated-commits.md.

Model: a request that names such a replica waits here until that replica's vote is all that its entry lacks.
Invariant: ``Replication.delegated_seq`` covers every entry that a replica may commit before the owner does.
"""

from __future__ import annotations

from collections import deque

from distribution_manager.core.environment import Environment
from distribution_manager.core.routing.request import Request
from distribution_manager.core.shard.replication_and_commit import Replication
from shadowq.protocol.node_messages import Delegate, Delegated


class Delegations:
    __slots__ = ("waiting",)

    def __init__(self) -> None:
        self.waiting: dict[str, deque[tuple[int, Request]]] = {}
        """By node: (seq, request), in the order of the log."""

    def add(self, seq: int, request: Request) -> None:
        self.waiting.setdefault(request.nearby, deque()).append((seq, request))

    def send(self, env: Environment, replication: Replication) -> None:
        """Call it after each vote. What is committed, and cannot be delegated, is left to the owner."""
        for node, waiting in list(self.waiting.items()):
            through_seq, last_seq, operations = replication.committed_with(node), 0, []
            while waiting and waiting[0][0] <= max(through_seq, replication.commit_seq):
                seq, request = waiting.popleft()
                if seq <= through_seq and not request.finished:
                    request.is_delegated, last_seq = True, seq
                    arrived_ms = request.arrived_ms + replication.clock_offset_ms
                    operations.append(Delegated(request.session, request.counter, seq, arrived_ms))
            if operations:
                replication.delegated_seq = max(replication.delegated_seq, last_seq)
                incarnation = replication.followers[node].incarnation
                env.send(node, Delegate(replication.shard, replication.token, incarnation, last_seq, operations))
            if not waiting:
                del self.waiting[node]
