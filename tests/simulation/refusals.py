"""Floods, and the check that what a manager has refused is in no log. It needs no model of the workload."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import TYPE_CHECKING

from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.request import Request
from shadowq.protocol.commands import Refusal, Refused, Result, Send
from tests.simulation.cluster.loop import SECOND

if TYPE_CHECKING:
    from tests.simulation.world import World

BURSTS, BURST_SENDS = 6, 10
NEAR_US = SECOND
"""A refusal and a failover meet if they are no further apart."""
BY_MANAGERS = {Refusal.WAITING_FULL: "a call is refused for overload", Refusal.NO_ROOM: "a send finds no room"}


def flood(world: World, random: Random, lasts_us: int) -> None:
    """A client sends bursts to one queue through one manager, and waits for no answer."""
    client, name = world.client_kind(world, f"flood{world.number()}"), random.choice(world.names)
    client.ask = partial(client.ask, manager=random.choice(world.manager_list))
    client._think, client.batches, client.bundle_share = lambda: None, (1,), 0
    for burst in BURST_SENDS * list(range(BURSTS)):
        world.loop.later(burst * lasts_us / BURSTS, lambda: world.working and client._send(name))


class Refusals:
    def __init__(self, world: World) -> None:
        self._world = world
        self._refused: dict[tuple[str, int, int], Refusal] = {}
        """By shard, session and counter."""
        self._throttled_us: list[tuple[str, int]] = []

    def answered(self, request: Request, verdict: Verdict, result: Result | None) -> None:
        reach = self._world.coverage.reach
        if type(result) is Refused and result.refusal in BY_MANAGERS:
            reach(BY_MANAGERS[result.refusal])
            self._refused[request.shard, request.session, request.counter] = result.refusal
            if result.refusal is Refusal.WAITING_FULL:
                self._throttled_us.append((request.shard, self._world.loop.now_us))
        elif verdict is Verdict.DONE and isinstance(request.command, Send) and request.repeated:
            reach("a send is repeated")
            reach("a repeated send waits for a full path", bool(request.queued_ms))

    def judge(self) -> None:
        world = self._world
        for one in world.history.takeovers:
            near = (abs(at_us - one.at_us) < NEAR_US for shard, at_us in self._throttled_us if shard == one.shard)
            world.coverage.reach("a failover meets refusals", not one.offered and any(near))
        for shard, log in world.watch.applied.items():
            for seq, entry in log.items():
                for one in entry.operations:
                    if refusal := self._refused.get((shard, entry.sessions[one.session].id, one.counter)):
                        world.watch.violation("refused", f"{shard}: entry {seq} has what got {refusal.name}")
