"""gRPC completes the operations of a cancelled call later, when their event loop may be closed."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from shadowq import Client

PROGRAM = """
import asyncio, os, socket, uvloop
from shadowq import BlockingClient, Client, Worker

async def drain():
    app = Worker()
    app.task("q")(print)
    assert await app.drain() == []

async def ask_for_a_status():
    async with Client() as client:
        await client.status("q", task)

async def leave_probes_behind_without_closing():
    await Client([os.environ["SHADOWQ_GRPC"]] * 3).status("q", task)

def close_the_loop_during_a_call(loop):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        call = loop.create_task(Client(f"127.0.0.1:{silent.getsockname()[1]}").counts("q"))
        with loop.run_until_complete(loop.sock_accept(silent))[0]:
            loop.close()
    return call

blocking, calls = BlockingClient(), []
blocking.create_queue("q", StatusRetentionSeconds=60)
task = blocking.submit("q", "later", delay=600)
for _ in range(20):
    for library in (asyncio, uvloop):
        %s
blocking.counts("q")
os._exit(0)
"""


@pytest.mark.parametrize(
    "step",
    [
        "library.run(drain())",
        "library.run(ask_for_a_status())",
        "library.run(leave_probes_behind_without_closing())",
        "calls.append(close_the_loop_during_a_call(library.new_event_loop()))",
    ],
)
def test_no_error_is_logged_after_a_loop_has_closed(shadowq, step):
    """The last step is sure to complete late. The others do so in many rounds, the more the busier the machine is."""
    done = subprocess.run([sys.executable, "-c", PROGRAM % step], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_other_errors_of_a_loop_are_still_logged(shadowq, caplog):
    async def use():
        async with Client() as client:
            asyncio.get_running_loop().call_soon(closed.call_soon_threadsafe, print)
            await client.create_queue("q")

    (closed := asyncio.new_event_loop()).close()
    asyncio.run(use())
    assert "Event loop is closed" in caplog.text
