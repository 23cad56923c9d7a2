"""Which frames a link paces: docs/design/link-interleaving.md. Pacing takes CPU time, and never affects safety."""

from __future__ import annotations

from distribution_manager.core.cluster.failure_detector import ManagerLink
from distribution_manager.core.cluster.link_credit import BUSY_CPU, LinkEstimate
from distribution_manager.core.environment import Environment
from distribution_manager.core.overload.congestion_window import LARGE_BYTES, is_probe_time
from distribution_manager.core.overload.quiet_clients import REMEMBERED_MS, QuietClients
from shadowq.protocol import versions


def pacing_of(env: Environment, clients: QuietClients, peer: str, frame_bytes: float) -> LinkEstimate | None:
    """None: the frame is sent whole."""
    if not (clients.exist or env.lacks_bandwidth) or env.cpu >= BUSY_CPU or env.version < versions.FRAGMENTS:
        return None
    link = env.links.nodes.get(peer) or env.links.managers.get(peer)
    if link is None or link.region == env.region or not link.round_trip.samples:
        return None
    now_ms, trip_ms, credit = env.now.monotonic_ms, link.round_trip.least_ms, env.links.credits.get(peer)
    large_ms = link.large_ms if isinstance(link, ManagerLink) else clients.large_ms
    is_large = frame_bytes >= LARGE_BYTES and now_ms - large_ms < REMEMBERED_MS
    if credit is None:
        return LinkEstimate(trip_ms) if is_large else None
    is_behind = now_ms < credit.behind_until_ms  # so no path's window empties its link
    competes = is_behind and env.lacks_bandwidth
    if not (is_large or competes or (is_behind and now_ms < credit.thin_until_ms)):
        return None
    is_probing = competes and is_probe_time(env.unix_ms(), trip_ms)
    yields = competes and clients.exist and not env.trails(peer)
    return LinkEstimate(trip_ms, credit.carried_bytes, credit.bytes_per_ms, credit.return_wait.last, is_probing, yields)
