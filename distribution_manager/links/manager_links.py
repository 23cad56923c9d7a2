"""Links from this manager to every other one. Both sides send a Greeting. Then this side sends requests, and the other
side replies.
"""

from __future__ import annotations

from distribution_manager.core.cluster.manager_messages import (
    Greeting,
    ManagerMessage,
    decode_manager_frame,
    encode_manager_frame,
)
from distribution_manager.links.dialling import Dialler
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.versions import check_peer


class ManagerLinks(Dialler[ManagerMessage, ManagerMessage, Greeting, Greeting]):
    """The targets are managers. ``on_messages`` gets Reply and ManagerPong."""

    _encode = staticmethod(encode_manager_frame)
    _decode = staticmethod(decode_manager_frame)

    def _first_message(self) -> ManagerMessage:
        return self._own

    def _check_welcome(self, peer: str, message: ManagerMessage) -> Greeting:
        greeting = check_greeting(self._own, message, self._cluster_version())
        if greeting.manager != peer:
            raise ProtocolError(f"manager {greeting.manager} is at this address")
        return greeting


def check_greeting(own: Greeting, message: ManagerMessage, cluster_version: int) -> Greeting:
    """Both sides check each other's first message with this function. Raises ProtocolError."""
    if not isinstance(message, Greeting):
        raise ProtocolError(f"the first message is a {type(message).__name__}, not a Greeting")
    check_peer(f"manager {message.manager}", message.version, message.newest, cluster_version)
    if message.cluster != own.cluster:
        raise ProtocolError(f"manager {message.manager} belongs to cluster {message.cluster}, not {own.cluster}")
    return message
