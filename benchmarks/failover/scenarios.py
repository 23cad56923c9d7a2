"""The faults and the clients of each row. It is always region a that fails."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from benchmarks.harness.network import DARK, FAILING, LINK_PORT, NODE_PORT, OUTSIDE, WAYS, Gray, Way

LARGE_BODY_BYTES = 256 * 1024
FAR = {way: Gray(ms) for (a, b), ms in {"ab": 15, "bc": 65, "ac": 70}.items() for way in ((a, b), (b, a))}
SMALL_PACKETS = dict.fromkeys(DARK, Gray(packet_bytes_max=1_200))
SLOW = dict.fromkeys(DARK, Gray(added_ms=400))


@dataclass(frozen=True)
class Scenario:
    """``loss``: the share of packets that each way loses during the fault. ``flaps``: only for 2 s of every 3.

    ``sites``: where the clients are. Those in a region call its own server.
    """

    text: str
    loss: Mapping[Way, float] = field(default_factory=dict)
    flaps: bool = False
    kills: bool = False
    queues: int = 1
    sites: tuple[str, ...] = ("b", "c")
    body_bytes: int = 0
    gray: Mapping[Way, Gray] = field(default_factory=dict)
    usual: Mapping[Way, Gray] = field(default_factory=dict)
    """How the ways are without the fault."""
    throttles: bool = False
    frozen_node: str = ""
    """Its region."""

    @property
    def is_for_peers(self) -> bool:
        return self.is_simple and not any(one.closed_port for one in self.gray.values())

    @property
    def is_simple(self) -> bool:
        """Only such a row has one cluster for all its runs.

        Many queues are made more quickly than moved back. Clients avoid an endpoint that has failed again and again.
        """
        return self.queues == 1 and OUTSIDE not in self.sites and self.body_bytes < LARGE_BODY_BYTES


SCENARIOS = {
    "dark": Scenario("the region goes dark", DARK),
    "killed": Scenario("it is killed", kills=True),
    "dark-500": Scenario("dark, 500 busy queues", DARK, queues=500),
    "killed-500": Scenario("killed, 500 busy queues", kills=True, queues=500),
    "dark-1000": Scenario("dark, 1,000 busy queues", DARK, queues=1_000),
    "dark-large": Scenario("dark, bodies of 256 KiB", DARK, body_bytes=LARGE_BODY_BYTES),
    "link": Scenario("the link a-b is cut", {("a", "b"): 1.0, ("b", "a"): 1.0}, sites=("a", "b", "c")),
    "deaf": Scenario("it sends, but hears nothing", {way: 1.0 for way in WAYS if way[1] == FAILING}),
    "flapping": Scenario("it flaps", DARK, flaps=True),
    "lossy": Scenario("it loses 30 % of its packets", dict.fromkeys(DARK, 0.3)),
    "dark-far": Scenario("dark, round trips of 70 to 220 ms", DARK, usual=FAR),
    "mtu": Scenario("it drops packets over 1,200 bytes", gray=SMALL_PACKETS, body_bytes=4_000),
    "slow": Scenario("it is 400 ms slower each way", gray=SLOW),
    "throttled": Scenario("it runs for 20 ms in every 200", throttles=True),
    "firewall": Scenario(
        "other managers cannot reach its manager",
        gray=dict.fromkeys(DARK, Gray(closed_port=LINK_PORT)),
        sites=("a", "b", "c"),
    ),
    "no-quorum": Scenario(
        "node c is down, and a cannot reach node b", gray={("a", "b"): Gray(closed_port=NODE_PORT)}, frozen_node="c"
    ),
    "endpoint-mtu": Scenario("the endpoint drops large packets", gray=SMALL_PACKETS, sites=(OUTSIDE,)),
    "endpoint-slow": Scenario("the endpoint is 400 ms slower", gray=SLOW, sites=(OUTSIDE,)),
    "endpoint": Scenario("the endpoint goes dark", DARK, sites=(OUTSIDE,)),
    "cut-off": Scenario("the endpoint is cut off", {way: 1.0 for way in DARK if OUTSIDE not in way}, sites=(OUTSIDE,)),
}
PEERS_DEFAULT = ("dark", "killed", "dark-far", "mtu", "slow", "throttled")
