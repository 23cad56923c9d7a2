"""The clusters of this process, with an HTTP port for SQS clients."""

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Final

from distribution_manager.access.principals import Principal
from distribution_manager.frontends.calls.callers import Gate
from distribution_manager.frontends.http.application import CONNECTIONS_MAX_DEFAULT, ConnectionBounds
from distribution_manager.frontends.http.server import HttpServer
from shadowq.client.forks import disable_grpc_fork_handlers
from shadowq.net.closing import close_listener
from shadowq.protocol.addresses import Address
from shadowq.protocol.errors import ConfigError
from shadowq_dev.clusters import Clusters
from shadowq_dev.endpoint import Endpoint
from shadowq_dev.settings import Settings

LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""Where this machine reaches a server that listens on all its addresses."""
STOP_SECONDS_MAX: Final = 0.1
"""For answers that are being written. Long polls are cut off."""


class Server:
    """``on_fatal``: called if the cluster cannot go on. Needs a running event loop."""

    def __init__(self, settings: Settings, on_fatal: Callable[[BaseException], None]) -> None:
        self.clusters = Clusters(settings, on_fatal)
        self.endpoint = Endpoint(self.clusters, settings)
        self._settings = settings
        self._clients = HttpServer(self.endpoint, ConnectionBounds())
        self._listener: asyncio.Server | None = None
        self._stream_servers = contextlib.AsyncExitStack()
        self.grpc = self.websocket = ""
        """host:port, once they are served."""

    async def start(self) -> None:
        """Returns once clients are served. Raises ConfigError."""
        listen = self._settings.listen
        loop = asyncio.get_running_loop()
        with _listening("listen", listen):
            self._listener = await loop.create_server(self._clients, listen.host, listen.port, start_serving=False)
            self._clients.set_socket_options(self._listener.sockets)
            await self.clusters.start(self._listener.sockets[0].getsockname()[1])
            await self._listener.start_serving()
        if self._settings.grpc_listen is not None:
            await self.serve_grpc(self._settings.grpc_listen)
        if self._settings.websocket_listen is not None:
            await self.serve_websocket(self._settings.websocket_listen)

    async def serve_grpc(self, listen: Address) -> str:
        from distribution_manager.frontends.grpc.server import GrpcServer  # noqa: PLC0415 - slow, and few tests need it

        disable_grpc_fork_handlers()
        server = GrpcServer(self._gate(), CONNECTIONS_MAX_DEFAULT)
        with _listening("grpc-listen", listen):
            self.grpc = _local(listen.host, await server.start(listen))
        self._stream_servers.push_async_callback(server.shutdown, STOP_SECONDS_MAX)
        return self.grpc

    async def serve_websocket(self, listen: Address) -> str:
        from distribution_manager.frontends.websocket import WebSocketServer  # noqa: PLC0415 - the same

        server = WebSocketServer(self._gate(), CONNECTIONS_MAX_DEFAULT)
        with _listening("websocket-listen", listen):
            self.websocket = _local(listen.host, await server.start(listen, None))
        self._stream_servers.push_async_callback(server.shutdown, STOP_SECONDS_MAX)
        return self.websocket

    def _gate(self) -> Gate:
        anyone = Principal(self._settings.account_id)
        return Gate(self.clusters.default.queues, anyone, open=self.clusters.clock_rests)

    async def stop(self) -> None:
        await self._stream_servers.aclose()
        if self._listener is not None:
            await close_listener(self._listener)
            await self._clients.shutdown(STOP_SECONDS_MAX)
        await self.clusters.stop()

    @property
    def url(self) -> str:
        """Where clients on this machine reach it. It must have been started."""
        assert self._listener is not None
        return "http://" + _local(self._settings.listen.host, self._listener.sockets[0].getsockname()[1])

    @property
    def environment(self) -> dict[str, str]:
        """With these environment variables, AWS's SDKs use this server for SQS and SNS.

        boto3 reads AWS_DEFAULT_REGION. Most other SDKs read AWS_REGION, and fail without a region.
        """
        return {
            "AWS_ENDPOINT_URL_SQS": self.url,
            "AWS_ENDPOINT_URL_SNS": self.url,
            "AWS_ACCESS_KEY_ID": "dev",
            "AWS_SECRET_ACCESS_KEY": "dev",
            "AWS_DEFAULT_REGION": self._settings.arn_region,
            "AWS_REGION": self._settings.arn_region,
        } | ({"SHADOWQ_GRPC": self.grpc} if self.grpc else {})


def _local(host: str, port: int) -> str:
    return str(Address(LOOPBACK.get(host, host), port))


@contextlib.contextmanager
def _listening(setting: str, address: Address) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or error
        raise ConfigError(
            f"{setting}: cannot listen on {address}: {reason}; stop what uses the port, or give another --{setting}"
        ) from error
