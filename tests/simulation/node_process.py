"""A simulated node: its process may crash, and its store may be damaged or lost."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, Any, cast

from shadow_nodes.core.node import NodeBatch, NodeConfig, NodeCore
from shadow_nodes.core.pending_output import Outgoing
from shadowq.protocol.errors import CorruptError, DamagedError, ProtocolError
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS
from shadowq.protocol.node_messages import Append
from tests.simulation.cluster.faulty_store import FaultyStore, Ticket
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.node import Node
from tests.simulation.file_store import FileStore
from tests.simulation.flows.payloads import PayloadMemory
from tests.simulation.history import Disturbance
from tests.simulation.late_appends import Pause
from tests.simulation.node_memory import NodeMemory, SimulatedMeter

if TYPE_CHECKING:
    from tests.simulation.world import World

PAGE_ITEMS_MAX = 5
"""The most rows or entries that one damaged page holds."""
CRASH_IN_WRITE_CHANCE = 0.01


class NodeProcess(Node):
    def __init__(self, world: World, name: str, region: str) -> None:
        self.world = world  # first: the base class asks for a store, which needs the plan
        super().__init__(world, NodeConfig(name, region, "sim", world.plan.log_retained_bytes))
        self.chunk_bytes = world.plan.chunk_bytes
        self.fsync_factor = 1.0
        self.disk_hangs_until_us = 0
        self.lost = False
        """The store is lost. The node gets a new store before it starts again."""
        self.dead = False
        """The node never starts again."""

        self.forgetful = ""
        """The incarnation of a store that was set back to an older state."""
        self._replaced_written_ms = 0
        self.room = PayloadMemory() if world.plan.flows and world.plan.flows.large else NodeMemory()
        self.waited: dict[str, Pause] = {}
        """By shard: the pause in which the last Append that told its time has waited, if any."""
        self._paused_us: int | None = None

    @property
    def corrupted(self) -> bool:
        """Whether a part of the store is damaged or forgotten, even if nobody has noticed it yet."""
        return self.store.damaged or self.incarnation == self.forgetful

    @property
    def seems_set_back(self) -> bool:
        """Whether its new store will lose its vote once: by the node's clock, it is older than the former store."""
        return (self.store.identity.written_ms or self.now().clock_ms) < self._replaced_written_ms

    def set_back(self, store: FaultyStore) -> None:
        """Starts with an older state of its own store."""
        self.store = store
        self.forgetful = store.identity.incarnation
        self.world.watch.forget_promises(self.forgetful)
        self.lost = False
        self.start()

    def new_store(self) -> FaultyStore:
        if self.stores:
            self._replaced_written_ms = self.store.identity.written_ms
        self.stores += 1
        incarnation = f"{self.name}.{self.stores}"
        if self.world.plan.files:
            return cast("FaultyStore", FileStore(incarnation, self.world.leftovers))
        return FaultyStore(incarnation)

    # --- lives -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.waited, self._paused_us = {}, None
        super().start()
        self.world.watch.node_started(self)
        self.timer(self.world.random.randrange(HEARTBEAT_INTERVAL_MS * MS), self.tick)
        if self.room.too_small_to_start:
            self._end_for_want_of_memory()

    def open_store(self) -> NodeCore:
        try:
            core = self._load_store()
        except CorruptError:
            self.store = self.new_store()
            core = self._load_store()
        self.room.core = core
        self.room.count()
        self.memory = self._meter.measure(core.census.contents_bytes)
        return core

    def _load_store(self) -> NodeCore:
        self.room.core = None
        self._meter = SimulatedMeter(self.room)
        return super().open_store()

    def measure(self) -> None:
        if self.alive:
            self.room.count()
            self.memory = self._meter.measure(self.core.census.contents_bytes)
        super().measure()

    def tick(self) -> None:
        self.timer(HEARTBEAT_INTERVAL_MS * MS, self.tick)
        super().tick()

    def pause(self) -> None:
        if not self.paused:
            self._paused_us = self.world.loop.now_us
        super().pause()

    def resume(self) -> None:
        super().resume()
        self._paused_us = None

    def _note_waits(self, messages: list[Any]) -> None:
        for message in messages:
            replica = self.core.replicas.get(message.shard) if isinstance(message, Append) else None
            if replica is None or replica.clock._heard != (message.shard_ms, self.now().monotonic_ms):
                continue
            if self._paused_us is None:
                self.waited.pop(message.shard, None)
            else:
                self.waited[message.shard] = self._paused_us, self.world.loop.now_us

    def crash(self, survived: int | None = None) -> None:
        """Power loss. Of the writes under way all, some or none survive. ``survived``: how many; None: random."""
        super().crash(self.world.random.randint(0, len(self.store._begun)) if survived is None else survived)
        self.world.network.died(self)

    def reach(self, life_number: int, timer: bool, action: Callable[..., Any], args: tuple[Any, ...]) -> None:
        """When a node notices damage, its process ends, as in production. So it does beyond its memory limit."""
        try:
            super().reach(life_number, timer, action, args)
        except CorruptError:
            if not self.corrupted:
                raise
            self._end()
        if self.alive and self.room.exceeded:
            self._end_for_want_of_memory()

    def _written(self, ticket: Ticket, batch: NodeBatch) -> None:
        """With real files, a node now and then crashes in a write. The plan's crashes rarely come at such a moment."""
        world = self.world
        may_crash = world.plan.files and world.working and world.names and not world.plan.promises_success
        if may_crash and world.random.random() < CRASH_IN_WRITE_CHANCE:
            self._end()
        else:
            super()._written(ticket, batch)

    def _end_for_want_of_memory(self) -> None:
        self.world.faults.killed(self)
        self._end()

    def _end(self) -> None:
        """A supervisor restarts the process."""
        self.crash()
        world, down_us = self.world, int(self.world.random.uniform(0.2, 2) * SECOND)
        world.loop.later(down_us, self._start_again)
        if not world.plan.promises_success:
            now_us, links = world.loop.now_us, frozenset((manager, self.name) for manager in world.managers)
            world.history.faults.append(Disturbance(now_us, now_us + down_us, links))

    def _start_again(self) -> None:
        if not (self.alive or self.lost or self.dead):
            self.start()

    def replace_store(self) -> None:
        self.store = self.new_store()
        self.lost = False

    def set_cpu(self, cpu: float) -> None:
        self.cpu = cpu
        self.measure()

    # --- what the simulation checks --------------------------------------------------------------------------------

    def received(self, link: Any, messages: list[Any]) -> None:
        try:
            super().received(link, messages)
            self._note_waits(messages)
        except ProtocolError as error:
            self.world.watch.violation("protocol", f"{self.name}: {error}")
            link.close_end(self)
            self.wake()

    def send(self, sends: list[Outgoing]) -> None:
        for _, message in sends:
            self.world.watch.node_sent(self, message)
        super().send(sends)

    def read_operations(self, random: Random) -> None:
        """Reads a random page of the operation log of a shard on this node."""
        shards = [shard for shard, replica in self.core.replicas.items() if not replica.blank]
        if shards:
            shard = random.choice(shards)
            page = None
            with suppress(DamagedError):
                page = self.core.page_for(shard, random.randint(0, self.core.replicas[shard].committed.seq), None)
            if page is not None:
                self.world.watch.page_read(shard, page)

    # --- damage ----------------------------------------------------------------------------------------------------

    def corrupt(self) -> None:
        """Damages the whole store, so that the next use notices it."""
        self.store.corrupt("flipped bytes")

    def damage(self, random: Random) -> str:
        """Damages a page of the store. Only a read of that page notices it. Returns the kind of page, or ""."""
        store = self.store
        shards = [shard for shard, state in store._shards.items() if state.log or state.rows]
        kind = random.choice(("records", "log", "log", "rows", "rows", "outcomes"))
        if not shards or kind == "records":
            store.damage_records()
            return "records"
        shard = random.choice(shards)
        state = store._shards[shard]
        places: dict[str, list[Any]] = {
            "log": [entry.seq for entry in state.log],
            "rows": sorted(state.rows),
            "outcomes": [seq for seq, _ in state.outcomes],
        }
        found = places[kind]
        if not found:
            return ""
        first = random.randrange(len(found))
        page = found[first : first + random.randint(1, PAGE_ITEMS_MAX)]
        {"log": store.damage_log, "rows": store.damage_rows, "outcomes": store.damage_outcomes}[kind](shard, page)
        return kind
