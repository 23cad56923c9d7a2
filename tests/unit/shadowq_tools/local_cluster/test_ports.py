"""Clusters that start side by side never choose the same port."""

import os
import socket
import subprocess
import sys
from collections import deque
from contextlib import contextmanager

import pytest

from shadowq_tools.local_cluster import ports
from shadowq_tools.local_cluster.plan import add_region, add_stream_ports, claim_ports, plan

CHOOSE = """
import contextlib, sys
from shadowq_tools.local_cluster import ports
ports.PORT_RANGE = [int(port) for port in sys.argv[1:]]
for choose in ports.free_ports, ports.free_run:
    with contextlib.suppress(OSError):
        print(choose(1))
"""
HOLD = """
import fcntl, sys
for port in sys.argv[2:]:
    fcntl.lockf(int(sys.argv[1]), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, int(port))
print("held", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def own_range(monkeypatch, tmp_path):
    """Ports that no other test gets, under a lock file in which they are not reserved yet."""
    first = ports.free_run(20)
    with (tmp_path / "lock").open("w+b") as file:
        monkeypatch.setattr(ports, "_lock_file", file.fileno)
        monkeypatch.setattr(ports, "_reserved", deque())
        monkeypatch.setattr(ports, "PORT_RANGE", range(first, first + 20))
        yield ports.PORT_RANGE


def stopped_cluster(port):
    """The process that started it has ended: closing any descriptor of a file drops the locks."""
    state = plan(None, ["r1"], port)
    claim_ports(state)
    os.close(os.dup(ports._lock_file()))
    ports._reserved.clear()
    return state


@contextmanager
def reserved_elsewhere(*numbers):
    file, pipe = ports._lock_file(), subprocess.PIPE
    command = [sys.executable, "-c", HOLD, *map(str, (file, *numbers))]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, pass_fds=[file]) as holder:
        assert holder.stdout.readline() == b"held\n"
        yield


def test_another_process_chooses_no_port_of_a_cluster_that_is_about_to_start(monkeypatch, tmp_path):
    state = plan(None, ["r1", "r2", "r3"], 0)
    add_stream_ports(state)
    claim_ports(state)
    assert all(map(ports.is_free, state.taken_ports))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert subprocess.check_output([sys.executable, "-c", CHOOSE, *map(str, state.taken_ports)], text=True) == ""


@pytest.mark.slow
def test_a_process_does_not_choose_a_port_twice():
    chosen = [ports.free_ports(1)[0] for _ in range(300)]
    assert len(set(chosen)) == len(chosen)


def test_the_oldest_reservation_ends(monkeypatch, own_range):
    monkeypatch.setattr(ports, "RESERVED_PORTS_MAX", 2)
    renewed, oldest, new = own_range[:3]
    assert all(map(ports.claim, (renewed, oldest, renewed, new)))
    with reserved_elsewhere(oldest):
        assert list(ports._reserved) == [renewed, new]


def test_a_restarted_cluster_keeps_its_ports(own_range):
    state = stopped_cluster(own_range[0])
    before = state.taken_ports
    for _ in range(2):
        claim_ports(state)
        assert state.taken_ports == before == set(ports._reserved)


def test_a_restarted_cluster_leaves_reserved_ports_except_the_one_that_clients_know(own_range):
    state = stopped_cluster(own_range[0])
    before = state.taken_ports
    with reserved_elsewhere(*before):
        claim_ports(state)
    assert state.taken_ports & before == {own_range[0]}


def test_an_internal_port_gives_way_to_a_new_client_port(own_range):
    state = stopped_cluster(own_range[0])
    port = state.members["node-r1"].ports["link"]
    claim_ports(plan(state, None, port))
    assert state.managers[0].ports["client"] == port != state.members["node-r1"].ports["link"]


def test_an_added_region_takes_the_next_port_unless_it_is_reserved(own_range):
    for reserved in [own_range[1]], []:
        state = plan(None, ["r1"], own_range[0])
        with reserved_elsewhere(*reserved):
            add_region(state, "r2")
        assert (state.managers[1].ports["client"] == own_range[1]) == (not reserved)


@pytest.mark.parametrize("choose", [lambda: ports.free_ports(1)[0], lambda: ports.free_run(1)])
def test_the_ports_of_a_stopped_cluster_are_chosen_last(own_range, choose):
    taken = stopped_cluster(own_range[0]).taken_ports
    assert set([choose() for _ in own_range][-len(taken) :]) == taken


def test_a_port_in_use_is_left_for_its_user_to_reserve(own_range):
    with socket.create_server((ports.LOOPBACK, own_range[0])), pytest.raises(OSError, match="free ports"):
        ports.free_ports(len(own_range))
    with reserved_elsewhere(own_range[0]):
        assert not ports.claim(own_range[0])
