"""An event loop on virtual time, with connections in memory. A run on it depends only on its seed."""

import asyncio
import contextlib
import random
import secrets
import selectors
import time
from unittest.mock import patch

UNIX_START_S = 1_900_000_000
TURN_S = 0.000_002
"""Each turn of the loop takes this long, so that code which polls the clock gets on."""


class _Selector(selectors.SelectSelector):
    now_s = 1_000.0

    def select(self, timeout=None):
        self.now_s += max(timeout, TURN_S)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """It never waits: when nothing is ready, its time goes to the next timer. It has no threads either."""

    def __init__(self):
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self):
        return self._clock.now_s

    def unix_s(self):
        return UNIX_START_S + self._clock.now_s

    def jump(self, seconds):
        """Put the clock forward, as ``shadowq dev`` does. Each timer on the way fires once."""
        self._clock.now_s += seconds

    def run_in_executor(self, executor, function, *arguments):
        async def call():
            return function(*arguments)

        return self.create_task(call())


@contextlib.contextmanager
def virtual_world(seed):
    """Yield a loop. Meanwhile the process's clocks are that loop's, and its random numbers come from the seed."""
    loop, chance, former_state = VirtualLoop(), random.Random(seed), random.getstate()
    clocks = dict.fromkeys(("monotonic", "perf_counter"), loop.time)
    clocks |= {"time": loop.unix_s, "time_ns": lambda: int(loop.unix_s() * 1e9)}
    secret = {"randbits": chance.getrandbits, "token_bytes": chance.randbytes}
    random.seed(seed)
    try:
        with (
            patch.multiple(time, **clocks),
            patch.multiple(secrets, **secret),
            patch("distribution_manager.driver.CpuMeter.share", lambda _: 0.0),
        ):
            yield loop
    finally:
        loop.close()
        random.setstate(former_state)


class _Connection(asyncio.Transport):
    def __init__(self):
        super().__init__()
        self.data, self.closed = b"", asyncio.Event()

    def write(self, data):
        self.data += data

    def writelines(self, parts):
        self.data += b"".join(parts)

    def is_closing(self):
        return self.closed.is_set()

    def close(self):
        self.closed.set()

    abort = close


async def exchange(server, method, target, body=b""):
    """Return the status and body with which an aiohttp server answers. A cancellation hangs up."""
    protocol, connection = server(), _Connection()
    protocol.connection_made(connection)
    try:
        protocol.data_received(f"{method} {target} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        await connection.closed.wait()
    finally:
        connection.close()
        protocol.connection_lost(None)
    head, _, answer = connection.data.partition(b"\r\n\r\n")
    return int(head.split()[1]), answer
