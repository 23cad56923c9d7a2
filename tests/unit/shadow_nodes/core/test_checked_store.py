"""What a read of damaged rows leaves for the repair. test_repairs.py has the repair itself."""

from unittest.mock import Mock

import pytest

from shadow_nodes.core.integrity.checked_store import SEARCHED_BYTES_MAX, CheckedStore
from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.store_interface import DAMAGED
from shadowq.protocol.errors import DamagedError


def test_a_failed_snapshot_notes_the_damage_that_follows_up_to_a_bound():
    rows = [(Kind.CONTENT, key, DAMAGED if key in {2, 3, 7, 8} else b"intact") for key in range(10)]
    store = CheckedStore(Mock(snapshot=lambda *_: (None, (rows[at : at + 2] for at in range(0, 10, 2)))))
    _, chunks = store.snapshot("s", SEARCHED_BYTES_MAX // 2)
    assert next(chunks) == rows[:2]
    with pytest.raises(DamagedError, match="message 2 is damaged"):
        next(chunks)
    assert [key for _, key in store.noted("s")] == [7, 3, 2]
