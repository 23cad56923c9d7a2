"""``POST /admin/join``: a node announces itself. ``POST /admin/forget?node=NAME``: removes a node from the cluster."""

from __future__ import annotations

from typing import Final, Protocol

from distribution_manager.admin.refusal import RefusalError
from distribution_manager.admin.server import Call, Errors, handles
from distribution_manager.core.cluster.records import UnreadableValueError
from shadowq.admin import routes
from shadowq.admin.placement import NodeQuery
from shadowq.admin.route import Empty
from shadowq.protocol.errors import OutcomeUnknownError, ProtocolError, RejectedError, ShadowQError
from shadowq.protocol.joining import Announcement

_ERRORS: Final[Errors] = {
    UnreadableValueError: None,
    OutcomeUnknownError: (503, "etcd: {}: try again"),
    RejectedError: (503, "etcd: {}: try again"),
    ShadowQError: (409, "{}"),
}


class NodeRegistry(Protocol):
    """Refuses by raising a ShadowQError. The client gets its message."""

    async def join(self, announcement: Announcement) -> bool: ...

    async def forget(self, node: str) -> None: ...


class NodesApi:
    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry

    @handles(routes.JOIN, _ERRORS)
    async def _join(self, call: Call[Empty]) -> Empty:
        try:
            announcement = routes.JOIN.decode_body(call.body)
        except ProtocolError as error:
            raise RefusalError(400, f"invalid node registration: {error}") from error
        await self._registry.join(announcement)
        return {}

    @handles(routes.FORGET, _ERRORS)
    async def _forget(self, call: Call[NodeQuery]) -> Empty:
        await self._registry.forget(call.query["node"])
        return {}
