"""A tree against a dict, with checkpoints, restarts, and almost no memory."""

from __future__ import annotations

import random

import pytest

from shadow_nodes.core.machine import Kind
from shadow_nodes.core.machine.checkpoints import btree
from shadow_nodes.core.machine.checkpoints.btree import Page, Pages, Tree
from shadow_nodes.core.store_interface import RowChanges
from shadowq.protocol.errors import UnreadableError
from shadowq.protocol.node_messages import LOG_START
from tests.unit.shadow_nodes.core.machine.machine_driver import RowStore


def write(pages: Pages, store: RowStore) -> None:
    changes = RowChanges([], [], [], [])
    pages.take_changes(changes)
    assert set(changes.deletes) <= set(store.rows)
    store.write(LOG_START, changes)
    pages.checkpoint_written()
    pages.release(0)


@pytest.mark.parametrize("seed", range(10))
def test_a_tree_is_a_sorted_dict_and_leaves_no_rows_behind(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    chance, store = random.Random(seed), RowStore()
    monkeypatch.setattr(btree, "PAGE_ITEMS_MAX", chance.choice([2, 3, 8]))
    pages = Pages(store, 1)
    subject = Tree(pages, Page[int, int], Kind.INDEX_PAGE, 64)
    expected: dict[int, int] = {}
    for step in range(1_500):
        key = chance.randrange(120)
        if chance.random() < (0.8, 0.05)[step // 400 % 2]:
            subject.put(key, step)
            expected[key] = step
        else:
            assert subject.pop(key) == expected.pop(key, None)
        key = chance.randrange(120)
        assert subject.get(key) == expected.get(key)
        assert subject.after(key) == min((other for other in expected if other > key), default=None)
        assert (subject.first(), subject.count) == (min(expected, default=None), len(expected))
        pages.release(0)
        if chance.random() < 0.1:
            write(pages, store)
            assert not pages.cached
            assert list(subject.items()) == sorted(expected.items())
    for key in expected:
        subject.pop(key)
    write(pages, store)
    assert not store.rows


def test_a_page_that_cannot_be_understood_is_not_taken_for_empty() -> None:
    store = RowStore()
    pages = Pages(store, 1)
    subject = Tree(pages, Page[int, int], Kind.INDEX_PAGE, 64)
    subject.put(1, 1)
    write(pages, store)
    store.rows[Kind.INDEX_PAGE, subject.root] = b"\xc0"
    with pytest.raises(UnreadableError):
        subject.get(1)


def test_pages_with_long_texts_do_not_stay_in_memory() -> None:
    store = RowStore()
    pages = Pages(store, 1)
    subject = Tree(pages, Page[int, str], Kind.INDEX_PAGE, 64)
    subject.put(1, "x" * btree.PAGE_MEMORY_BYTES)
    write(pages, store)
    assert subject[1]
    pages.release()
    assert not pages.cached
