"""Links that other managers opened to this one. They carry requests in, and replies out.

Model: each connection has an id, under which replies are sent. All messages go to ``on_request``.
"""

from __future__ import annotations

from collections.abc import Callable

from aiohttp import web

from distribution_manager.core.cluster.manager_messages import (
    Greeting,
    ManagerMessage,
    ManagerPing,
    decode_manager_frame,
    encode_manager_frame,
)
from distribution_manager.core.environment import ConnectionId
from distribution_manager.links.manager_links import check_greeting
from distribution_manager.links.settings import PING_AFTER_S, LinkSettings
from shadowq.net.frame_writer import FrameWriter
from shadowq.net.link_socket import LinkSocket, accept_link
from shadowq.protocol.versions import OLDEST


class ManagerListener:
    """``handle`` is the aiohttp handler of ``GET /link``."""

    def __init__(
        self,
        greeting: Greeting,
        settings: LinkSettings,
        *,
        on_request: Callable[[ConnectionId, list[ManagerMessage]], None],
        on_end: Callable[[ConnectionId], None] = lambda _: None,
        cluster_version: Callable[[], int] = lambda: OLDEST,
    ) -> None:
        self._greeting = greeting
        self._settings = settings
        self._on_request = on_request
        self._on_end = on_end
        self._cluster_version = cluster_version
        self._links: dict[ConnectionId, FrameWriter[ManagerMessage]] = {}
        self._last_id = 0

    def reply(self, connection: ConnectionId, messages: list[ManagerMessage]) -> bool:
        """Sends the messages as one frame. False if the connection has ended."""
        link = self._links.get(connection)
        if link is None or link.broken:
            return False
        link.send(messages)
        return True

    def close(self) -> None:
        for link in self._links.values():
            link.abort("this manager is stopping")

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if not self._settings.secret.accepts(request.headers.get("Authorization", "")):
            raise web.HTTPUnauthorized(text="the managers of this cluster have a secret, and the request lacks it\n")
        return await accept_link(request, self._serve, ping_after_s=PING_AFTER_S)

    async def _serve(self, socket: LinkSocket, greeting: bytes) -> None:
        """Raises ProtocolError."""
        messages = decode_manager_frame(greeting)
        check_greeting(self._greeting, messages[0] if messages else ManagerPing(0), self._cluster_version())
        link = FrameWriter(socket, encode_manager_frame, self._settings.waiting_bytes_max)
        self._last_id += 1
        connection = self._last_id
        self._links[connection] = link
        link.send([self._greeting])
        try:
            if messages[1:]:
                self._on_request(connection, messages[1:])
            socket.on_progress = lambda: self._on_request(connection, [])
            await socket.read(lambda frame: self._on_request(connection, decode_manager_frame(frame)))
        finally:
            del self._links[connection]
            self._on_end(connection)
