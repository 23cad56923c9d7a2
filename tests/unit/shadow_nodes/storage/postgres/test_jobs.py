"""SQL decodes rows as Python does. tests/drills/test_postgresql.py reads the view of a running cluster."""

from __future__ import annotations

import time

import msgspec
import pytest

from shadow_nodes.core.machine.backlog import memory_window
from shadow_nodes.core.store_interface import Checkpoint, ShardWrite
from shadowq.protocol.commands import Accept, Content, OutboxMessage, Purge, Receive, Redrive, Submit, Upgrade
from shadowq.protocol.ids import COUNTER_BITS, INDEX_BITS, SESSION_BITS, message_id
from shadowq.protocol.node_messages import LOG_START
from shadowq.protocol.tasks import TaskOptions
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, bodies
from tests.unit.shadow_nodes.storage.postgres.site import DATABASE, Site


@pytest.mark.slow
@pytest.mark.usefixtures("no_housekeeping")
@pytest.mark.parametrize("version", [2, 3])
def test_the_view_has_each_message_of_a_deep_queue_once(site, monkeypatch, version) -> None:
    monkeypatch.setattr(memory_window, "STANDARD_WINDOW_MESSAGES", 10)
    store, shard = site.open(), Shard()
    shard.now = int(time.time() * 1000)
    shard.do(Upgrade(version))

    def shown(where: str = "true") -> list[str]:
        store.write([ShardWrite("a/0", checkpoint=Checkpoint(LOG_START, shard.checkpoint()))])
        return [body for (body,) in site.sql(f"SELECT body FROM shadowq.jobs WHERE {where} ORDER BY key")]

    sent = [str(number) for number in range(600)]
    for body in sent:
        shard.send(body)
    assert shown() == sent
    taken = [body for _ in range(30) for body in bodies(shard.do(Receive(10, 900_000)))]
    assert shown("state = 'in flight'") == taken
    shard.do(Accept("b/0", [OutboxMessage(1, (1, 1, 0), Content("dead"), shard.now, "a", "b", receives=3)]))
    assert shown() == [*sent, "dead"]
    assert shown("dead_letter_source = 'b'") == ["dead"]
    shard.do(Redrive("task", 10))
    assert shown() == sent
    assert site.sql("SELECT kind FROM shadowq.kinds WHERE kind > 8 ORDER BY kind") == [(9,), (10,)]
    shard.send("later", task=TaskOptions(delay_ms=900_000, name="later"))
    shard.do(Submit([Content("blocked", task=TaskOptions(after=("later",)))]))
    taken += [body for _ in range(10) for body in bodies(shard.do(Receive(10, 900_000)))]  # these become tasks
    assert shown() == [*sent, "later", "blocked"]
    assert [shown(f"state = '{state}'") for state in ("in flight", "delayed", "blocked")] == [
        taken,
        ["later"],
        ["blocked"],
    ]
    shard.do(Purge())
    assert shown() == []


def test_fields_of_every_width_and_message_ids(site: Site) -> None:
    site.open()
    numbers = [sign * (1 << bits) + step for bits in range(63) for sign in (1, -1) for step in (-1, 0)]
    texts = ["é😀'\\", *("x" * size for size in (0, 31, 32, 255, 256, 65_535, 65_536))]
    with site.server.connect(DATABASE) as connection:
        values = [numbers, texts, None, [], [[1, [2]], 3], [[4]]]
        found = connection.execute(
            "SELECT shadowq.unpack(%s)", [msgspec.msgpack.encode([b"x" * 300, values])]
        ).fetchone()
        assert found == ([None, values],)
        for parts in ([0, 0, 0], [4097, 5, 3], [(1 << bits) - 1 for bits in (SESSION_BITS, COUNTER_BITS, INDEX_BITS)]):
            found = connection.execute("SELECT shadowq.message_id(%s, %s, %s)::text", parts).fetchone()
            assert found == (message_id(*parts),)
