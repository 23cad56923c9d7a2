"""Callers in the log: a reader that begins CALLERS_REPEATED_ENTRIES earlier knows the caller of each entry it shows."""

from __future__ import annotations

import msgspec
import pytest

from distribution_manager.core.limits import COMMIT_NOTICE_MS
from distribution_manager.core.shard import logged_callers
from distribution_manager.core.shard.logged_callers import Callers
from shadowq.protocol.commands import Content, Open, Send, decode_entry
from shadowq.protocol.limits import CALLERS_REPEATED_ENTRIES
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])


def callers_of_sends(world: World) -> list[tuple[str, str]]:
    """(access key id, region) of every send in the log, as a reader finds them."""
    known: dict[tuple[int, int], tuple[str, str]] = {}
    found = []
    for item in world.nodes["c"].core.log_for(SHARD, 0) or []:
        entry = decode_entry(item.data)
        known |= {(entry.epoch, caller.number): (caller.key, caller.region) for caller in entry.callers}
        for operation in entry.operations:
            if isinstance(operation.command, Send):
                found.append(known[entry.epoch, operation.caller])
            elif operation.caller:
                raise AssertionError(f"{operation} is the owner's own, but has a caller")
    return found


def test_the_log_has_the_key_and_region_of_forwarded_requests_too() -> None:
    world = World(managers=2)
    asked = [("m1", "KEYONE"), ("m2", "KEYTWO"), ("m2", ""), ("m1", "KEYONE")]
    for manager, key in asked:
        answers: list[object] = []
        world.managers[manager].submit(SHARD, SEND, 0, lambda *answer, to=answers: to.append(answer), key=key)
        world.run(50)
        assert len(answers) == 1
    world.run(COMMIT_NOTICE_MS + 100)
    regions = {"m1": "a", "m2": "b"}
    assert callers_of_sends(world) == [(key, regions[manager]) for manager, key in asked]


def test_a_caller_is_explained_again_after_some_entries() -> None:
    callers = Callers()
    explaining = [seq for seq in range(1, 200) if callers.number("k", "r", seq) == 1 and callers.take()]
    assert explaining == [1 + repeat * CALLERS_REPEATED_ENTRIES for repeat in range(4)]


def test_a_number_never_means_two_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logged_callers, "CALLERS_MAX", 3)
    callers = Callers()
    meaning: dict[int, str] = {}
    for seq in range(1, 500):
        key = f"key {seq % 5}"
        number = callers.number(key, "r", seq)
        meaning |= {caller.number: caller.key for caller in callers.take()}
        assert meaning[number] == key


def test_entries_without_callers_can_be_read() -> None:
    """An older release may have written the log. Missing fields get their defaults."""
    old = msgspec.msgpack.encode([7, 1, 1_000, [[5, 1]], [[0, 1, [1, "m1"]], [0, 2, [3, [["body"]]]]]])
    entry = decode_entry(old)
    assert entry.callers == []
    assert [operation.caller for operation in entry.operations] == [0, 0]
    assert entry.operations[0].command == Open("m1")


def test_callers_that_have_gone_take_no_memory() -> None:
    """Each new address of a client is a caller, in each of perhaps 100,000 queues."""
    callers = Callers()
    for seq in range(1, 100_000, 101):
        callers.number(f"key {seq}", "r", seq)
    assert len(callers._known) == 1
