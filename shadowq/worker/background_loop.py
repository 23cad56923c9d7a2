"""Makes the calls of blocking code, on one event loop in a thread of its own.

Model: gRPC does not survive a fork once it has started its threads. So the child of a process with threads does not
touch gRPC. It starts a fresh *delegate* process, and sends that a socket for each call.
Invariant: a child uses no thread, lock or connection of its parent, and closes none.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from multiprocessing.spawn import get_executable
from typing import Any, TypeVar

from shadowq.worker.channels import ClientError
from shadowq.worker.client import Client, Target

CLIENTS_MAX = 16
"""For different targets. The others lose their connections."""
_LENGTH_BYTES = 8
_DELEGATE = "import sys; sys.path[:] = sys.argv[1:]; from shadowq.worker.background_loop import serve; serve()"

T = TypeVar("T")
Call = Callable[[Client], Awaitable[T]]
"""It, its result and its errors can be pickled."""


def _client_of(target: Target) -> Client:
    return Client(target.managers, key=target.key, ca_file=target.ca_file, patience_s=target.patience_s)


class _Background:
    def __init__(self, *, delegates: bool) -> None:
        self.delegates = delegates
        self.had_threads = False
        self._starting = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._delegate: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        self._client = functools.lru_cache(CLIENTS_MAX)(_client_of)

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        with self._starting:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                threading.Thread(target=self._loop.run_forever, name="shadowq-client", daemon=True).start()
            return self._loop

    async def call(self, target: Target, call: Call[T]) -> T:
        if not self.delegates:
            return await call(self._client(target))
        result: T
        try:
            reader, writer = await asyncio.open_connection(sock=self._connect())
            with contextlib.closing(writer):
                _write(writer, (target, call))
                result, error = await _read(reader)
        except (OSError, EOFError) as problem:
            raise ClientError("UNAVAILABLE", f"the gRPC helper of this forked process has failed: {problem}") from None
        if error is not None:
            raise error
        return result

    def _connect(self) -> socket.socket:
        if self._delegate is None or self._delegate[0].poll() is not None:
            ours, theirs = socket.socketpair()
            with theirs:
                command = [get_executable(), "-c", _DELEGATE, *sys.path]
                self._delegate = subprocess.Popen(command, stdin=theirs.fileno()), ours
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self._delegate[1], [b"."], [theirs.fileno()])
        return ours


_generations = [_Background(delegates=False)]
"""The last is this process's. Those of its ancestors must not be collected: that would close their connections."""


def begin(target: Target, call: Call[T]) -> Future[T]:
    """Any thread may call it. Cancelling the future ends the call."""
    return asyncio.run_coroutine_threadsafe(_generations[-1].call(target, call), _generations[-1].loop)


def _before_fork() -> None:
    """Python does not know gRPC's threads, and another library may have started them."""
    try:
        _generations[-1].had_threads |= len(os.listdir("/proc/self/task")) > 1
    except OSError:
        _generations[-1].had_threads = True


def _in_child() -> None:
    parent = _generations[-1]
    _generations.append(_Background(delegates=parent.delegates or parent.had_threads))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_in_child)


# --- the delegate --------------------------------------------------------------------------------------------------


def serve() -> None:
    """Until the process that has started it ends. That may still make calls while it shuts down."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    control = socket.socket(fileno=0)
    while descriptors := socket.recv_fds(control, 1, 1)[1]:
        asyncio.run_coroutine_threadsafe(_answer(socket.socket(fileno=descriptors[0])), _generations[-1].loop)
    os._exit(0)


async def _answer(connection: socket.socket) -> None:
    reader, writer = await asyncio.open_connection(sock=connection)

    async def carry_out(target: Target, call: Call[object]) -> None:
        with contextlib.closing(writer):
            try:
                _write(writer, (await _generations[-1].call(target, call), None))
            except Exception as error:
                _write(writer, (None, error))

    _answering.add(reader)
    try:
        calling = asyncio.create_task(carry_out(*await _read(reader)))
        await reader.read()  # until the answer is written, or the caller hangs up
        calling.cancel()
    finally:
        _answering.remove(reader)
        writer.close()


_answering: set[asyncio.StreamReader] = set()
"""asyncio refers only weakly to a reader, and so to the task that waits for it."""


def _write(writer: asyncio.StreamWriter, value: object) -> None:
    data = pickle.dumps(value)
    writer.write(len(data).to_bytes(_LENGTH_BYTES) + data)


async def _read(reader: asyncio.StreamReader) -> Any:
    return pickle.loads(await reader.readexactly(int.from_bytes(await reader.readexactly(_LENGTH_BYTES))))
