"""Handlers that other processes import."""

from __future__ import annotations

import asyncio
import logging
import os
import time

from shadowq import Fail, Task, Worker, current_task

time.sleep(float(os.environ.get("IMPORT_S", "0")))


def in_process(task: Task) -> object:
    task.save(os.getpid())
    match task.body:
        case "crash":
            os._exit(7)
        case "hang":
            time.sleep(600)
        case "program":
            os.system('echo $$ > "$JOURNAL"; exec sleep 600')
        case "orphan":
            os.system('sleep 600 & echo $! > "$JOURNAL"')
            os._exit(7)
        case "print":
            print("from the handler")
        case "log":
            logging.getLogger("shop").info("%d books", 3, extra={"odd": lambda: 0})
            return lambda: 0
        case "fail":
            raise Fail("no")
    return os.getpid()


app = Worker(concurrency=4, heartbeat_s=float(os.environ.get("HEARTBEAT_S", "5")))


@app.task("jobs")
async def note(task: Task) -> int:
    """Works for as many seconds as the body says. All workers append to one file, which gives one order."""
    _append(f"began {task.name} {os.getpid()}\n")
    await asyncio.sleep(task.json())
    _append(f"ended {task.name} {os.getpid()}\n")
    return os.getpid()


fragile = Worker(heartbeat_s=0.5)


@fragile.task("q")
async def crash_or_work(task: Task) -> None:
    if task.body == "crash":
        os._exit(7)
    await asyncio.sleep(0.2)


counting = Worker(processes=1)


@counting.queue("counting", process=True).task()
def count_down(number: int) -> tuple[int, str]:
    current_task().save(number)
    return os.getpid(), count_down.submit(number - 1).id if number else ""


def _append(line: str) -> None:
    with open(os.environ["JOURNAL"], "a") as journal:
        journal.write(line)
