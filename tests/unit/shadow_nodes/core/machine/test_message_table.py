"""What a queue remembers between two checkpoints."""

from __future__ import annotations

import pytest

from shadow_nodes.core.machine.backlog.message_table import MessageTable
from shadowq.protocol.commands import Content


@pytest.mark.parametrize("batched", [False, True])
def test_a_drained_queue_forgets_its_entries(batched):
    table, contents = MessageTable(None), [Content("x")]

    def send(seq):
        if batched:
            return table.make_singles([seq], contents, 1, [seq], [0])[0]
        table.next_entry(seq)
        return table.make_visible(contents, 1, seq, 0)[0]

    for seq in range(1, 100):
        table.drop(send(seq))
    kept = [(seq, [send(seq).key], contents) for seq in (100, 101)]
    assert list(table.arrivals_by_entry()) == kept
    assert len(table._entries) == 2
