"""Which replica of this region may answer a forwarded operation: docs/design/delegated-commits.md.

The choice affects speed, never safety.
"""

from __future__ import annotations

from distribution_manager.core.cluster.manager_messages import Reply
from distribution_manager.core.environment import Environment
from distribution_manager.core.limits import DELEGATED_ROUND_TRIP_MS_MIN, FORWARD_HOPS_MAX
from distribution_manager.core.routing.request import Request
from shadowq.protocol import versions
from shadowq.protocol.commands import ChangeVisibility, Delete, Receive, Report, Send

AVOIDED_MS = 2_000
"""A node that has not delivered in time gets no receives for so long."""
DELIVERY_MS_MIN, DELIVERY_MS_MAX, DELIVERY_BYTES_PER_MS = 50, 1_000, 128
CATCH_UP_BYTES_PER_MS, HEARD_MS = 2_048, 500
_DELEGATED = (Send, Receive, Delete, ChangeVisibility, Report)


def nearby_replica(env: Environment, request: Request, avoided_until_ms: dict[str, int]) -> str:
    """The node, for a request whose way is chosen; "" if only the owner is to answer."""
    link = env.links.managers.get(request.forwarded_to)
    if link is None or not link.round_trip.samples or link.round_trip.floor_ms < DELEGATED_ROUND_TRIP_MS_MIN:
        return ""
    if request.repeated or request.hops < FORWARD_HOPS_MAX or not isinstance(request.command, _DELEGATED):
        return ""
    known = env.directory.shards.get(request.shard)
    if known is None or env.version < versions.DELEGATED_COMMITS:
        return ""
    for replica in known[0].replicas:
        linked = env.links.nodes.get(replica.node)
        if linked is not None and linked.region == env.region and not env.links.node_probes[replica.node].slowness_ms:
            is_avoided = type(request.command) is Receive and env.now.monotonic_ms < avoided_until_ms.get(
                replica.node, 0
            )
            return "" if is_avoided else replica.node
    return ""


def delivery_timeout_ms(reply: Reply) -> int:
    """How long after the owner's reply the nearby replica may deliver, before the receive is repeated.

    It is mostly late because its link is congested, and a repetition sends the bodies over that link again.
    """
    timeout_ms = min(reply.result_bytes // DELIVERY_BYTES_PER_MS, DELIVERY_MS_MAX)
    if reply.usable_ms is not None:
        timeout_ms = min(timeout_ms, reply.usable_ms // 4)
    return max(DELIVERY_MS_MIN, timeout_ms)


def catch_up_ms(env: Environment, request: Request, reply: Reply) -> int:
    """For a huge result, the timeout is extended up to this while the replica has been heard within HEARD_MS."""
    limit_ms = min(reply.result_bytes // CATCH_UP_BYTES_PER_MS, (request.expires_ms - env.now.monotonic_ms) // 2)
    return limit_ms if reply.usable_ms is None else min(limit_ms, reply.usable_ms // 4)
