"""The writer's thread: writes in order, their outcomes in the event loop, and what is left when the loop has closed."""

from __future__ import annotations

import asyncio
import threading

import pytest

from shadow_nodes.serial_executor import WriterThread


async def test_writes_run_in_order_in_one_thread() -> None:
    writer: WriterThread[int] = WriterThread()
    threads: list[int] = []

    def write(number: int) -> int:
        threads.append(threading.get_ident())
        return number

    assert await asyncio.gather(*(writer.begin(write, number) for number in range(5))) == [0, 1, 2, 3, 4]
    assert len(set(threads)) == 1
    assert threads[0] != threading.get_ident()
    writer.end()


async def test_a_failed_write_raises_and_the_next_one_runs() -> None:
    writer: WriterThread[int] = WriterThread()
    failed, written = writer.begin(int, "x"), writer.begin(int, "7")
    with pytest.raises(ValueError, match="invalid literal"):
        await failed
    assert await written == 7
    writer.end()


def test_the_thread_ends_though_the_loop_has_closed() -> None:
    finish = threading.Event()
    threads: list[threading.Thread] = []

    async def leave() -> None:
        writer: WriterThread[bool] = WriterThread()
        writer.begin(finish.wait, 10.0)
        writer.end()
        threads.extend(thread for thread in threading.enumerate() if thread.name == "writer")

    asyncio.run(leave())
    finish.set()
    for thread in threads:
        thread.join(10.0)
    assert threads
    assert not any(thread.is_alive() for thread in threads)
