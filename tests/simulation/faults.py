"""Carries out a plan's faults.

Model: a fault begins at its time and picks its victims from the processes that exist then. Most faults end by
themselves. ``end_all`` ends the rest.
Invariant: in each shard, lost and damaged replicas stay a minority.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from distribution_manager.core import change_reasons
from distribution_manager.core.etcd.records import (
    Drain,
    ShardRecord,
    encode_record,
    node_drain_key,
    queue_id_of,
    region_drain_key,
)
from distribution_manager.core.etcd.transactions import Put, Remove, Transaction
from distribution_manager.core.quorum import quorum
from shadow_nodes.core.integrity.scrub import Scrub
from shadowq.protocol.errors import OutcomeUnknownError, RejectedError
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.history import ETCD, Delay
from tests.simulation.manager_process import ManagerProcess
from tests.simulation.node_process import NodeProcess
from tests.simulation.outages.faults import OutageFaults
from tests.simulation.plan import LOAD_KINDS, PLANNED_KINDS, Fault
from tests.simulation.refusals import flood
from tests.simulation.rotting import rot
from tests.simulation.shards.faults import ShardFaults

if TYPE_CHECKING:
    from tests.simulation.world import World

BEYOND_MS = 60_000
"""A clock that jumps this far is wrong by more than CLOCK_SKEW_MAX_MS."""
HARMLESS_KINDS = frozenset({*PLANNED_KINDS, *LOAD_KINDS, "evacuation", "cancelled_evacuation"})
"""These make no owner look gone."""
SHORT_PAUSE_US = 200 * MS
"""Nor does a shorter pause of one process: nodes wait longer for a pulse."""


class Faults(OutageFaults, ShardFaults):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.beyond: str = ""
        """The only process whose clock may be wrong by more than CLOCK_SKEW_MAX_MS. "": none."""
        for fault in world.plan.faults:
            world.loop.later(fault.at_us, self._begin, fault)

    def _begin(self, fault: Fault) -> None:
        brief = fault.kind.endswith("_pause") and fault.lasts_us < SHORT_PAUSE_US
        with self.noted(harmless=brief or fault.kind in HARMLESS_KINDS):
            undo = getattr(self, f"_{fault.kind}")(Random(fault.pick), fault)
            if undo is False:
                return
            self._count(fault.kind)
            self.world.traced("fault", fault.kind, [fault])
            if undo is not None:
                self._lasting(fault.lasts_us, undo)

    def end_all(self) -> None:
        for number in list(self._undo_by_number):
            self._end(number)
        self._undo_drains()
        self.world.etcd_loss = 0.0
        self.world.etcd_factor = 1.0
        for node in self.world.node_list:
            node.set_disk("ok")
        with self.noted():
            for process in self.world.processes.values():
                if not process.alive and not (isinstance(process, NodeProcess) and process.dead):
                    self._reach(process.name)
                    process.start()
                process.resume()
                if abs(process.clock.offset_ms) > self.world.plan.skew_ms:
                    process.clock.offset_ms = 0
        self.world.history.clock_jumps.append(self.world.loop.now_us)
        if set_ms := sum(step_ms for _, step_ms in self.world.history.clock_steps):
            self.world.history.clock_steps.append((self.world.loop.now_us, -set_ms))

    def _node(self, random: Random, regions: tuple[str, ...] = ()) -> NodeProcess:
        return random.choice([node for node in self.world.node_list if not regions or node.region in regions])

    def _manager(self, random: Random) -> ManagerProcess:
        return random.choice(self.world.manager_list)

    def _flood(self, random: Random, fault: Fault) -> None:
        flood(self.world, random, fault.lasts_us)

    def _node_down(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        node = self._node(random, fault.regions)
        if not node.alive:
            return False
        return self._crash(node)

    def _isolate_node(self, random: Random, fault: Fault) -> Callable[[], None]:
        return self._cut_apart([self._node(random).name])

    def _isolate_manager(self, random: Random, fault: Fault) -> Callable[[], None]:
        return self._cut_apart([self._manager(random).name])

    # --- processes -------------------------------------------------------------------------------------------------

    def _node_crash(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        node = self._node(random)
        if not node.alive:
            return False
        restart = self._crash(node)
        if random.random() < 0.1:
            self.world.coverage.reach("all nodes lose power")
            for other in self.world.node_list:
                if other.alive:
                    self._lasting(fault.lasts_us + 1, self._crash(other))
        return restart

    def _node_pause(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        return self._pause(self._node(random, fault.regions))

    def _manager_pause(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        return self._pause(self._manager(random))

    def _manager_crash(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        manager = self._manager(random)
        if not manager.alive:
            return False
        return self._crash(manager)

    def _manager_promote(self, random: Random, fault: Fault) -> bool | None:
        """An operator moves the primary and the owner of a shard. This is no fault, but may come at a bad moment."""
        manager = self._manager(random)
        if not manager.alive or manager.paused or not manager.owners:
            return False
        owners = manager.owners
        shard = random.choice(sorted(owners))
        node = random.choice(owners[shard].record.replicas).node
        is_refused = manager.promote(shard, node, change_reasons.BY_HAND) != ""
        self.world.coverage.reach("an operator's promotion is refused", is_refused)
        if is_refused:
            return False
        self._reach(manager.name)
        return None

    def _node_slow_disk(self, random: Random, fault: Fault) -> Callable[[], None]:
        node = self._node(random)
        self._reach(node.name)
        node.fsync_factor = random.choice((10, 100, 1_000))

        def undo() -> None:
            node.fsync_factor = 1.0

        return undo

    def _node_full(self, random: Random, fault: Fault) -> Callable[[], None]:
        """A node's disk becomes nearly full. Half the time it then becomes full, with its reserve used up."""
        node = self._node(random)
        self._reach(node.name)
        node.set_disk("low")
        if random.random() < 0.5:
            self.world.loop.later(fault.lasts_us * random.random(), self._fill_up, node)
        return lambda: node.set_disk("ok")

    @staticmethod
    def _fill_up(node: NodeProcess) -> None:
        if node.disk == "low":
            node.set_disk("full")

    def _all_full(self, random: Random, fault: Fault) -> Callable[[], None]:
        """The disks of at least half of the nodes become full together, because the same load fills them."""
        count = len(self.world.node_list)
        nodes = random.sample(self.world.node_list, random.randint(count // 2, count))
        for node in nodes:
            self._reach(node.name)
            node.set_disk(random.choice(("low", "low", "full")))

        def undo() -> None:
            for node in nodes:
                node.set_disk("ok")

        return undo

    def _node_corrupt(self, random: Random, fault: Fault) -> bool | None:
        """Damages a node's whole store, if every shard can bear the loss."""
        node = self._node(random)
        if not self.can_lose(node):
            return False
        node.corrupt()
        return None

    def _node_damage(self, random: Random, fault: Fault) -> bool | None:
        """Damages one page of a node's store, if every shard can bear the loss. The damage may never be noticed."""
        node = self._node(random)
        kind = node.damage(random) if self.can_lose(node, unnoticed=True) else ""
        if not kind:
            return False
        self._count(f"damage_{kind}")
        return None

    def _bit_rot(self, random: Random, fault: Fault) -> bool | None:
        """Flips a bit in the files of every node that runs."""
        for node in self.world.node_list:
            if node.alive and (kind := rot(node, random)):
                self._count(f"bit_rot_{kind}")
        return None

    def _scrub(self, random: Random, fault: Fault) -> bool | None:
        node = self._node(random)
        if not node.alive or node.paused or node.disk == "full":
            return False
        scrub = Scrub(node.core.checked, node.core.repairs)
        _ = [*scrub.steps(), *scrub.last_steps(random.choice((0, 1 << 60)))]
        return None

    def _read_operations(self, random: Random, fault: Fault) -> bool | None:
        """Somebody reads the operation log. This is no fault: it finds damage in parts that are rarely read."""
        node = self._node(random)
        if not node.alive or node.paused:
            return False
        node.input_now(node.read_operations, random)
        return None

    # --- planned moves ---------------------------------------------------------------------------------------------

    def _handoff(self, random: Random, fault: Fault) -> bool | None:
        """A manager offers all its shards to other managers, as it does before it stops."""
        manager = self._manager(random)
        if not manager.alive:
            return False
        self._reach(manager.name)
        manager.input_now(manager.offer_shards)
        return None

    def _drain(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        """An operator drains a node or a region, or evacuates it, and ends that later."""
        region = random.choice(self.world.plan.regions)
        node = self._node(random).name
        in_region = [one.name for one in self.world.processes.values() if one.region == region]
        key, names = random.choice(((region_drain_key(region), in_region), (node_drain_key(node), [node])))
        return self._mark(key, Drain(evacuate=fault.pick % 2 == 1), *names)

    def _cancelled_evacuation(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        """An operator evacuates a node with a shadow, and thinks better of it."""
        found = self._follower(random)
        return found is not None and self._mark(node_drain_key(found[1].name), Drain(evacuate=True), found[1].name)

    def _mark(self, key: str, drain: Drain, *names: str) -> Callable[[], None] | bool:
        cluster = self.world.cluster
        if not cluster.available:
            return False
        self._reach(*names)
        cluster.transact(Transaction([], [Put(key, encode_record(drain))]))

        def undo() -> None:
            try:
                cluster.transact(Transaction([], [Remove(key)]))
            except OutcomeUnknownError, RejectedError:
                self.world.loop.later(SECOND, undo)

        return undo

    def _undo_drains(self) -> None:
        """Ends all drains, also those that came back with a restored etcd."""
        cluster = self.world.cluster
        marks = [item.key for item in cluster.list_prefix_always("drains/")]
        try:
            cluster.transact(Transaction([], [Remove(key) for key in marks]))
        except OutcomeUnknownError, RejectedError:
            self.world.loop.later(SECOND, self._undo_drains)

    def _busy(self, random: Random, fault: Fault) -> Callable[[], None]:
        node = self._node(random)
        self._reach(node.name)
        node.set_cpu(0.95)
        return lambda: node.set_cpu(0.1)

    # --- network ---------------------------------------------------------------------------------------------------

    def _partition(self, random: Random, fault: Fault) -> Callable[[], None]:
        """Cuts some regions, or any group of processes, off from the rest."""
        names = self._names()
        if random.random() < 0.5:
            regions = random.sample(self.world.plan.regions, random.randint(1, len(self.world.plan.regions) - 1))
            side = {p.name for p in self.world.processes.values() if p.region in regions}
        else:
            side = set(random.sample(names, random.randint(1, len(names) - 1)))
        return self._cut_apart(side)

    def _one_way(self, random: Random, fault: Fault) -> Callable[[], None]:
        names = self._names()
        side = set(random.sample(names, random.randint(1, len(names) - 1)))
        return self._cut([(a, b) for a in names for b in names if a in side and b not in side])

    def _isolate(self, random: Random, fault: Fault) -> Callable[[], None]:
        return self._cut_apart([random.choice(self._names())])

    def _owner_cut(self, random: Random, fault: Fault) -> bool | None:
        """An owner reaches only its clients, for so long that it is replaced. It may not notice that."""
        owners = [manager for manager in self.world.manager_list if manager.alive and manager.owners]
        if not owners:
            return False
        self._lasting(random.uniform(3, 8) * SECOND, self._cut_apart([random.choice(owners).name]))
        return None

    def _mid_delegation(self, random: Random, fault: Fault) -> None:
        """The next owner that delegates a commit fails before it hears of it, and perhaps before its delegate does."""
        loop, kind = self.world.loop, random.choice(("region_dark", "region_dark", "region_killed", "owner_restart"))
        lasts_us = int(random.uniform(1, 3) * SECOND)

        def begin(region: str) -> None:
            if self.world.working:
                self._begin(Fault(loop.now_us, kind, lasts_us, fault.pick, (region,)))

        self.world.watch.at_delegation = lambda region: loop.later(random.uniform(0, 10 * MS), begin, region)

    def _region_cut(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        """An owner reaches only its own region."""
        regions = [manager.region for manager in self.world.manager_list if manager.alive and manager.owners]
        if not regions:
            return False
        region, processes = random.choice(regions), self.world.processes.values()
        return self._cut(
            [(a.name, b.name) for a in processes for b in processes if (a.region == region) != (b.region == region)]
        )

    def _manager_links(self, random: Random, fault: Fault) -> Callable[[], None]:
        """A manager loses its links to one or all other managers. It keeps its links to nodes."""
        names = [manager.name for manager in self.world.manager_list]
        one = random.choice(names)
        others = [name for name in names if name != one]
        if random.random() < 0.5:
            others = others[:1]
        return self._cut([(one, other) for other in others] + [(other, one) for other in others])

    def _slow_link(self, random: Random, fault: Fault) -> Callable[[], None]:
        names = list(self.world.processes)
        some = random.sample(names, random.randint(1, 2))
        ways = [(a, b) for a in names for b in names if a in some or b in some]
        factor = random.choice((5, 30, 200))
        self._reach_ways(ways)
        slow = self.world.network.slow
        for way in ways:
            slow[way] = factor

        def undo() -> None:
            for way in ways:
                slow.pop(way, None)

        return undo

    def _resets(self, random: Random, fault: Fault) -> None:
        connections = list(self.world.network.connections.values())
        if connections:
            for connection in random.sample(connections, random.randint(1, max(1, len(connections) // 3))):
                self._reach_ways([(connection.dialler.name, connection.listener.name)])
                connection.reset()

    def _stall(self, random: Random, fault: Fault) -> Callable[[], None]:
        """At most a third of the connections deliver nothing for a while. Some of them are reset afterwards."""
        connections = list(self.world.network.connections.values())
        chosen = random.sample(connections, min(len(connections), random.randint(1, max(1, len(connections) // 3))))
        for connection in chosen:
            self._reach_ways([(connection.dialler.name, connection.listener.name)])
            connection.stalled = True

        def undo() -> None:
            for connection in chosen:
                connection.stalled = False
                if random.random() < 0.5:
                    connection.reset()
                connection.to_listener.release()
                connection.to_dialler.release()

        return undo

    # --- etcd ------------------------------------------------------------------------------------------------------

    def _etcd_down(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        cluster = self.world.cluster
        if not cluster.available:
            return False
        self._reach_etcd()
        cluster.set_available(False)
        return lambda: cluster.set_available(True, self.world.loop.now_us // MS)

    def _etcd_slow(self, random: Random, fault: Fault) -> Callable[[], None]:
        self._reach_etcd()
        self.world.etcd_factor = random.choice((10, 100, 300))

        def undo() -> None:
            self.world.etcd_factor = 1.0

        return undo

    def _etcd_loss(self, random: Random, fault: Fault) -> Callable[[], None]:
        self._reach_etcd()
        self.world.etcd_loss = random.choice((0.1, 0.5))

        def undo() -> None:
            self.world.etcd_loss = 0.0

        return undo

    def _etcd_restore(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        """Takes a backup of etcd now and restores it later. Everything in etcd becomes old again, epochs included.

        Nothing is restored if queues were created or deleted since the backup. The same holds if replica sets have
        changed and a replica is lost, or an old set has no quorum in the new one: a person must repair such an etcd.
        Half the time all managers restart as well, so that no owner is there to write its newer record.
        """
        cluster, world = self.world.cluster, self.world
        if world.creating() or not cluster.available:
            return False
        backup, queues, records, sets = cluster.backup(), self._queues(), world.records(), self._sets()

        def restore() -> None:
            if self._queues() != queues or world.creating() or self.etcd_is_outdated():
                return
            now, changed = world.records(), self._sets() != sets
            first = self.first_records()
            after = first | records  # a shard that the backup lacks gets its first record again
            unsafe = any(self._lost(now[shard]) or self._quorum_has_left(after[shard], now[shard]) for shard in now)
            if changed and (unsafe or self._damaged()):
                return
            kind = "etcd_restored_sets" if changed else "etcd_restored"
            self._count(kind)
            self.before_restore = now
            self.planned_before_restores += [(shard, record) for shard, record in first.items() if shard not in now]
            with self.noted():
                self._reach(*(() if world.plan.promises_success else world.managers))
            cluster.restore(backup)
            if random.random() < 0.5:
                for manager in world.manager_list:
                    if manager.alive:
                        manager.crash()
                        world.loop.later(random.uniform(0.1, 2) * SECOND, self._restart(manager))

        return restore

    @staticmethod
    def _quorum_has_left(old: ShardRecord, new: ShardRecord) -> bool:
        """Whether the new set has no quorum of the old set any more. Then nobody can correct the old record."""
        return sum(replica in new.replicas for replica in old.replicas) < quorum(len(old.replicas))

    def _queues(self) -> list[tuple[str, bytes]]:
        return [(item.key, item.value) for item in self.world.cluster.list_prefix_always("queues/")]

    def _sets(self) -> list[tuple[str, object]]:
        """Each shard's replicas, learner and former replicas, and each queue's shadow factor."""
        records: list[tuple[str, object]] = [
            (shard, (record.replicas, record.learner, record.outside)) for shard, record in self.world.records().items()
        ]
        return records + [(queue.queue_id, queue.shadow_factor) for queue in self.world.metadata().values()]

    def _etcd_cut(self, random: Random, fault: Fault) -> Callable[[], None]:
        return self._cut_from_etcd(self._manager(random).name)

    def _lease_end(self, random: Random, fault: Fault) -> Callable[[], None] | bool | None:
        if random.random() < 0.5:
            self.world.cluster.expiry_delay_ms = 5_000
            return lambda: setattr(self.world.cluster, "expiry_delay_ms", 0)
        manager = self._manager(random)
        if not manager.alive or manager.etcd.lease is None:
            return False
        if not self.world.plan.promises_success:
            self._reach_ways([(manager.name, ETCD)])
        self.world.cluster.expire(manager.etcd.lease)
        return None

    def _watch_gap(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        manager = self._manager(random)
        if not manager.alive:
            return False
        watch = manager.etcd.watch
        watch.interrupted = True

        def undo() -> None:
            watch.interrupted = False

        return undo

    def _compact(self, random: Random, fault: Fault) -> None:
        self.world.cluster.compact()

    # --- clocks ----------------------------------------------------------------------------------------------------

    def _clock_jump(self, random: Random, fault: Fault) -> None:
        """A clock jumps within the skew of this run. For one process at a time it may jump far beyond that."""
        processes = list(self.world.processes.values())
        process = random.choice(processes)
        self.world.history.clock_jumps.append(self.world.loop.now_us)
        if random.random() < 0.5 and self.beyond in {"", process.name}:
            self.beyond = process.name
            process.clock.offset_ms = random.choice((-BEYOND_MS, BEYOND_MS))
        else:
            if self.beyond == process.name:
                self.beyond = ""
            process.clock.offset_ms = random.randint(-self.world.plan.skew_ms, self.world.plan.skew_ms)

    def _clock_stop(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        """A virtual machine is paused. Its monotonic clock stands still; its Unix clock is set right afterwards."""
        process = random.choice(list(self.world.processes.values()))
        life_number, began_us = process.life_number, self.world.loop.now_us
        resume = self._pause(process)
        if isinstance(resume, bool):
            return resume

        def undo() -> None:
            if process.paused and process.life_number == life_number:
                now_us = self.world.loop.now_us
                lost_ms = (now_us - began_us) // MS
                process.clock.boot_ms -= lost_ms
                process.clock.stood_ms += lost_ms
                shards = process.core.replicas if isinstance(process, NodeProcess) else process.owners
                self.world.history.clock_stops += [Delay(began_us, now_us, queue_id_of(shard)) for shard in shards]
            resume()

        return undo

    def _clocks_set(self, random: Random, fault: Fault) -> None:
        """All Unix clocks are set by the same time: one wrong source of time served them all."""
        set_ms = random.choice((-BEYOND_MS, BEYOND_MS))
        for process in self.world.processes.values():
            process.clock.offset_ms += set_ms
        self.world.history.clock_steps.append((self.world.loop.now_us, set_ms))

    # --- versions --------------------------------------------------------------------------------------------------

    def _finish_upgrade(self, random: Random, fault: Fault) -> bool | None:
        manager = self._manager(random)
        if not manager.alive or manager.paused:
            return False
        manager.step(manager.core.env.transact, manager.core.upgrade.finish())
        return None
