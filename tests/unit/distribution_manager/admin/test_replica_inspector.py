"""Nodes are asked about their replicas in pages."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from distribution_manager.admin import replica_inspector
from shadowq.protocol.commands import shard_key
from shadowq.protocol.node_messages import Fence, Inspected, ToNode
from tests.unit.shadow_nodes.core.test_disk_nearly_full import NOW, TOKEN, Node


@pytest.mark.parametrize("pages_answered", [3, 2])
async def test_a_node_reports_all_its_replicas_or_is_left_out(
    monkeypatch: pytest.MonkeyPatch, pages_answered: int
) -> None:
    monkeypatch.setattr(replica_inspector, "INSPECT_SHARDS_MAX", 3)
    monkeypatch.setattr(replica_inspector, "INSPECT_SECONDS_MAX", 0)
    core, pages = Node().core, list[int]()
    core.receive(1, [Fence(shard_key(number, 0), TOKEN) for number in range(5)], NOW)

    def send(node: str, messages: list[ToNode]) -> None:
        core.receive(1, messages, NOW)
        for _, answer in core.take_sends():
            if isinstance(answer, Inspected) and len(pages) < pages_answered:
                pages.append(len(answer.shards))
                driver.on_inspected(node, answer)

    driver: Any = SimpleNamespace(links=SimpleNamespace(nodes=SimpleNamespace(send=send)))
    driver.core = SimpleNamespace(env=SimpleNamespace(links=SimpleNamespace(nodes=["a"])))
    answers = await replica_inspector.Inspector(driver).inspect(None)
    assert pages == [3, 3, 1][:pages_answered]
    found = {node: [item.shard for item in answer.shards] for node, answer in answers.items()}
    assert found == ({"a": list(core.replicas)} if pages_answered == 3 else {})
