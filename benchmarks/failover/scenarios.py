"""The faults and the clients of each row. It is always region a that fails."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from benchmarks.failover.network import OUTSIDE, WAYS, Way

FAILING = "a"
DARK = {way: 1.0 for way in WAYS if FAILING in way}


@dataclass(frozen=True)
class Scenario:
    """``loss``: the share of packets that each way loses during the fault. ``flaps``: only for 2 s of every 3.

    ``sites``: where the clients are. Those in a region call its own server. ``client``: of clients.py, if it is not
    the system's usual one.
    """

    text: str
    loss: Mapping[Way, float] = field(default_factory=dict)
    flaps: bool = False
    kills: bool = False
    queues: int = 1
    sites: tuple[str, ...] = ("b", "c")
    client: str = ""

    @property
    def is_simple(self) -> bool:
        """Only such a row is for other systems too, and has one cluster for all its runs.

        Many queues are made more quickly than moved back. Clients avoid an endpoint that has failed again and again.
        """
        return self.queues == 1 and OUTSIDE not in self.sites and not self.client


SCENARIOS = {
    "dark": Scenario("the region goes dark", DARK),
    "killed": Scenario("it is killed", kills=True),
    "dark-500": Scenario("dark, 500 busy queues", DARK, queues=500),
    "killed-500": Scenario("killed, 500 busy queues", kills=True, queues=500),
    "dark-1000": Scenario("dark, 1,000 busy queues", DARK, queues=1_000),
    "dark-large": Scenario("dark, bodies of 256 KiB", DARK, client="sqs_large"),
    "link": Scenario("the link a-b is cut", {("a", "b"): 1.0, ("b", "a"): 1.0}, sites=("a", "b", "c")),
    "deaf": Scenario("it sends, but hears nothing", {way: 1.0 for way in WAYS if way[1] == FAILING}),
    "flapping": Scenario("it flaps", DARK, flaps=True),
    "lossy": Scenario("it loses 30 % of its packets", dict.fromkeys(DARK, 0.3)),
    "endpoint": Scenario("the endpoint goes dark", DARK, sites=(OUTSIDE,)),
    "cut-off": Scenario("the endpoint is cut off", {way: 1.0 for way in DARK if OUTSIDE not in way}, sites=(OUTSIDE,)),
}
PEERS_DEFAULT = ("dark", "killed")
