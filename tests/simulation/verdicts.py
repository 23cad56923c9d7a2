"""Holds the managers' verdicts on queues (core/health/queue_availability.py) against what their clients get.

Model: each manager judges each queue twice a second. A verdict follows heartbeats, so it may be wrong for LAG_US.
Invariants checked here: while a queue is "available", its requests are not left unanswered for longer. A shard that has
committed a request does not stay "unavailable" for longer, unless a new cause ends its commits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from distribution_manager.core.etcd.records import ManagerProcess as Process
from distribution_manager.core.etcd.records import queue_id_of
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.queue_config.shard_layout import is_asynchronous
from distribution_manager.core.request import Request
from shadowq.protocol.commands import Command, Receive, Refused, Result
from shadowq.protocol.limits import NO_PROGRESS_MS
from shadowq.protocol.verdicts import QueueVerdict
from tests.simulation.cluster.loop import MS, SECOND

if TYPE_CHECKING:
    from tests.simulation.manager_process import ManagerProcess
    from tests.simulation.world import World

LAG_US = 5 * SECOND
"""NO_PROGRESS_MS, the interval of the look for stalled shards, a heartbeat, and its way."""


class Verdicts:
    def __init__(self, world: World) -> None:
        self.log: list[tuple[int, str, QueueVerdict]] = []
        """(time, manager, verdict), for each look at a queue."""
        self._world = world
        self._waiting: dict[object, tuple[Process, str, int]] = {}
        self._excused_us: dict[tuple[Process, str], int] = {}
        """By queue id: when it was last not "available", or has answered."""
        self._unavailable_us: dict[tuple[Process, str], int] = {}
        self._served_us: dict[tuple[Process, str], int] = {}
        """By shard: since when it is "unavailable", and when it first committed all the same."""
        self._causes: dict[tuple[Process, str], object] = {}
        self._commits_us: dict[tuple[Process, str], list[int]] = {}
        """The latest run of commits while it is "unavailable", so that changing causes hide no wrong verdict."""

    def asked(self, me: Process, shard: str, command: Command | None) -> Callable[..., None]:
        """Returns what is to be called with the answer. Receives may wait, or be hung up: they prove nothing."""
        loop, ticket = self._world.loop, object()
        began_us, counts = loop.now_us, command is not None and not isinstance(command, Receive)
        if counts:
            self._waiting[ticket] = me, queue_id_of(shard), began_us

        def answered(request: Request, verdict: Verdict, result: Result | None) -> None:
            self._waiting.pop(ticket, None)
            if counts and verdict is Verdict.DONE and not isinstance(result, Refused):
                self._excused_us[me, queue_id_of(shard)] = loop.now_us
                if self._unavailable_us.get((me, request.shard), began_us) < began_us:
                    self._served_us.setdefault((me, request.shard), loop.now_us)
                    commits_us = self._commits_us.setdefault((me, request.shard), [])
                    if commits_us and loop.now_us - commits_us[-1] > NO_PROGRESS_MS * MS:  # a true outage in between
                        commits_us.clear()
                    commits_us.append(loop.now_us)

        return answered

    def looked_up(self, me: Process, shard: str) -> None:
        """The queue has committed a retry's lookup. If a path admits one operation at a time, the sends come later."""
        if self._world.plan.bounds.get("flight_bytes") == 1:
            self._excused_us[me, queue_id_of(shard)] = self._world.loop.now_us

    def look(self) -> None:
        for manager in self._world.manager_list:
            if manager.alive:
                self._look_at(manager)

    def _look_at(self, manager: ManagerProcess) -> None:
        now_us, me, judge = self._world.loop.now_us, manager.core.env.me, manager.core.judge()
        for queue_id, queue in manager.directory.queues.items():
            verdict = judge.queue(queue)
            if manager.paused or verdict.state in {"unknown", "unavailable"}:
                self._excused_us[me, queue_id] = now_us
            self.log.append((now_us, manager.name, verdict))
            is_exempt = manager.paused or is_asynchronous(queue)  # its sends do not wait for a commit
            for shard in queue.shard_keys:
                self._check_unavailable(me, shard, None if is_exempt else judge.shard(shard))
        for ticket, (process, queue_id, began_us) in list(self._waiting.items()):
            if process == me and queue_id not in manager.directory.queues:
                self._excused_us[me, queue_id] = now_us
            elif process == me and now_us - max(began_us, self._excused_us.get((me, queue_id), 0)) > LAG_US:
                del self._waiting[ticket]
                self._world.watch.violation("verdict", f"{me.manager} calls {queue_id} available, but gets no answer")

    def _check_unavailable(self, me: Process, shard: str, verdict: QueueVerdict | None) -> None:
        now_us, key = self._world.loop.now_us, (me, shard)
        if verdict is None or verdict.state != "unavailable":
            self._unavailable_us.pop(key, None)
            self._commits_us.pop(key, None)
            self._served_us.pop(key, None)
            return
        cause = verdict.reason, self._leading_epochs(shard), self._lives(shard)
        if self._causes.get(key) != cause:  # an earlier commit says nothing of the next outage
            self._causes[key] = cause
            self._served_us.pop(key, None)
        self._unavailable_us.setdefault(key, now_us)
        commits_us = self._commits_us.get(key, [0])
        if max(now_us - self._served_us.get(key, now_us), commits_us[-1] - commits_us[0]) > LAG_US:
            self._served_us.pop(key, None)
            self._commits_us.pop(key, None)
            self._world.watch.violation("verdict", f"{shard} commits, but {me.manager} says: {verdict.reason}")

    def _leading_epochs(self, shard: str) -> list[int]:
        leaders = (manager.core.ownership.leader(shard) for manager in self._world.manager_list if manager.alive)
        return [leader.record.epoch for leader in leaders if leader]

    def _lives(self, shard: str) -> list[tuple[int, bool]]:
        """A replica that crashes again is a new cause, although the verdict's reason stays the same."""
        record = self._world.records().get(shard)
        nodes = [self._world.nodes[replica.node] for replica in record.replicas] if record else []
        return [(node.life_number, node.alive) for node in nodes]

    def unsettled(self) -> str:
        """Once all faults have ended, "unknown" is no answer."""
        for manager in self._world.manager_list:
            for queue in manager.directory.queues.values() if manager.alive else ():
                if (verdict := manager.core.judge().queue(queue)).state != "available":
                    return f"{manager.name} calls {queue.name} {verdict.state}: {verdict.reason}"
        return ""
