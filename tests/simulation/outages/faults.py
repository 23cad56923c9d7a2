"""Faults of whole regions, with their members of etcd, and others that aim at a takeover which is under way.

Model: most of them hit the manager that serves some shard now, or its region. ``Fault.regions`` names another aim.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from distribution_manager.core.etcd.records import Drain, encode_record, node_drain_key
from distribution_manager.core.etcd.transactions import Put, Transaction
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.gray.matrix import AMOUNTS
from tests.simulation.manager_process import ManagerProcess
from tests.simulation.network import Place
from tests.simulation.outages.members import Members
from tests.simulation.plan import Fault
from tests.simulation.rare_faults import RareFaults

Undo = Callable[[], None]
Ways = list[tuple[str, str]]
AIMED_SHARE = 0.8
HEAVY_LOSS = 0.3
LIGHT_LOSS = 0.01
FLAPS_US = ((2 * SECOND, SECOND), (700 * MS, 700 * MS), (300 * MS, SECOND))
"""How long a region is dark, and how long it is back. A fault with an aim has the first."""


class OutageFaults(RareFaults):
    @property
    def _members(self) -> Members:
        assert self.world.members is not None
        return self.world.members

    def _owner(self, random: Random, fault: Fault) -> ManagerProcess:
        managers = self.world.manager_list
        if fault.regions:
            return next(manager for manager in managers if manager.region == fault.regions[0])
        serving = [self.world.managers[name] for name in self.world.owners.newest()]
        return random.choice(serving if serving and random.random() < AIMED_SHARE else managers)

    def _places(self) -> list[Place]:
        return [*self.world.processes.values(), *(self._members.by_region.values() if self.world.members else ())]

    def _ways(self, chosen: Callable[[str, str], bool]) -> Ways:
        """Those between two regions for which ``chosen`` is true."""
        places = self._places()
        return [(a.name, b.name) for a in places for b in places if a.region != b.region and chosen(a.region, b.region)]

    def _ways_of_region(self, random: Random, fault: Fault) -> Ways:
        region = self._owner(random, fault).region
        return self._ways(lambda source, target: region in {source, target})

    # --- regions ---------------------------------------------------------------------------------------------------

    def _region_dark(self, random: Random, fault: Fault) -> Undo:
        return self._cut(self._ways_of_region(random, fault))

    def _region_reset(self, random: Random, fault: Fault) -> Undo:
        """The region's gateway restarts."""
        return self._reset_and_cut(self._ways_of_region(random, fault))

    def _owner_reset(self, random: Random, fault: Fault) -> Undo:
        """The owner's connections to all nodes break, while other managers still reach it."""
        owner = self._owner(random, fault).name
        return self._reset_and_cut([way for node in self.world.nodes for way in ((owner, node), (node, owner))])

    def _reset_and_cut(self, ways: Ways) -> Undo:
        for connection in self.world.network.connections.values():
            if (connection.dialler.name, connection.listener.name) in ways:
                connection.reset()
        return self._cut(ways)

    def _region_deaf(self, random: Random, fault: Fault) -> Undo:
        region = self._owner(random, fault).region
        return self._cut(self._ways(lambda _, target: target == region))

    def _link_cut(self, random: Random, fault: Fault) -> Undo:
        one = self._owner(random, fault).region
        other = random.choice(fault.regions[1:] or [region for region in self.world.plan.regions if region != one])
        return self._cut(self._ways(lambda source, target: {source, target} == {one, other}))

    def _region_lossy(self, random: Random, fault: Fault) -> Undo:
        return self._lose(self._ways_of_region(random, fault), HEAVY_LOSS)

    def _light_loss(self, random: Random, fault: Fault) -> Undo:
        return self._lose(self._ways(lambda *_: True), LIGHT_LOSS)

    def _lose(self, ways: Ways, share: float) -> Undo:
        self._reach_ways(ways)
        loss = self.world.network.loss
        loss |= dict.fromkeys(ways, share)

        def undo() -> None:
            for way in ways:
                loss.pop(way, None)

        return undo

    def _region_mtu(self, random: Random, fault: Fault) -> Undo:
        return self._limit("mtu", self._ways_of_region(random, fault), random.choice((576, *AMOUNTS["mtu"])))

    def _region_thin(self, random: Random, fault: Fault) -> Undo:
        return self._limit("thin", self._ways_of_region(random, fault), random.choice((10_000, *AMOUNTS["thin"])))

    def _region_firewall(self, random: Random, fault: Fault) -> Undo:
        return self._limit("firewall", [way for way in self._ways_of_region(random, fault) if random.random() < 0.5], 0)

    def _limit(self, kind: str, ways: Ways, amount: int) -> Undo:
        self._reach_ways(ways)
        self.world.network.limits |= {(kind, way): amount for way in ways}
        return self.world.network.lift_limits

    def _region_flapping(self, random: Random, fault: Fault) -> Undo:
        ways, world = self._ways_of_region(random, fault), self.world
        dark_us, back_us = FLAPS_US[0] if fault.regions else random.choice(FLAPS_US)

        def flap() -> None:
            if world.working:
                with self.noted():
                    self._lasting(dark_us, self._cut(ways))

        for after_us in range(0, fault.lasts_us, dark_us + back_us):
            world.loop.later(after_us, flap)
        return lambda: None

    def _region_killed(self, random: Random, fault: Fault) -> Undo:
        region = self._owner(random, fault).region
        killed = [
            one for one in (*self.world.manager_list, *self.world.node_list) if one.region == region and one.alive
        ]
        restarts = [self._crash(process) for process in killed]
        undos = [*([self._stop_members([region])] if self.world.members else []), *restarts]

        def undo() -> None:
            for start in undos:
                start()

        return undo

    # --- owners ----------------------------------------------------------------------------------------------------

    def _owner_pause(self, random: Random, fault: Fault) -> Undo | bool:
        return self._pause(self._owner(random, fault))

    def _owner_throttled(self, random: Random, fault: Fault) -> Undo:
        owner, pause_us = self._owner(random, fault), random.choice(AMOUNTS["throttled"]) * MS
        self._reach(owner.name)

        def pause() -> None:
            if self.world.working and (resume := self._pause(owner)):
                self._lasting(pause_us, resume)

        for after_us in range(0, fault.lasts_us - pause_us, pause_us + 20 * MS):
            self.world.loop.later(after_us, pause)
        return lambda: None

    def _nodes_pause(self, random: Random, fault: Fault) -> Undo:
        """All nodes stall at once, so none has heard from any manager when it goes on."""
        for node in self.world.node_list:
            self._reach(node.name)
            node.pause()

        def undo() -> None:
            for node in self.world.node_list:
                node.resume()

        return undo

    def _owner_restart(self, random: Random, fault: Fault) -> bool | None:
        manager = self._owner(random, fault)
        if not manager.alive:
            return False
        restart = self._crash(manager)
        self._lasting(random.uniform(10, 500) * MS, restart)
        return None

    def _owner_hidden(self, random: Random, fault: Fault) -> Undo:
        """An owner still reaches etcd, but few nodes, and perhaps no manager."""
        world, owner = self.world, self._owner(random, fault).name
        others = random.sample(sorted(world.nodes), len(world.nodes) - random.choice((0, 1, 1, 2)))
        others += [name for name in world.managers if name != owner] if random.random() < 0.5 else []
        return self._cut([way for other in others for way in ((owner, other), (other, owner))])

    # --- etcd ------------------------------------------------------------------------------------------------------

    def _stop_members(self, regions: list[str]) -> Undo:
        stopped = [member for region in regions if (member := self._members.by_region[region]).alive]
        self._reach_etcd()
        for member in stopped:
            self._members.stop(member)

        def undo() -> None:
            for member in stopped:
                member.alive = True

        return undo

    def _etcd_leader_moved(self, random: Random, fault: Fault) -> bool | None:
        return None if self._members.move_leader(self._owner(random, fault).region) else False

    def _etcd_away(self, random: Random, fault: Fault) -> Undo:
        return self._stop_members(self.world.plan.regions)

    def _others(self, random: Random, fault: Fault) -> list[ManagerProcess]:
        owner = self._owner(random, fault)
        return [manager for manager in self.world.manager_list if manager is not owner and manager.alive]

    def _heirs_cut(self, random: Random, fault: Fault) -> Undo:
        """Only an owner reaches etcd. Its successors cannot write there, but it can."""
        undos = [self._cut_from_etcd(manager.name) for manager in self._others(random, fault)]

        def undo() -> None:
            for restore in undos:
                restore()

        return undo

    def _watch_lag(self, random: Random, fault: Fault) -> Undo:
        """An owner's successors do not hear what it writes to etcd."""
        watches = [manager.etcd.watch for manager in self._others(random, fault) if random.random() < AIMED_SHARE]
        for watch in watches:
            watch.interrupted = True

        def undo() -> None:
            for watch in watches:
                watch.interrupted = False

        return undo

    # --- replica sets ----------------------------------------------------------------------------------------------

    def _evacuation(self, random: Random, fault: Fault) -> bool | None:
        """It lasts until all faults end."""
        if not self.world.cluster.available:
            return False
        aimed = [node for node in self.world.node_list if node.region in fault.regions]
        node = random.choice(aimed or self.world.node_list)
        mark = Put(node_drain_key(node.name), encode_record(Drain(evacuate=True)))
        self.world.cluster.transact(Transaction([], [mark]))
        self._reach(node.name)
        return None

    def _disks_hang(self, random: Random, fault: Fault) -> Undo:
        """The nodes go on answering heartbeats. Without an aim, it mostly hits just enough to stop some shard."""
        world, owned = self.world, self._owned(random)
        hit = fault.regions or random.sample(world.plan.regions, random.randint(1, len(world.plan.regions)))
        if not fault.regions and owned and random.random() < AIMED_SHARE:
            regions = [world.nodes[replica.node].region for replica in owned[2].replicas]
            hit = random.sample(regions, (len(regions) + 1) // 2)
        until_us = world.loop.now_us + min(fault.lasts_us, world.plan.load_us - fault.at_us)
        for node in world.node_list:
            if node.region in hit:
                self._reach(node.name)
                node.disk_hangs_until_us = max(node.disk_hangs_until_us, until_us)
        return lambda: None

    def _store_wiped(self, random: Random, fault: Fault) -> bool | None:
        aimed = [node for node in self.world.node_list if node.region in fault.regions]
        node = random.choice(aimed or self.world.node_list)
        if not node.alive or not self.can_lose(node):
            return False
        self._crash(node)
        node.replace_store()
        node.start()
        return None
