"""A queue of the cluster as an end of a route, by the admin API."""

from typing import Final, TypeVar

from msgspec.structs import replace

from shadowq.admin import routes
from shadowq.admin.queues import BridgeQuery
from shadowq.admin.route import Request
from shadowq.client.admin import AdminClient, ClusterBusyError, ClusterError
from shadowq.protocol import transfers
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.limits import OPERATION_HOLD_MS
from shadowq.protocol.transfers import Deliver, Message, Outcome, Poll, Receipts
from shadowq_tools.bridge.sqs.ends import EndError, ThrottledError

SILENCE_S_MAX: Final = OPERATION_HOLD_MS / 1000 + 2
DEPTH_SILENCE_S_MAX: Final = 4.0
"""The depth is asked for all the time, so this is how a frozen manager is noticed first."""

T = TypeVar("T")


class ClusterQueue:
    def __init__(self, name: str, admin: AdminClient) -> None:
        self.name = name
        self._admin = admin.sticky()
        self._query: BridgeQuery = {"queue": name}

    def __str__(self) -> str:
        return f"queue {self.name}"

    def check(self) -> None:
        """Raises EndError unless the queue exists, and the bridge has its role."""
        self.send("", [])

    def allowed_regions(self) -> str:
        return self._call(routes.BRIDGE_QUEUE(self._query)).get("allowed_regions", "")

    def depth(self) -> int:
        return self._call(routes.BRIDGE_QUEUE(self._query), DEPTH_SILENCE_S_MAX)["held"]

    def receive(self, visibility_s: int, wait_s: int) -> list[Message]:
        return self._call(routes.BRIDGE_RECEIVE(self._query, Poll(visibility_s, wait_s)), wait_s + SILENCE_S_MAX)

    def next_batch(self, pending: list[Message]) -> list[Message]:
        return transfers.first_batch(pending, transfers.TRANSFER_MESSAGES_MAX, transfers.TRANSFER_BYTES_MAX)

    def send(self, source: str, batch: list[Message]) -> list[Outcome]:
        request = Deliver(source, [replace(message, receipt="") for message in batch])
        return self._call(routes.BRIDGE_SEND(self._query, request))

    def delete(self, receipts: list[str]) -> None:
        self._call(routes.BRIDGE_RECEIPTS(self._query, Receipts(receipts)))

    def change_visibility(self, receipts: list[str], visibility_s: int) -> list[str]:
        return self._call(routes.BRIDGE_RECEIPTS(self._query, Receipts(receipts, visibility_s)))

    def _call(self, request: Request[T], timeout_s: float = SILENCE_S_MAX) -> T:
        try:
            return self._admin.call(request, timeout_s=timeout_s)
        except ClusterBusyError as error:
            raise ThrottledError(str(error)) from error
        except (ClusterError, ProtocolError) as error:
            raise EndError(str(error)) from error
