"""The managers that a client may call.

Model: there is a channel to each. The first one in the list that is connected, and has not failed lately, gets the
calls. So a client leaves a manager at its first failure, and returns to the nearest when that is back.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc
from google.rpc import error_details_pb2, status_pb2

from shadowq.protocol.addresses import parse_address
from shadowq.protocol.errors import ConfigError, ShadowQError
from shadowq.text_files import read_key_bytes
from shadowq.v1 import SERVICE
from shadowq.v1 import tasks_pb2 as pb
from shadowq.worker.tokens import GrpcTokens, Key

AVOID_S = 30.0
CONNECT_S = 1.0
"""How long the first call waits for a manager, although a later one of the list may be connected."""
CONNECT_LOOK_S = 0.005
RETRY_S = 0.2
OPTIONS = {
    "grpc.keepalive_time_ms": 10_000,
    "grpc.keepalive_timeout_ms": 5_000,
    "grpc.http2.ping_timeout_ms": 5_000,
    "grpc.http2.max_pings_without_data": 0,
    "grpc.initial_reconnect_backoff_ms": 200,
    "grpc.max_reconnect_backoff_ms": 2_000,
    "grpc.use_local_subchannel_pool": 1,
    "grpc.enable_retries": 0,
}
_PASSING = frozenset({"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "INTERNAL", "UNKNOWN"})
"""Proxies report a broken connection with any of these."""


class ClientError(ShadowQError):
    """``code``: gRPC's, such as "NOT_FOUND". ``request_id``: for ``shadowq log``.

    ``retry_after_s``: None if it would be of no use to repeat the call. ``stored``: the ids of the first tasks of a
    submission, which are stored all the same.
    """

    def __init__(self, code: str, text: str) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text
        self.request_id = ""
        self.retry_after_s = RETRY_S if code in _PASSING else None
        self.stored: list[str] = []

    def __str__(self) -> str:
        return f"{self.code}: {self.text}"


def client_error(failure: Any) -> ClientError:
    """``failure``: an AioRpcError."""
    error = ClientError(failure.code().name, failure.details() or "")
    trailers = dict(list(failure.trailing_metadata() or ()))
    for detail in status_pb2.Status.FromString(trailers.get("grpc-status-details-bin", b"")).details:
        if detail.Unpack(request := error_details_pb2.RequestInfo()):
            error.request_id = request.request_id
        elif detail.Unpack(retry := error_details_pb2.RetryInfo()):
            error.retry_after_s = retry.retry_delay.ToMilliseconds() / 1000
        elif detail.Unpack(stored := pb.SubmitResponse()):
            error.stored = list(stored.ids)
    return error


class Manager:
    """``methods``: those of tasks.proto, by name."""

    def __init__(self, address: str, credentials: Any) -> None:
        self.address = address
        self.failed_s = -math.inf
        if credentials is None:
            self.channel = grpc.aio.insecure_channel(address, list(OPTIONS.items()))
        else:
            self.channel = grpc.aio.secure_channel(address, credentials, list(OPTIONS.items()))
        self.methods = {}
        for one in pb.DESCRIPTOR.services_by_name["Tasks"].methods:
            shape = "_".join("stream" if many else "unary" for many in (one.client_streaming, one.server_streaming))
            codec = getattr(pb, one.input_type.name).SerializeToString, getattr(pb, one.output_type.name).FromString
            self.methods[one.name] = getattr(self.channel, shape)(f"/{SERVICE}/{one.name}", *codec)

    @property
    def state(self) -> str:
        return str(self.channel.get_state(try_to_connect=True).name)

    @property
    def trusted(self) -> bool:
        return self.failed_s + AVOID_S < time.monotonic()

    def note_failure(self) -> None:
        self.failed_s = time.monotonic()


class Managers:
    """Raises ConfigError. The channels are opened by the first call, on its event loop."""

    def __init__(self, addresses: Sequence[str], key: Key | None, ca_file: str | Path | None) -> None:
        if not addresses:
            raise ConfigError("grpc: needs at least one host:port")
        self._targets = [_target(address.strip(), ca_file) for address in addresses]
        self._tokens = None if key is None else GrpcTokens(key)
        self._all: list[Manager] = []
        self._opened_s = 0.0

    def metadata(self) -> list[tuple[str, str]]:
        return [] if self._tokens is None else [("authorization", f"Bearer {self._tokens.current()}")]

    async def choose(self) -> Manager:
        """If none is good, the one whose failure is longest ago."""
        if not self._all:
            self._all, self._opened_s = [Manager(*target) for target in self._targets], time.monotonic()
        while time.monotonic() < self._opened_s + CONNECT_S and self._is_connecting():  # noqa: ASYNC110 - no event
            await asyncio.sleep(CONNECT_LOOK_S)
        return self.best() or min(self._all, key=lambda one: (one.state == "TRANSIENT_FAILURE", one.failed_s))

    def _is_connecting(self) -> bool:
        states = [manager.state for manager in self._all]
        return next((state != "READY" for state in states if state != "TRANSIENT_FAILURE"), False)

    def best(self) -> Manager | None:
        return next((manager for manager in self._all if manager.trusted and manager.state == "READY"), None)

    async def close(self) -> None:
        while self._all:
            await self._all.pop().channel.close()


def _target(address: str, ca_file: str | Path | None) -> tuple[str, Any]:
    """(host:port, the credentials of its channel)"""
    scheme, _, rest = address.rstrip("/").rpartition("://")
    if scheme not in ("", "https") and (scheme != "http" or ca_file):
        raise ConfigError(f"grpc: {address!r} must be host:port, or https://host:port for TLS")
    try:
        parse_address(rest)
        authorities = read_key_bytes(Path(ca_file)) if ca_file else None
    except ValueError as error:
        raise ConfigError(f"grpc: {error}") from None
    except OSError as error:
        raise ConfigError(f"ca-file: {ca_file} cannot be read: {error.strerror}") from None
    return rest, grpc.ssl_channel_credentials(authorities) if scheme == "https" or ca_file else None
