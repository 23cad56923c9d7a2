"""Damage in the real files of a virtual cluster."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from distribution_manager.admin.cluster.incomplete_stores import obstacle
from distribution_manager.admin.queues.kafka_bridge_api import without_lost
from distribution_manager.admin.route_dispatch import RefusalError
from shadow_nodes.core.integrity.checked_store import INDEX
from shadow_nodes.core.integrity.repairs import DROP_REPORTED_MS, LOST_CHECK_INTERVAL_MS, STUCK_AFTER_MS
from shadow_nodes.core.integrity.scrub import Scrub
from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.machine.commands.restore import restore
from shadow_nodes.core.replica import Replica
from shadow_nodes.core.replica_checkpoints import expire_log
from shadow_nodes.storage.copying import read_store
from shadow_nodes.storage.data_directory import condemn
from shadow_nodes.storage.log import segments
from shadow_nodes.storage.log_store import LogStore
from shadowq.now import Now
from shadowq.protocol.commands import (
    Act,
    Configure,
    Content,
    Delete,
    Entry,
    EraseHistory,
    Export,
    Operation,
    Receive,
    Repair,
    Restore,
    Send,
    Session,
    Tick,
)
from shadowq.protocol.errors import DamagedError
from shadowq.protocol.ids import message_id
from shadowq.protocol.node_messages import Appended, Fenced
from shadowq_tools import cli
from tests.simulation import file_store
from tests.simulation.cluster.bit_rot import flip, flip_content, flip_entry, flip_row
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.node import Node
from tests.simulation.cluster.virtual_cluster import World
from tests.unit.shadow_nodes.node_harness import files_in


@pytest.fixture(autouse=True)
def real_files(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 8 * segments.BLOCK_BYTES)
    monkeypatch.setattr(file_store, "RECLAIM_CHANCE", 0)
    with ExitStack() as leftovers:
        monkeypatch.setattr(Node, "new_store", lambda node: file_store.FileStore(f"{node.name}1", leftovers))
        yield


class Backlog(World):
    """Messages that are only on the disks. In a FIFO queue, even and odd ones are a group each."""

    def __init__(self, count: int = 30, size_bytes: int = 200, name: str = "q", **options: int) -> None:
        super().__init__(name=name, **options)
        self.bodies = [f"{number:03}".ljust(size_bytes, ".") for number in range(count)]
        fifo = name.endswith(".fifo")
        contents = [Content(body, b"", str(at % 2) * fifo, str(at) * fifo) for at, body in enumerate(self.bodies)]
        for first in range(0, count, 10):
            self.ask(Send(contents[first : first + 10]))
        self.run(3_000)
        found = self.replica("a").machine.browse()
        self.keys, self.ids = [one.key for one in found], [message_id(*one.message_id) for one in found]
        assert len(found) == count
        for node in self.nodes.values():
            node.core.room.checkpoint_soon(SHARD)
            node.wake()
            self.files(node.name)._fold()
        self.restart("abc")

    def files(self, node: str) -> LogStore:
        return self.nodes[node].store._files

    def replica(self, node: str) -> Replica:
        return self.nodes[node].core.replicas[SHARD]

    def restart(self, nodes: str) -> None:
        for node in nodes:
            self.crash(node)
        self.run(10)
        for node in nodes:
            self.start(node)

    def flip(self, nodes: str, number: int) -> None:
        for node in nodes:
            flip_content(self.files(node), SHARD, self.keys[number])

    def drain(self) -> list[str]:
        bodies = []
        while messages := self.ask(Receive(10, 1_000), 3_000, within_ms=5_000)[1].messages:
            bodies += [one.content.body for one in messages]
            self.ask(Delete([(one.key, one.delivery) for one in messages]))
        return bodies

    def notice(self, node: str, number: int) -> None:
        with pytest.raises(DamagedError):
            self.nodes[node].core.checked.read_row(SHARD, Kind.CONTENT, self.keys[number])

    def scrub(self) -> None:
        scrubs = [Scrub(node.core.checked, node.core.repairs) for node in self.nodes.values()]
        for scrub in scrubs:
            list(scrub.steps())
        self.run(3_000)
        for scrub in scrubs:
            list(scrub.last_steps())

    def checkpoint(self) -> None:
        self.run(3_000)
        for node in self.nodes.values():
            node.core.room.checkpoint_soon(SHARD)
        self.run(500)

    def drop_log(self, node: str) -> None:
        expire_log(self.replica(node), self.replica(node).committed.seq)
        self.nodes[node].core._pending.changed(self.replica(node))

    def counts(self, name: str) -> list[object]:
        return [getattr(node.core.repairs, name) for node in self.nodes.values()]

    def assert_whole(self) -> None:
        self.run(3_000)
        assert not any(self.replica(node).quarantined or self.nodes[node].core.checked.damage for node in "abc")
        assert len({self.replica(node).machine.digest() for node in "abc"}) == 1


@pytest.mark.parametrize("size_bytes", [3, 200, 5_000])
def test_a_message_survives_while_one_replica_has_it(size_bytes: int) -> None:
    world = Backlog(60, size_bytes)
    for nodes, number in ("ab", 5), ("bc", 6), ("ac", 7):
        world.flip(nodes, number)
    assert sorted(world.drain()) == world.bodies
    world.assert_whole()
    assert world.counts("resynced") == [0, 0, 0]


def test_two_replicas_repair_each_other_while_the_third_is_down() -> None:
    world = Backlog()
    world.flip("a", 1)
    world.flip("b", 2)
    world.crash("c")
    assert sorted(world.drain()) == world.bodies


def test_a_damaged_entry_is_not_a_missing_one() -> None:
    world = Backlog()
    world.crash("c")
    world.ask(Send([Content("only on a and b")]), within_ms=5_000)
    world.run(500)
    flip_entry(world.files("a"), SHARD, world.replica("a").log.last.seq)
    world.crash("b")
    world.crash("m1")
    world.restart("a")
    world.start("c")
    world.start("m1")
    world.submit(None)
    world.sent.clear()
    world.run(STUCK_AFTER_MS + 2_000)
    assert not any(source == "a" and isinstance(sent, Fenced | Appended) for source, _, sent in world.sent)
    world.start("b")
    assert "only on a and b" in world.drain()
    world.assert_whole()


def test_a_message_that_is_damaged_everywhere_costs_that_message() -> None:
    world = Backlog()
    world.flip("abc", 4)
    assert sorted(world.drain()) == world.bodies[:4] + world.bodies[5:]
    assert world.counts("lost") == [{(SHARD, world.keys[4]): world.ids[4]}] * 3
    world.assert_whole()
    state = world.replica("a").machine._state
    assert state.in_flight == 1
    restore(state, Restore(SHARD, "cut"))
    assert state.in_flight == 0, "a backup may have it intact"


def test_a_fifo_group_waits_until_its_lost_message_is_deleted() -> None:
    world = Backlog(name="q.fifo")
    world.flip("abc", 4)
    assert sorted(world.drain()) == sorted(world.bodies[:4:2] + world.bodies[1::2])
    world.run(5_000)
    assert world.drain() == []
    world.ask(Repair(Act.DELETE, [(world.keys[4], 1)]))
    assert world.drain() == world.bodies[6::2]
    world.run(2 * LOST_CHECK_INTERVAL_MS)
    assert world.counts("lost") == [{}] * 3


def test_a_bridge_gets_repaired_messages_and_no_lost_one() -> None:
    """An export needs the contents while it is applied, so all replicas are suspended for a moment."""
    world = Backlog(10)
    world.flip("abc", 4)
    world.flip("ab", 6)
    exported = world.ask(Export(delivered=0, max_messages=10), within_ms=8_000)[1]
    kept = without_lost("q", exported.messages, fifo=False)
    assert [one.content.body for one in kept] == world.bodies[:4] + world.bodies[5:]
    assert without_lost("q", exported.messages[:5], fifo=False)[-1].number == exported.messages[4].number
    with pytest.raises(RefusalError, match=world.ids[4]):
        without_lost("q", exported.messages, fifo=True)
    world.assert_whole()


@pytest.mark.parametrize("restarted", ["a", "abc"])
def test_a_loss_does_not_change_the_replay_of_an_export(restarted: str) -> None:
    world = Backlog(10)
    first = world.ask(Export(0, 5), within_ms=8_000)[1].messages
    world.ask(Tick())
    world.flip("abc", 2)
    world.restart(restarted)
    world.run(5_000)
    world.assert_whole()
    rest = world.ask(Export(first[-1].number, 5), within_ms=8_000)[1].messages
    assert [one.content.body for one in first + rest] == world.bodies


@pytest.mark.parametrize("restarted", ["", "abc"])
@pytest.mark.parametrize("damaged", ["ab bc ac", "a b abc"])
def test_messages_in_the_outbox_are_repaired_or_lost_singly(damaged: str, restarted: str) -> None:
    world = Backlog(10, 5_000)
    batch = world.ask(Export(0, 3), within_ms=8_000)[1].messages
    world.checkpoint()
    for one, nodes in zip(batch, damaged.split(), strict=True):
        for node in nodes:
            flip_row(world.files(node), SHARD, Kind.OUTBOX, one.number)
    world.restart(restarted)
    world.scrub()
    world.assert_whole()
    kept = without_lost("q", world.ask(Export(0, 3), within_ms=8_000)[1].messages, fifo=False)
    assert [one.content.body for one in kept] == world.bodies[: 2 if "abc" in damaged else 3]


@pytest.mark.parametrize(("kind", "lost"), [(Kind.OUTBOX, 1), (Kind.OUTBOX_STAND_IN, 0)])
def test_an_outbox_from_before_the_upgrade_survives_damage_to_either_row(
    kind: Kind, lost: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distribution_manager.core.upgrade.OLDEST_PEER", 3)  # So the nodes write that version's rows.
    world = Backlog(10, 5_000, version=3)
    world.ask(Export(0, 3), within_ms=8_000)
    world.checkpoint()
    manager = world.managers["m1"]
    manager.step(manager.core.env.transact, manager.core.upgrade.finish())
    world.run(5_000)
    world.ask(Send([Content("at version 4")]))
    world.checkpoint()
    for node in "abc":
        flip_row(world.files(node), SHARD, kind)
    world.restart("abc")
    world.scrub()
    world.assert_whole()
    kept = without_lost("q", world.ask(Export(0, 3), within_ms=8_000)[1].messages, fifo=False)
    assert [one.content.body for one in kept] == world.bodies[lost:3]


@pytest.mark.parametrize(("is_logged", "lost"), [(True, []), (False, ["004"])])
def test_a_tiny_message_is_lost_alone_and_only_if_the_log_lacks_it(is_logged: bool, lost: list[str]) -> None:
    world = Backlog(60, 3)
    for node in () if is_logged else world.nodes.values():
        world.drop_log(node.name)
    world.flip("abc", 4)
    assert sorted(world.drain() + lost) == world.bodies


@pytest.mark.parametrize(("numbers", "wrong_bytes"), [((0, 0, 0), 1), ((0, 1, 2), 50), ((0, 2), 50)])
def test_an_entry_that_is_damaged_everywhere_is_put_together(numbers: tuple[int, ...], wrong_bytes: int) -> None:
    world, bodies = Backlog(10), [letter * 100 for letter in "XYZ"]
    world.ask(Send(list(map(Content, bodies))), within_ms=5_000)
    world.run(500)
    for node, number in zip(world.nodes.values(), numbers, strict=False):
        (path,) = (path for path in node.store._path.glob("segment-*") if bodies[0].encode() in path.read_bytes())
        start = path.read_bytes().index(bodies[number].encode())
        for offset in range(start, start + wrong_bytes):
            flip(path, offset)
    world.restart("abc")
    for name in "abc"[len(numbers) :]:
        world.crash(name)
    assert world.replica("a").suspended
    world.run(3_000)
    assert sorted(world.drain()) == world.bodies + bodies


def test_neither_retention_nor_redrive_ends_the_wait_of_a_fifo_group() -> None:
    world = Backlog(10, name="q.fifo")
    world.flip("abc", 4)
    world.drain()
    machine = world.replica("a").machine

    def apply(command: object, later_ms: int = 0) -> object:
        at, operations = machine.applied, [Operation(0, machine.applied.seq, command)]
        entry = Entry(at.epoch, at.seq + 1, machine.now_ms + later_ms, [Session(5, 0)], operations, attempt=at.attempt)
        return machine.apply(entry)[0]

    apply(Configure(replace(machine.settings, version=99, max_receive_count=1, dead_letter_queue="dead.fifo")))
    for later_ms in machine.settings.retention_ms // 2, machine.settings.retention_ms:
        apply(Send([Content("new", b"", "0", str(later_ms))]), later_ms)
        assert not apply(Receive(10, 1_000)).messages + list(machine.read_outbox(0, 10))
    apply(Repair(Act.DELETE, [(world.keys[4], 1)]))
    assert [one.content.body for one in apply(Receive(10, 1_000)).messages] == ["new"]


def test_a_queue_goes_on_while_the_last_copy_of_a_message_is_out_of_reach() -> None:
    world = Backlog(10)
    world.flip("ab", 0)
    world.crash("c")
    messages = world.ask(Receive(10, 9_000), within_ms=8_000)[1].messages
    assert [one.content.body for one in messages] == world.bodies[1:]
    world.ask(Delete([(one.key, one.delivery) for one in messages]))
    world.start("c")
    world.run(9_000)
    (one,) = world.ask(Receive(10, 9_000), within_ms=8_000)[1].messages
    assert (one.content.body, one.receive_count) == (world.bodies[0], 1)


def test_a_snapshot_from_a_replica_that_is_behind_will_do() -> None:
    world = Backlog(10)
    world.crash("b")
    for body in "xyz":
        world.ask(Send([Content(body)]), within_ms=5_000)
    world.crash("c")
    world.crash("m1")
    flip_row(world.files("a"), SHARD, Kind.MESSAGE)
    world.restart("a")
    world.start("b")
    world.start("m1")
    world.run(5_000)
    assert sorted(world.drain()) == [*world.bodies, *"xyz"]


def test_a_store_may_be_rebuilt_only_beside_a_healthy_quorum() -> None:
    world = Backlog(10)
    world.crash("a")
    world.run(3_000)
    env = world.managers["m1"].core.env
    assert not obstacle(env, "a", {*"bc"})
    assert SHARD in obstacle(env, "a", {*"ab"})
    assert SHARD in obstacle(env, "b", {*"abc"})


def _is_down(world: Backlog) -> None:
    world.crash("c")


def _cannot_read(world: Backlog) -> None:
    world.files("c")._log._read = lambda *_: None


@pytest.mark.parametrize("trouble", [_is_down, _cannot_read])
def test_a_doubt_loses_nothing(trouble: Callable[[Backlog], None]) -> None:
    world = Backlog()
    world.flip("ab", 4)
    trouble(world)
    world.notice("a", 4)
    world.run(STUCK_AFTER_MS + 2_000)
    assert world.counts("lost") == [{}] * 3
    world.restart("c") if world.nodes["c"].alive else world.start("c")
    assert sorted(world.drain()) == world.bodies


@pytest.mark.parametrize("nodes", ["a", "ab"])
def test_a_damaged_index_costs_a_snapshot_of_its_shard(nodes: str) -> None:
    world = Backlog()
    world.ask(Send([Content("after the checkpoint")]), within_ms=5_000)
    for node in nodes:
        flip_row(world.files(node), SHARD, Kind.MESSAGE)
    world.restart(nodes)
    assert world.replica("a").suspended
    world.run(5_000)
    assert sorted(world.drain()) == [*world.bodies, "after the checkpoint"]
    world.assert_whole()
    assert world.counts("resynced") == [node in nodes for node in "abc"]


def test_replicas_that_can_serve_resync_in_turns() -> None:
    world = Backlog()
    for node in "ab":
        flip_row(world.files(node), SHARD, Kind.MESSAGE)
        world.nodes[node].core.checked.note(SHARD, *INDEX)
    for _ in range(3 * STUCK_AFTER_MS // 100):
        world.run(100)
        assert sum(world.replica(node).suspended for node in "abc") <= 1
    assert world.counts("resynced") == [1, 1, 0]
    read_store(world.files("a"))


def test_a_write_that_deletes_damaged_rows_goes_on_and_leaves_a_mark() -> None:
    world = Backlog(60)
    flip_row(world.files("a"), SHARD, Kind.MESSAGE)
    assert sorted(world.drain()) == world.bodies
    world.nodes["a"].core.room.checkpoint_soon(SHARD)
    world.run(500)
    with pytest.raises(DamagedError):
        read_store(world.files("a"))


@pytest.mark.parametrize(
    "damage",
    [
        Path.unlink,
        lambda path: path.write_bytes(path.read_bytes()[:9_000]),
        lambda path: path.write_bytes(bytes(12_288) + path.read_bytes()[12_288:]),
    ],
    ids=["missing", "truncated", "zeroed"],
)
def test_a_scrub_repairs_files_that_nobody_reads(damage: Callable[[Path], object]) -> None:
    world = Backlog(90)
    for node, which in ("a", min), ("b", max):
        damage(which(world.nodes[node].store._path.glob("segment-*")))
    world.scrub()
    world.restart("abc")
    for node in "abc":
        read_store(world.files(node))
    assert world.counts("resynced") == [0, 0, 0]
    assert sorted(world.drain()) == world.bodies


@pytest.mark.parametrize(("nodes", "is_dropped"), [("ab", False), ("abc", True)])
def test_a_log_that_is_dropped_for_damage_is_reported(nodes: str, is_dropped: bool) -> None:
    world = Backlog(size_bytes=3)
    world.drain()
    world.checkpoint()
    world.restart("abc")
    seq = world.replica("a").checkpoint.seq - 1
    for node in nodes:
        flip_entry(world.files(node), SHARD, seq)
    world.scrub()
    world.assert_whole()
    assert [world.replica(node).log.start.seq == seq for node in "abc"] == [is_dropped] * 3
    assert world.counts("dropped") == [{SHARD: seq} if is_dropped else {}] * 3
    for node in world.nodes.values():
        repairs = node.core.repairs
        assert list(repairs.dropped_ms) == [SHARD] * is_dropped
        repairs.tick(Now(max(repairs.dropped_ms.values(), default=0) + DROP_REPORTED_MS, 0))
        assert not repairs.dropped_ms


def test_a_scrub_ends_although_rows_keep_coming() -> None:
    world = Backlog(10)
    core = world.nodes["a"].core
    for step, _ in enumerate(Scrub(core.checked, core.repairs).steps()):
        world.files("a").rewrite(SHARD, [], [(Kind.PAGE, step, b"new")])
        assert step < 50


def test_a_scrub_finds_lost_messages_again_after_a_restart() -> None:
    world = Backlog()
    world.flip("abc", 4)
    world.scrub()
    world.restart("a")
    world.scrub()
    assert world.counts("lost") == [{(SHARD, world.keys[4]): world.ids[4]}] * 3
    world.assert_whole()


@pytest.mark.parametrize("size_bytes", [30, 200, 20_000])
def test_deleted_bodies_leave_all_files_with_the_erased_history(size_bytes: int) -> None:
    """In the first round they share segments with live ones. In the second they are in the database."""
    world = Backlog(size_bytes=size_bytes)
    node = world.nodes["a"]

    def left_after_scrub(expired_ms: int) -> list[str]:
        node.core.expire_log(SHARD, expired_ms)
        world.run(500)
        scrub = Scrub(node.core.checked, node.core.repairs)
        _ = [*scrub.steps(), *scrub.last_steps(expired_ms)]
        data = b"".join(path.read_bytes() for path in node.store._path.iterdir() if path.name != "reserve")
        return [body for body in world.bodies if body[:30].encode() in data]

    for deleted in 10, 20:
        messages = world.ask(Receive(10, 9_000), within_ms=5_000)[1].messages
        world.ask(Delete([(one.key, one.delivery) for one in messages]))
        world.run(3_000)
        assert left_after_scrub(0) == world.bodies[deleted - 10 :]
        world.ask(EraseHistory())
        world.run(3_000)
        assert left_after_scrub(1 << 60) == world.bodies[deleted:]
    world.restart("a")
    assert sorted(world.drain()) == world.bodies[20:]
    world.assert_whole()


def test_deleted_bodies_leave_all_files_with_the_expired_history() -> None:
    world = Backlog()
    node = world.nodes["a"]
    world.drain()
    world.run(3_000)
    node.core.expire_log(SHARD, 1 << 60)
    world.checkpoint()
    scrub = Scrub(node.core.checked, node.core.repairs)
    _ = [*scrub.steps(), *scrub.last_steps(1 << 60)]
    data = b"".join(path.read_bytes() for path in node.store._path.iterdir() if path.name != "reserve")
    assert not [body for body in world.bodies if body[:30].encode() in data]


def test_stores_that_were_set_aside_complete_each_other(capsys: pytest.CaptureFixture[str]) -> None:
    world = Backlog()
    world.ask(Send([Content("only in the log")]), within_ms=5_000)
    world.run(100)
    flip_entry(world.files("a"), SHARD, world.replica("a").log.last.seq)
    for nodes, number in ("ab", 1), ("bc", 2), ("abc", 3):
        world.flip(nodes, number)
    paths = [node.store._path for node in world.nodes.values()]
    for path in paths:
        condemn(path, "as release 0.3 does")
    before = files_in(paths[0])
    assert cli.main(["recover", "--salvage", *map(str, paths)]) == 3
    printed, problems = capsys.readouterr()
    bodies = [json.loads(line)["body"] for line in printed.splitlines()]
    assert bodies == [*world.bodies[:3], *world.bodies[4:], "only in the log"]
    assert world.ids[3] in problems
    assert cli.main(["recover", "--salvage", str(paths[0])]) == 3
    assert "are left out" in capsys.readouterr().err
    assert files_in(paths[0]) == before


def test_both_histories_of_a_shard_are_salvaged(capsys: pytest.CaptureFixture[str]) -> None:
    worlds = Backlog(10), Backlog(10, 100)
    for takeovers, world in enumerate(worlds):
        for name in ["m1"] * takeovers:
            world.crash(name)
            world.run(100)
            world.start(name)
        for _ in range(3):
            world.ask(Tick(), within_ms=9_000)
    assert cli.main(["recover", "--salvage", *(str(world.nodes["a"].store._path) for world in worlds)]) == 0
    assert capsys.readouterr().out.count("\n") == 20


def sent_and_dropped_by_c() -> tuple[Backlog, int]:
    """Only node c has a checkpoint with x, y and z, and it has dropped their entries. Returns the seq of x, too."""
    world, seqs = Backlog(10), []
    for body in "xyz":
        world.ask(Send([Content(body)]), within_ms=5_000)
        world.run(500)
        seqs.append(world.replica("a").log.last.seq)
    world.keys = [one.key for one in world.replica("c").machine.browse()]
    world.nodes["c"].core.room.checkpoint_soon(SHARD)
    world.run(500)
    world.drop_log("c")
    world.run(500)
    return world, seqs[0]


def damage_on_a_and_b(world: Backlog, seq: int) -> None:
    for node in "ab":
        world.files(node)._fold()
        flip_entry(world.files(node), SHARD, seq)


def salvaged(world: Backlog, capsys: pytest.CaptureFixture[str]) -> tuple[int, list[str]]:
    status = cli.main(["recover", "--salvage", *(str(node.store._path) for node in world.nodes.values())])
    return status, [json.loads(line)["body"] for line in capsys.readouterr().out.splitlines()]


def waiting_for_each_other() -> Backlog:
    """Two need an entry that the third has dropped. The third needs a message that they have only after that entry."""
    world, seq = sent_and_dropped_by_c()
    world.flip("c", 11)
    damage_on_a_and_b(world, seq)
    world.restart("abc")
    assert [world.replica(node).suspended for node in "abc"] == [True, True, False]
    return world


def test_replicas_that_wait_for_each_other_are_repaired_from_an_unapplied_send() -> None:
    world = waiting_for_each_other()
    world.run(2 * STUCK_AFTER_MS)
    world.assert_whole()
    assert world.drain() == [*world.bodies, *"xyz"]


def test_replicas_that_wait_for_each_other_are_salvaged_whole(capsys: pytest.CaptureFixture[str]) -> None:
    world = waiting_for_each_other()
    assert world.counts("lost") == [{}] * 3
    assert salvaged(world, capsys) == (0, [*world.bodies, *"xyz"])
    flip_row(world.files("c"), SHARD, Kind.MESSAGE)
    assert salvaged(world, capsys) == (3, [*world.bodies, *"yz"])


def test_a_replaced_tail_hides_no_acknowledged_send_from_a_salvage(capsys: pytest.CaptureFixture[str]) -> None:
    world, seq = sent_and_dropped_by_c()
    for node in "ab":
        world.crash(node)
    for _ in range(10):
        world.submit(Send([Content("never acknowledged")]))
        world.run(10)
    for name in "m1", "c":
        world.crash(name)
    for name in "a", "b", "m1":
        world.start(name)
    world.ask(Send([Content("acknowledged")]), within_ms=15_000)
    damage_on_a_and_b(world, seq)
    assert salvaged(world, capsys) == (3, [*world.bodies, *"xyz", "acknowledged"])
