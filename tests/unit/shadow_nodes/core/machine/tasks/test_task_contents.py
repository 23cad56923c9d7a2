"""Which contents a receive of tasks reads from the store."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from shadow_nodes.core.machine import Kind
from shadow_nodes.core.machine.backlog.stored_content import LARGE_BYTES
from shadowq.protocol.commands import Content, Delete, Operation, Purge, Receive, Session, Submit, Tick, Upgrade
from shadowq.protocol.tasks import TaskOptions
from shadowq.protocol.versions import NEWEST
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, bodies, handles

RECEIVE, COUNTER = Receive(10), 100


def with_stored_tasks(version: int = NEWEST, body: str = "a") -> Shard:
    shard = Shard()
    shard.do(Upgrade(version))
    shard.do(Submit([Content(one, trace_header="t" * 50, task=TaskOptions(priority=1)) for one in (body, "b", "c")]))
    shard.restart()
    return shard


def receive_as_shadow(shard: Shard) -> None:
    entry = shard.entry([Operation(0, COUNTER, RECEIVE)], [Session(shard.session, 0)])
    shard.machine.apply(entry, wants_results=False)


@pytest.mark.parametrize("primary", [True, False])
def test_the_primary_makes_one_query_and_a_shadow_none(primary: bool) -> None:
    shard = with_stored_tasks()
    with (
        patch.object(shard.store, "read", wraps=shard.store.read) as singly,
        patch.object(shard.store, "read_ahead", wraps=shard.store.read_ahead) as together,
    ):
        if primary:
            assert bodies(shard.do(RECEIVE)) == ["a", "b", "c"]
        else:
            receive_as_shadow(shard)
    assert [call.args[0] for call in singly.mock_calls + together.mock_calls].count(Kind.CONTENT) == primary


@pytest.mark.parametrize("version", [2, NEWEST])
@pytest.mark.parametrize("body", ["a", "a" * (LARGE_BYTES - 1)], ids=["small", "large with its trace header"])
@pytest.mark.parametrize("then", ["kept", "deleted", "purged"])
def test_a_shadow_has_the_same_answers_and_rows(version: int, body: str, then: str) -> None:
    primary, shadow = with_stored_tasks(version, body), with_stored_tasks(version, body)
    batch = primary.at(COUNTER, RECEIVE)
    receive_as_shadow(shadow)
    for shard in (primary, shadow):
        shard.do({"kept": Tick(), "deleted": Delete(handles(batch)), "purged": Purge()}[then])
    for step in (Shard.summary, Shard.checkpoint, Shard.restart):
        for shard in (primary, shadow):
            step(shard)
            assert shard.machine.answer(shard.session, COUNTER) == (True, batch)
            assert shard.at(COUNTER, RECEIVE) == batch
        assert (shadow.machine.digest(), shadow.store.rows) == (primary.machine.digest(), primary.store.rows)
