"""Clusters that start side by side never choose the same port."""

import subprocess
import sys
from collections import deque

from shadowq_tools.local_cluster import ports
from shadowq_tools.local_cluster.plan import add_stream_ports, claim_ports, plan

CHOOSE = """
import contextlib, sys
from shadowq_tools.local_cluster import ports
ports.PORT_RANGE = [int(port) for port in sys.argv[1:]]
for choose in ports.free_ports, ports.free_run:
    with contextlib.suppress(OSError):
        print(choose(1))
"""


def test_another_process_chooses_no_port_of_a_cluster_that_is_about_to_start(monkeypatch, tmp_path):
    state = plan(None, ["r1", "r2", "r3"], 0)
    add_stream_ports(state)
    claim_ports(state)
    assert all(map(ports.is_free, state.taken_ports))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert subprocess.check_output([sys.executable, "-c", CHOOSE, *map(str, state.taken_ports)], text=True) == ""


def test_a_process_does_not_choose_a_port_twice():
    chosen = [ports.free_ports(1)[0] for _ in range(300)]
    assert len(set(chosen)) == len(chosen)


def test_the_oldest_reservation_ends(monkeypatch):
    monkeypatch.setattr(ports, "_reserved", deque())
    monkeypatch.setattr(ports, "RESERVED_PORTS_MAX", 2)
    assert [ports.reserve(port) for port in (1, 2, 1, 3, 1)] == [True, True, False, True, True]
