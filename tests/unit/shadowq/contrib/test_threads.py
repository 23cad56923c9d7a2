"""The transport's thread pool."""

from __future__ import annotations

import threading

import pytest

from shadowq.contrib.threads import Pool
from tests.waiting import wait_for

WAIT_S = 90


def test_a_pool_keeps_its_threads_through_errors_and_ends_them() -> None:
    together, threads = threading.Barrier(3, timeout=WAIT_S), set()

    def invert(number: int) -> float:
        threads.add(threading.current_thread())
        together.wait()
        return 1 / number

    with Pool(3) as pool:
        with pytest.raises(ZeroDivisionError):
            pool.run(invert, range(3))
        pool.run(invert, range(1, 7))
    assert len(threads) == 3
    wait_for(lambda: sum(one.is_alive() for one in threads) == 1, WAIT_S)


def test_a_pool_works_when_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    done: list[int] = []
    with Pool(3) as pool:
        pool.run(done.append, range(5))
    assert done == [0, 1, 2, 3, 4]
