"""Many small items are under way at once, but only a few large ones."""

import threading

from shadowq_tools.backup.work import SMALL_THREADS, THREADS, Work


def test_small_items_wait_together_and_large_ones_share_a_few_threads():
    sizes = ["small", "large"] * SMALL_THREADS
    together = {"small": threading.Barrier(SMALL_THREADS), "large": threading.Barrier(THREADS)}
    large_threads = set()

    def do(size):
        together[size].wait(60)
        if size == "large":
            large_threads.add(threading.get_ident())
        return size

    assert Work().each("", len(sizes), sizes, do, "small".__eq__) == sizes
    assert len(large_threads) == THREADS
