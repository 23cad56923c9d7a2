"""A worker with hooks, which its processes import."""

import os
import threading

from shadowq import Worker

app = Worker(concurrency=1, processes=1)
here = threading.local()


@app.on_start
def start():
    here.starts = getattr(here, "starts", 0) + 1
    if here.starts == 1:
        raise ConnectionError("not yet")


@app.around_task
def careless(task):
    here.task = task.id
    try:
        yield
    except KeyError as error:
        error.add_note("the hook saw it")


def look(fail: bool) -> tuple[int, int, str]:
    if fail:
        raise KeyError("it")
    return os.getpid(), here.starts, here.task


def in_process(fail: bool) -> tuple[int, int, str]:
    return look(fail)


async def on_loop(fail: bool) -> tuple[int, int, str]:
    return look(fail)


in_thread = app.queue("thread").task(attempts=1)(look)
on_loop = app.queue("loop").task(attempts=1)(on_loop)
in_process = app.queue("process", process=True).task(attempts=1)(in_process)
