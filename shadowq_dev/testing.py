"""ShadowQ for tests in Python: it runs in a thread of the test's process.

A test of your own can start one with ``with ShadowQ() as shadowq:``. The pytest fixture ``shadowq`` does the same.
"""

import asyncio
import contextlib
import threading
from collections.abc import Coroutine, Iterator
from dataclasses import replace
from typing import Any, Self, TypeVar

from shadowq.contrib.relay_sender import sender
from shadowq.contrib.sqs_client import Address, managers_at
from shadowq.outbox import rows
from shadowq.outbox.relay import Relay
from shadowq.telemetry.logs import hide_late_grpc_events
from shadowq_dev.lazy_port import lazy_port
from shadowq_dev.server import Server
from shadowq_dev.settings import ANY_PORT, Settings

RELAY_LOOK_S = 0.02

T = TypeVar("T")


class ShadowQ:
    """A new endpoint of SQS and SNS. ``settings``: by default, it has no queues, and listens on any free port.

    ``url``: where clients reach it. ``environment``: variables with which AWS's SDKs and ``shadowq.Client`` use it.
    """

    def __init__(self, settings: Settings | None = None) -> None:
        """Raises ConfigError."""
        hide_late_grpc_events()
        self._failure: BaseException | None = None
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="shadowq", daemon=True)
        self._thread.start()
        try:
            self._server = self._run(self._start(settings or Settings(listen=ANY_PORT)))
        except BaseException:
            self._end_thread()
            raise
        self.url = self._server.url
        self._starting_grpc = asyncio.Lock()
        self._ports = contextlib.AsyncExitStack()
        grpc = self._run(self._ports.enter_async_context(lazy_port(self._grpc)))
        self.environment = {"SHADOWQ_GRPC": grpc, "SHADOWQ_CA_FILE": ""} | self._server.environment

    @property
    def grpc(self) -> str:
        """The address for a ``shadowq.Client``. The server starts on first access."""
        return self._server.grpc or self._run(self._grpc())

    @property
    def websocket(self) -> str:
        """The WebSocket address, for web pages that watch tasks."""
        return self._server.websocket or self._run(self._server.serve_websocket(ANY_PORT))

    def messages(self, queue: str, *, region: str = "", account: str = "") -> list[dict[str, Any]]:
        """All messages of a queue, as boto3's ``receive_message`` gives them, but without receiving them.

        Messages that are delayed or in flight are among them. ``queue``: a name or a QueueUrl. ``region``, ``account``:
        where it is, if these are separate. By default, where clients with the ``environment`` make queues.
        """
        self.relay()
        return self._run(self._server.endpoint.messages(queue, account, region))

    def relay(self) -> None:
        """Sends what this process has committed to outboxes, also within Django's ``TestCase``."""
        with rows.testing(self._sender):
            rows.relay_for_test()

    @contextlib.contextmanager
    def relaying(self) -> Iterator[None]:
        """During the block, what this process commits to outboxes comes here, and waiting for a task relays first."""

        def keep_relaying() -> None:
            while not ended.wait(RELAY_LOOK_S):
                for database in rows.used.copy().values():
                    if database.is_busy is None and database.name not in relays:
                        relays[database.name] = Relay(database, self._sender, for_test=True)

        ended, relays = threading.Event(), dict[str, Relay]()
        rows.used.clear()
        (thread := threading.Thread(target=keep_relaying, name="shadowq-relays", daemon=True)).start()
        try:
            with rows.testing(self._sender):
                yield
        finally:
            ended.set()
            thread.join()
            for relay in relays.values():
                relay.stop()
            rows.used.clear()

    def _sender(self, data: bytes) -> bytes:
        address = Address.parse(self.url.replace("http://", "shadowq://dev:dev@", 1))
        return sender(managers_at(replace(address, region=self.environment["AWS_REGION"])))(data)

    def advance(self, seconds: float) -> None:
        """Advances the clock for delays, visibility timeouts, retention, and the waits of long polls."""
        self.relay()
        self._run(self._server.clusters.advance(round(seconds * 1000)))

    def reset(self) -> None:
        """Deletes all queues and topics, and recreates the declared ones."""
        self._run(self._server.clusters.reset())

    def stop(self) -> None:
        """Raises RuntimeError if ShadowQ failed in the meantime, which only a bug can cause."""
        self._run(self._ports.aclose())
        self._run(self._server.stop())
        self._end_thread()
        if self._failure is not None:
            raise RuntimeError("ShadowQ has failed; please report this bug") from self._failure

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()

    async def _start(self, settings: Settings) -> Server:
        server = Server(settings, self._fail)
        try:
            await server.start()
        except BaseException:
            await server.stop()
            raise
        return server

    async def _grpc(self) -> str:
        async with self._starting_grpc:
            return self._server.grpc or await self._server.serve_grpc(ANY_PORT)

    def _fail(self, error: BaseException) -> None:
        self._failure = error

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        """Carries it out in the server's thread."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def _end_thread(self) -> None:
        self._run(self._loop.shutdown_default_executor())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
