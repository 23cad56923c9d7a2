"""A wide-area network on one Linux machine, with real IP packets.

Model: each site is a network namespace whose only way out is a TUN device. One process carries the packets between
these devices: it delays them, limits their rate, and drops a share that is set per direction. So TCP's own timers
apply, and a lost region sends neither FIN nor RST. The namespaces have no names and no way to the machine's network.
They vanish with their last process.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import heapq
import itertools
import math
import multiprocessing
import os
import random
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple, Self

from benchmarks.harness.spawning import Absent, group, spawn
from shadowq_tools.local_cluster import child

REGIONS = ("a", "b", "c")
OUTSIDE = "outside"
"""A site near region a, for clients that use its endpoint and outlive it."""
OBSERVER = "observer"
"""The benchmark itself. Its packets are neither delayed nor dropped."""
SITES = (*REGIONS, OUTSIDE, OBSERVER)
ADDRESS = {site: f"10.77.0.{number}" for number, site in enumerate(SITES, 1)}
LINK_PORT, NODE_PORT = 9424, 7600
"""Of ShadowQ's managers and nodes."""
ROUND_TRIP_MS = {
    ("a", "b"): 40,
    ("b", "c"): 40,
    ("a", "c"): 80,
    (OUTSIDE, "a"): 2,
    (OUTSIDE, "b"): 40,
    (OUTSIDE, "c"): 80,
}
Way = tuple[str, str]
"""(source, target)"""
WAYS: tuple[Way, ...] = (*ROUND_TRIP_MS, *((target, source) for source, target in ROUND_TRIP_MS))
FAILING = "a"
"""Faults hit this region, which has etcd's leader."""
DARK = {way: 1.0 for way in WAYS if FAILING in way}
"""With this loss, it sends and hears nothing."""


class Gray(NamedTuple):
    """What a way does to its packets. ``closed_port``: those to this TCP port are dropped."""

    added_ms: int = 0
    packet_bytes_max: int = 0
    closed_port: int = 0

    def drops(self, packet: bytes) -> bool:
        if 0 < self.packet_bytes_max < len(packet):
            return True
        return bool(self.closed_port) and (self.closed_port,) == struct.unpack_from(
            "!2xH", packet, 4 * (packet[0] & 15)
        )


STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
PACKET_BYTES_MAX = 65_536
DEVICE_PACKETS_MAX = 10_000
"""A device drops what exceeds this while the carrier is busy."""
BUFFER_S_MAX = 0.04
"""A way with a limited rate drops a packet that would wait longer: a router's buffer of one bandwidth-delay product."""
_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_TUN_WITHOUT_HEADER = 0x1001
_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def die_with_parent() -> None:
    """For a forked process. It leaves signals to its parent, which cleans up."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    _checked(_libc.prctl(child.PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0))


def raise_priority(niceness: int) -> None:
    """For a forked process. With autogroups, Linux compares the niceness of sessions, and each server has its own."""
    os.setsid()
    with contextlib.suppress(OSError):
        os.nice(niceness)
        Path("/proc/self/autogroup").write_text(str(niceness))


class Network:
    """Within ``with``, the calling thread and the threads that it starts are at OBSERVER. Entering raises Absent.

    With ``tick_s``, the carrier wakes once per tick and not twice per packet, which takes far less CPU time. A packet
    is then up to a tick early or late, and on time on average.
    """

    def __init__(self, mtu: int = 1500, round_trip_ms: Mapping[Way, int] = ROUND_TRIP_MS, tick_s: float = 0.0) -> None:
        self._mtu = mtu
        self._round_trip_ms = round_trip_ms
        self._tick_s = tick_s

    def __enter__(self) -> Self:
        if sys.platform != "linux" or os.geteuid() != 0:
            raise Absent("this benchmark needs root on Linux, for network namespaces and TUN devices")
        if shutil.which("ip") is None:
            raise Absent("this benchmark needs the program ip: apt-get install iproute2")
        with contextlib.ExitStack() as stack:
            self._stack = stack
            home = self._open("/proc/thread-self/ns/net", os.O_RDONLY)
            self._namespaces: dict[str, int] = {}
            try:
                devices = {self._add(site, home): site for site in SITES}
            except OSError as error:
                raise Absent(f"no network namespace with a TUN device can be made here: {error}") from error
            self._loss = multiprocessing.RawArray("d", len(WAYS))
            self._gray = [multiprocessing.RawArray("i", len(Gray())) for _ in WAYS]
            self._is_gray = multiprocessing.RawValue("b", False)
            self._bytes_per_s = multiprocessing.RawArray("d", [math.inf] * len(WAYS))
            carrier = multiprocessing.get_context("fork").Process(target=self._carry, args=(devices,))
            carrier.start()
            self.carrier_pid = carrier.pid or 0
            self._stack.callback(carrier.join)
            self._stack.callback(carrier.kill)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def drop(self, loss: Mapping[Way, float]) -> None:
        """From now on these ways lose this share of their packets, and the others none."""
        self._loss[:] = [loss.get(way, 0.0) for way in WAYS]

    def impair(self, ways: Mapping[Way, Gray]) -> None:
        """From now on these ways are so, and the others as usual."""
        for way, shared in zip(WAYS, self._gray, strict=True):
            shared[:] = ways.get(way, Gray())
        self._is_gray.value = bool(ways)

    def limit(self, bytes_per_s: float, site: str = "") -> None:
        """From now on each way, or each of this site, carries at most so much, for all its connections together."""
        for place, way in enumerate(WAYS):
            if not site or site in way:
                self._bytes_per_s[place] = bytes_per_s

    @contextlib.contextmanager
    def at(self, site: str) -> Iterator[None]:
        """Processes that this thread starts meanwhile are at the site."""
        _checked(_libc.setns(self._namespaces[site], _CLONE_NEWNET))
        try:
            yield
        finally:
            _checked(_libc.setns(self._namespaces[OBSERVER], _CLONE_NEWNET))

    def _open(self, path: str, flags: int) -> int:
        descriptor = os.open(path, flags)
        self._stack.callback(os.close, descriptor)
        return descriptor

    def _add(self, site: str, home: int) -> int:
        """Moves this thread to a new site, and returns its device."""
        _checked(_libc.unshare(_CLONE_NEWNET))
        self._stack.callback(_libc.setns, home, _CLONE_NEWNET)
        self._namespaces[site] = self._open("/proc/thread-self/ns/net", os.O_RDONLY)
        device = self._open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"wan", _TUN_WITHOUT_HEADER))
        steps = (
            f"addr add {ADDRESS[site]}/29 dev wan\n"
            f"link set wan mtu {self._mtu} txqueuelen {DEVICE_PACKETS_MAX} up\nlink set lo up\n"
        )
        subprocess.run(["ip", "-batch", "-"], input=steps, text=True, check=True)
        return device

    def _carry(self, devices: dict[int, str]) -> None:
        die_with_parent()
        raise_priority(-20)  # a real network does not wait for the servers' cores
        routes: dict[tuple[int, bytes], tuple[int, float, int | None]] = {}
        for (entrance, source), (outlet, target) in itertools.permutations(devices.items(), 2):
            trip_ms = self._round_trip_ms.get((source, target), self._round_trip_ms.get((target, source), 0))
            delay_s = trip_ms / 2000 - self._tick_s  # Reading and writing are each half a tick late on average.
            way = WAYS.index((source, target)) if (source, target) in WAYS else None
            routes[entrance, socket.inet_aton(ADDRESS[target])] = outlet, delay_s, way
        under_way: list[tuple[float, int, int, bytes]] = []
        order = itertools.count()
        busy_until_s = [0.0] * len(WAYS)
        while True:
            wait_s = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
            for entrance, packet in self._arrivals(devices, wait_s):
                if packet[0] >> 4 == 4 and (route := routes.get((entrance, packet[16:20]))):
                    outlet, delay_s, way = route
                    sent_s = time.monotonic()
                    if way is not None and self._is_gray.value:
                        gray = Gray(*self._gray[way][:])
                        if gray.drops(packet):
                            continue
                        delay_s += gray.added_ms / 1000
                    if way is not None:
                        if random.random() < self._loss[way] or busy_until_s[way] > sent_s + BUFFER_S_MAX:
                            continue
                        sent_s = max(sent_s, busy_until_s[way]) + len(packet) / self._bytes_per_s[way]
                        busy_until_s[way] = sent_s
                    heapq.heappush(under_way, (sent_s + delay_s, next(order), outlet, packet))
            while under_way and under_way[0][0] <= time.monotonic():
                _, _, outlet, packet = heapq.heappop(under_way)
                os.write(outlet, packet)

    def _arrivals(self, devices: Collection[int], wait_s: float | None) -> Iterator[tuple[int, bytes]]:
        """Waits for packets, or for the next tick. Yields each packet with its device."""
        if not self._tick_s:
            for device in select.select(devices, (), (), wait_s)[0]:
                yield device, os.read(device, PACKET_BYTES_MAX)
            return
        time.sleep(self._tick_s - time.monotonic() % self._tick_s)
        for device in select.select(devices, (), (), 0)[0]:
            with contextlib.suppress(BlockingIOError):
                while True:
                    yield device, os.read(device, PACKET_BYTES_MAX)


class Processes:
    """Programs at the sites of a network, with their logs in ``folder``. None outlives ``with``."""

    def __init__(self, network: Network, folder: Path) -> None:
        self.network = network
        self.folder = folder
        self._running: dict[tuple[str, str], subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*SITES)

    def start(self, site: str, name: str, command: list[object], environment: dict[str, str] | None = None) -> None:
        tied = [sys.executable, child.__file__, os.getpid(), *command]
        with self.network.at(site):
            self._running[site, name] = spawn(list(map(str, tied)), self._log(site, name), environment)

    def kill(self, *sites: str, name: str = "") -> None:
        """``kill -9`` of all processes at these sites, or of those with this name."""
        chosen = [key for key in self._running if key[0] in sites and name in ("", key[1])]
        for key in chosen:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._running[key].pid, signal.SIGKILL)
        for key in chosen:
            self._running.pop(key).wait()

    def signal(self, number: int, site: str, names: Collection[str]) -> None:
        for name in names:
            if (site, name) in self._running:
                os.killpg(self.pid(site, name), number)

    def pids(self) -> list[int]:
        return group(list(self._running.values()))

    def pid(self, site: str, name: str) -> int:
        return self._running[site, name].pid

    def check(self) -> None:
        """Raises RuntimeError if a process has ended by itself."""
        for (site, name), process in self._running.items():
            if process.poll() is not None:
                last = self._log(site, name).read_text(errors="replace").splitlines()[-5:]
                raise RuntimeError("\n".join([f"{name} at {site} has ended with status {process.returncode}:", *last]))

    def _log(self, site: str, name: str) -> Path:
        return self.folder / f"{name}-{site}.log"
