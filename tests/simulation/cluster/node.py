"""A node of a virtual cluster: the production core over a store in memory.

Model: it is driven as ``shadow_nodes/group_commit_driver.py`` drives it, one batch at a time, and copies from other
nodes as ``shadow_nodes/transfer/catch_up_download.py`` does.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from shadow_nodes.capacity.disk_and_cpu_meter import short_of_memory
from shadow_nodes.core.integrity.mending import Mending
from shadow_nodes.core.integrity.repairs import Answers
from shadow_nodes.core.memory_budget import PLENTY, needed_bytes
from shadow_nodes.core.node import NodeBatch, NodeConfig, NodeCore
from shadow_nodes.core.pending_output import Outgoing
from shadow_nodes.core.replica_catch_up import Pull, SnapshotLoad
from shadow_nodes.core.store_interface import LogEntry, Row
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.damage import Wanted
from shadowq.protocol.errors import DamagedError
from shadowq.protocol.node_messages import Load, Position
from tests.simulation.cluster.environment import Environment
from tests.simulation.cluster.faulty_store import FaultyStore, Ticket
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.process import Process

PULL_TIMEOUT_US = 5 * SECOND
LOADING_US = 300 * MS
"""How long a node reads a snapshot that it has installed."""
ROUND_US = 40 * MS
"""How long a node waits for the answers of a round of repairs."""
CHUNK_BYTES = 64 * 1024


class Node(Process):
    """``disk``: "ok"; "low", so that queues may not grow; or "full", so that nothing can be written."""

    chunk_bytes = CHUNK_BYTES

    def __init__(self, env: Environment, config: NodeConfig) -> None:
        super().__init__(env, config.node, config.region)
        self.config = config
        self.stores = 0
        self.store = self.new_store()
        self.core: NodeCore
        """While the process is down: the core of its last life."""
        self.cpu, self.disk_free, self.disk_busy = 0.1, 1.0, 0.0
        self.disk = "ok"
        self.memory = PLENTY

    @property
    def incarnation(self) -> str:
        return self.store.identity.incarnation

    def new_store(self) -> FaultyStore:
        self.stores += 1
        return FaultyStore(f"{self.name}{self.stores}")

    # --- lives -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.begin_life()
        self._links: dict[int, Any] = {}
        self._woken = False
        self._writing = False
        self._staging: dict[str, Pull] = {}
        self._pulling: dict[ShardKey, Pull] = {}
        self._repairing: set[ShardKey] = set()
        self._answered: list[tuple[Wanted, Answers]] = []
        self._next: dict[ShardKey, Pull] = {}
        self.core = self.open_store()
        self.core.room.load = self._load()

    def open_store(self) -> NodeCore:
        return NodeCore(self.config, self.store)

    def crash(self, survived: int = 0) -> None:
        """Power loss. ``survived``: how many of the writes under way reach the disk."""
        self.end_life()
        self.store = self.store.crash(survived)

    def set_disk(self, disk: str) -> None:
        self.disk = disk
        self.measure()

    def measure(self) -> None:
        if self.alive:
            self.core.room.measured(self._load(), self.memory)
            self._check_census()
            self.wake()

    def _check_census(self) -> None:
        census, replicas = self.core.census, self.core.replicas.values()
        assert census.contents_bytes == sum(replica.machine.contents_bytes for replica in replicas)
        assert census.quarantined == sorted(replica.shard for replica in replicas if replica.quarantined)
        assert all(replica.machine.version <= census.version for replica in replicas)

    def _load(self) -> Load:
        lacks = "" if self.disk == "ok" else "disk"
        load = Load(self.cpu, disk_free=self.disk_free, has_room=not lacks, short_of=lacks, disk_busy=self.disk_busy)
        return load if self.memory.has_room else short_of_memory(load)

    # --- input -----------------------------------------------------------------------------------------------------

    def accepted(self, link: Any, first: Any) -> None:
        self._links[link.number] = link
        self.core.connected(link.number, first, self.now())
        self.wake()

    def disconnected(self, link: Any) -> None:
        if self._links.pop(link.number, None) is not None:
            self.core.disconnected(link.number)
            self.wake()

    def received(self, link: Any, messages: list[Any]) -> None:
        self.core.receive(link.number, messages, self.now())
        self.wake()

    def tick(self) -> None:
        """To be called every HEARTBEAT_INTERVAL_MS."""
        self.core.tick(self.now())
        self._start_rounds()
        self.measure()

    def wake(self) -> None:
        """There may be something to send or to write at the end of the turn."""
        if not self._woken:
            self._woken = True
            self.env.at_turn_end(self, self._turn)

    # --- output ----------------------------------------------------------------------------------------------------

    def _turn(self) -> None:
        self._woken = False
        sends = self.core.take_sends()
        if sends:
            self.send(sends)
        if not self._writing:
            while self._answered and self.disk != "full":
                self._end_round(*self._answered.pop())
            for pull in self.core.copies.take_pulls():
                self._start_pull(pull)
            self._write(self.core.take_batch())

    def _write(self, batch: NodeBatch) -> None:
        if not batch.must_be_written:
            if batch.sends:
                self.send(batch.sends)
            return
        self._writing = True
        self.writing_bytes = sum(len(entry.data) for write in batch.writes for entry in write.entries)
        ticket = self.store.begin(batch.writes, batch.identity)
        self.env.write(self, lambda: self._written(ticket, batch))

    def _written(self, ticket: Ticket, batch: NodeBatch) -> None:
        if self.disk == "full":
            self.core.out_of_room = True
            self.env.retry_write(self, lambda: self._written(ticket, batch))
            return
        self.store.finish(ticket)
        self._writing = False
        self.core.out_of_room = False
        self.send(batch.sends)
        self.core.written(batch)
        for reading in self.core.copies.take_snapshot_loads():
            self.timer(LOADING_US, self._load_snapshot, reading)
        self._turn()

    def _load_snapshot(self, reading: SnapshotLoad) -> None:
        if self.core.copies.awaited(reading):
            self.core.loaded(reading, reading.read())
            self._turn()

    def send(self, sends: list[Outgoing]) -> None:
        links = self._links
        self.env.send(self, [(links[number], message) for number, message in sends if number in links])

    # --- repairs, as in record_repair.py ---------------------------------------------------------------------------

    def _start_rounds(self) -> None:
        for shard, peers in self.core.repairs.due(self.now()).items():
            if shard not in self._repairing:
                self._repairing.add(shard)
                wanted, answers = self.core.repairs.wanted(shard), {}
                for peer in filter(None, map(self.env.nodes.get, peers.values())):
                    if peer.alive:
                        peer.timer(ROUND_US // 2, peer._supply, wanted, answers)
                self.timer(ROUND_US, self._answers_came, wanted, answers)

    def _supply(self, wanted: Wanted, answers: Answers) -> None:
        try:
            answers[self.name] = self.core.repairs.supply(wanted)
        except DamagedError as error:
            self.core.repairs.met(error)
        self.wake()

    def _answers_came(self, wanted: Wanted, answers: Answers) -> None:
        self._answered.append((wanted, dict(answers)))
        self.wake()

    def _end_round(self, wanted: Wanted, answers: Answers) -> None:
        try:
            mending = self.core.repairs.plan(wanted, answers)
            list(mending.steps(self.store))
        except DamagedError as error:
            self.core.repairs.met(error)
            mending = Mending(wanted.shard, [], {})
        self.core.repairs.ended(wanted, answers, mending, self.now())
        self._repairing.remove(wanted.shard)

    # --- copying from another node ---------------------------------------------------------------------------------

    def _start_pull(self, pull: Pull) -> None:
        """One pull of a shard runs at a time. The newest of the others follows, at once if its source differs."""
        if running := self._pulling.get(pull.shard):
            self._next[pull.shard] = pull
            if running.source != pull.source:
                self.pull_ended(running, True)
            return
        self._pulling[pull.shard] = pull
        self.env.ask_for_copy(self, self.env.nodes[pull.source], pull)
        self.timer(PULL_TIMEOUT_US, self._time_out, pull)

    def _time_out(self, pull: Pull) -> None:
        """As in catch_up_download.py, only silence ends a copy. A snapshot that is being staged may take longer."""
        if self._staging.get(pull.shard) is not pull:
            self.pull_ended(pull, True)

    def asked(self, asker: Node, pull: Pull, life_number: int) -> None:
        """Another node asks for committed entries. Where this node's log begins later, it answers with a snapshot."""
        if life_number != asker.life_number or pull.shard not in self.core.replicas:
            return
        with suppress(DamagedError):
            self._answer(asker, pull)

    def _answer(self, asker: Node, pull: Pull) -> None:
        entries = None if pull.only_snapshot else self.core.log_for(pull.shard, pull.after_seq)
        if entries is not None:
            self.env.answer_copy(self, asker, pull, entries, lambda: asker._entries_came(pull, entries))
            return
        try:
            record, rows = self.core.checked.snapshot(pull.shard, self.chunk_bytes)
        except KeyError:
            return
        self.core.copies.keep_log(pull.shard, record.checkpoint.seq)
        chunks = [*rows, []]
        self.env.answer_copy(self, asker, pull, record, lambda: asker._snapshot_came(pull, record.checkpoint, chunks))

    def _entries_came(self, pull: Pull, entries: list[LogEntry]) -> None:
        if self._pulling.get(pull.shard) is pull:
            self.core.copies.heard(pull)
            self.core.copies.pulled(pull, entries)
            self.pull_ended(pull, False)

    def _snapshot_came(self, pull: Pull, checkpoint: Position, chunks: list[list[Row]]) -> None:
        if self._pulling.get(pull.shard) is not pull:
            return
        if self.core.copies.snapshot_wanted(pull, checkpoint):
            self._staging[pull.shard] = pull
            self._stage(pull, self.env.number(), checkpoint, chunks)
        else:
            self.pull_ended(pull, False)

    def _stage(
        self, pull: Pull, number: int, checkpoint: Position, chunks: list[list[Row]], memory_bytes: int = 0
    ) -> None:
        """``memory_bytes``: what the chunks before these take in memory."""
        if self._pulling.get(pull.shard) is not pull:
            return
        self.core.copies.heard(pull)
        memory_bytes += needed_bytes(chunks[0])
        if self.disk == "full" or not self.core.room.reserve_memory(pull.shard, memory_bytes):
            self.store.unstage(pull.shard, number)
            self.pull_ended(pull, True)
            return
        self.store.stage(pull.shard, number, checkpoint, chunks[0])
        if len(chunks) > 1:
            self.env.stage(self, lambda: self._stage(pull, number, checkpoint, chunks[1:], memory_bytes))
            return
        if not self.core.copies.install(pull, number, checkpoint):
            self.store.unstage(pull.shard, number)
            self.core.room.reserve_memory(pull.shard, 0)
        self.pull_ended(pull, False)

    def pull_ended(self, pull: Pull, failed: bool) -> None:
        """Also called by the timeout of a pull, which may have ended long ago."""
        if self._pulling.get(pull.shard) is not pull:
            return
        del self._pulling[pull.shard]
        if failed:
            self.core.room.reserve_memory(pull.shard, 0)
            self.core.copies.pull_failed(pull)
        following = self._next.pop(pull.shard, None)
        if following is not None:
            self._start_pull(following)
        self.wake()
