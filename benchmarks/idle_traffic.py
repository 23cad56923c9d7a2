"""The IP traffic between the three regions of an idle cluster, with etcd's: python -m benchmarks.idle_traffic.

It runs in the network of network.py, which needs root.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from benchmarks.delivery import ROWS, start
from benchmarks.harness.network import REGIONS, Network, Processes

SETTLE_S = 15
MEASURED_S = 30
MONTH_S = 30 * 86_400


def sent_bytes(network: Network, region: str) -> int:
    with network.at(region):
        devices = [line.split() for line in Path("/proc/thread-self/net/dev").read_text().splitlines()[2:]]
    return sum(int(fields[9]) for fields in devices if fields[0] != "lo:")


def main() -> None:
    with (
        tempfile.TemporaryDirectory(prefix="shadowq-idle-") as folder,
        Network() as network,
        Processes(network, Path(folder)) as processes,
    ):
        start(processes, [ROWS["shadowq"]])
        time.sleep(SETTLE_S)
        before = sum(sent_bytes(network, region) for region in REGIONS)
        time.sleep(MEASURED_S)
        rate = (sum(sent_bytes(network, region) for region in REGIONS) - before) / MEASURED_S
    print(f"{rate / 1e3:.1f} kB/s, or {rate * MONTH_S / 1e9:.0f} GB in 30 days")


if __name__ == "__main__":
    main()
