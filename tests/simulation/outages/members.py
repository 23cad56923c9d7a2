"""etcd as one member in each region, with a leader.

Model: the keys stay in one FaultyEtcd, which is available while a leader is linked with a majority. A leader that
has lost its majority commits nothing. Unless it regains it, an election replaces it, which gives every lease its full
time again. Members vote beforehand (Raft's pre-vote), so one that only lacks its link to the leader deposes nobody.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from distribution_manager.core.quorum import quorum
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.network import Place

if TYPE_CHECKING:
    from tests.simulation.world import World

HEARTBEAT_US = 200 * MS
ELECTION_US = 2 * SECOND
"""As in docs/production.md. A member waits between once and twice this time for its leader."""
REQUEST_US = 5 * SECOND + 2 * ELECTION_US
"""For so long a member tries to get a request committed, also if its client has given up."""


@dataclass(eq=False)
class Member:
    name: str
    region: str
    alive: bool = True
    led_us: int = 0
    """When it last heard from a leader that had a majority."""


class Members:
    def __init__(self, world: World, leader_region: str) -> None:
        self._world = world
        self.by_region = {region: Member(f"etcd.{region}", region) for region in world.plan.regions}
        self.leader = self.by_region[leader_region]
        self.elections = 0
        self._restarted = False
        """The leader has stopped since its election, so it needs another."""
        self._election_us: float | None = None
        """When the election ends. None while the leader has its majority."""
        self._heartbeat()

    def _linked(self, one: Member, other: Member) -> bool:
        network = self._world.network
        return one.alive and other.alive and not (network.cut(one, other) or network.cut(other, one))

    def _voters(self, member: Member) -> list[Member]:
        """The nearest majority that is linked with this member. Empty if there is none."""
        ways_us = self._world.plan.latency_us[member.region]
        linked = [other for other in self.by_region.values() if self._linked(member, other)]
        needed = quorum(len(self.by_region))
        return sorted(linked, key=lambda other: ways_us[other.region])[:needed] if len(linked) >= needed else []

    def last_voter(self, leader: Member) -> Member:
        """The member whose answer completes the leader's majority."""
        return (self._voters(leader) or [leader])[-1]

    def _leads(self) -> bool:
        return not self._restarted and bool(self._voters(self.leader))

    def stop(self, member: Member) -> None:
        member.alive = False
        self._restarted |= member is self.leader

    def move_leader(self, region: str) -> bool:
        """As ``etcdctl move-leader`` does. Returns whether that was possible."""
        member = self.by_region[region]
        possible = self.serves(member) and bool(self._voters(member))
        self.leader = member if possible else self.leader
        return possible

    def serves(self, member: Member) -> bool:
        return self._linked(member, self.leader) and self._leads()

    def knows_no_leader(self, member: Member) -> bool:
        """Then it refuses calls at once. Before, they get no answer."""
        return not self.serves(member) and self._world.loop.now_us - member.led_us > ELECTION_US

    def _heartbeat(self) -> None:
        world, now_us = self._world, self._world.loop.now_us
        world.loop.later(HEARTBEAT_US, self._heartbeat)
        if self._election_us is not None and now_us >= self._election_us:
            self._elect()
        leads = self._leads()
        if leads:
            self._election_us = None
            for member in self.by_region.values():
                if self._linked(member, self.leader):
                    member.led_us = now_us
        elif self._election_us is None:
            self._election_us = now_us + world.random.uniform(ELECTION_US, 2 * ELECTION_US - 2 * HEARTBEAT_US)
        if leads != world.cluster.available:
            world.cluster.set_available(leads, now_us // MS)

    def _elect(self) -> None:
        self._election_us = None
        candidates = [member for member in self.by_region.values() if self._voters(member)]
        if candidates:
            self.leader = self._world.random.choice(candidates)
            self._restarted = False
            self.elections += 1
            self._world.traced("etcd", "leader", [self.leader.name])

    # --- requests --------------------------------------------------------------------------------------------------

    def carry(self, source: Place, target: Place, arrive: Callable[[], None], waited_us: float = 0) -> None:
        """Sends a message over TCP. One that meets a cut is retransmitted, and may arrive seconds later."""
        network, loop = self._world.network, self._world.loop

        def at_target() -> None:
            if not network.cut(source, target):
                arrive()
            elif waited_us < REQUEST_US:
                wait_us = waited_us + network.retransmission_us(source, target)
                loop.later(wait_us, self.carry, source, target, arrive, waited_us + wait_us)

        loop.later(network.delay_us(source, target) + network.lost_us(source, target), at_target)

    def propose(self, member: Member, execute: Callable[[], None]) -> None:
        """Has the member's leader commit a request. Half of those that wait for an election survive it."""
        world, leader = self._world, self.leader
        until_us = world.loop.now_us + REQUEST_US
        survives = world.random.random() < 0.5

        def at_leader() -> None:
            voter = self.last_voter(leader)
            self.carry(leader, voter, lambda: self.carry(voter, leader, commit))

        def commit() -> None:
            if self.leader is not leader and not survives:
                return
            if world.cluster.available and self._leads():
                execute()
            elif world.loop.now_us < until_us:
                world.loop.later(HEARTBEAT_US, commit)

        self.carry(member, leader, lambda: world.loop.later(world.plan.etcd_us, at_leader) if leader.alive else None)
