"""The order and the pace of an interleaved link, in virtual time."""

from collections import deque
from itertools import combinations
from math import inf
from random import Random

import pytest

from distribution_manager.core.cluster.link_credit import LinkEstimate
from distribution_manager.links import interleaving
from distribution_manager.links.fragment_window import PAUSE_S_MAX
from shadowq.protocol import fragments
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.node_messages import (
    LOG_START,
    NO_TOKEN,
    Append,
    Confirm,
    Fence,
    Ping,
    Pulse,
    Token,
    decode_to_node,
    encode_frame,
)


def append(shard, size, number=0):
    return Append(shard, NO_TOKEN, LOG_START, [bytes(size)], number, False)


class Link:
    def __init__(self, bytes_per_s=2e6):
        self.sender = interleaving.Interleaver(
            encode_frame, self._write, lambda _: LinkEstimate(40) if self.is_wanted else None
        )
        self.is_wanted, self.bytes_per_s, self.trip_s = True, bytes_per_s, lambda: 0.04
        self.now_s = self.free_s = self.return_s = self.written_bytes = 0
        self.arrived, self.acks, self._reassembly = [], deque(), fragments.Reassembly()

    def _write(self, frame):
        self.written_bytes += len(frame)
        self.free_s = max(self.free_s, self.now_s) + len(frame) / self.bytes_per_s
        if frame.startswith(fragments.MARK):
            self.acks.append(self.free_s + self.trip_s() + self.return_s)
            frame = self._reassembly.add(frame)
        self.arrived += decode_to_node(frame) if frame else []

    def send(self, *messages):
        if not self.sender.takes(list(messages), frame := encode_frame(messages)):
            self._write(frame)

    def run(self, seconds):
        """Returns the share of the link that was used."""
        end_s, before = self.now_s + seconds, self.written_bytes
        while self.now_s < end_s:
            self.now_s = min(self.sender.advance(self.now_s), self.acks[0] if self.acks else inf, end_s)
            while self.acks and self.acks[0] <= self.now_s:
                self.acks.popleft()
                self.sender.window.acknowledged(1.0001 * (self.now_s - self.return_s) + 500, self.now_s)
        return (self.written_bytes - before) / seconds / self.bytes_per_s


@pytest.mark.parametrize("seed", range(20))
def test_all_messages_arrive_once_and_only_independent_ones_change_places(seed):
    random, link = Random(seed), Link()

    def message(number):
        shard = random.choice("abc")
        others = [Ping(number), Pulse(1, number), Confirm(number, []), Fence(shard, Token(number, 0))]
        return random.choice(others + [append(shard, size, number) for size in (1, 1, 1, 20_000, 300_000)])

    sent = list(map(message, range(120)))
    for first in range(0, len(sent), 3):
        link.is_wanted = random.random() < 0.9
        link.send(*sent[first : first + 3])
        link.run(random.uniform(0.001, 0.1))
    link.run(60)
    places = list(map(sent.index, link.arrived))
    assert places != sorted(places) == list(range(len(sent)))
    for quick, slow in ((sent[one], sent[other]) for one, other in combinations(places, 2) if one > other):
        assert type(quick) in (Append, Pulse, Confirm)
        assert type(slow) is not Fence or type(quick) is Pulse
        assert type(quick) is not type(slow) or quick.shard != slow.shard


@pytest.mark.parametrize("bytes_per_s", [1e6, 2e6])
@pytest.mark.parametrize("light_sends", [0, 300])
def test_a_lasting_backlog_fills_the_link_but_not_its_buffers(bytes_per_s, light_sends):
    link = Link(bytes_per_s)
    for _ in range(light_sends):
        link.send(append("a", 70_000))
        link.run(0.2)
    link.send(append("a", 32_000_000))
    link.run(2)
    for _ in range(12):
        assert link.run(1) > 0.95
        assert link.free_s - link.now_s < 0.04, "the target, and the transfer of two fragments"


@pytest.mark.parametrize(("least_s", "most_s", "share"), [(0.2, 0.2, 0.9), (0.25, 0.25, 0.8), (0.04, 0.12, 0.5)])
def test_a_delay_that_others_cause_does_not_starve_it(least_s, most_s, share):
    link, random = Link(1e6), Random(1)
    link.send(append("a", 32_000_000))
    link.run(3)
    link.trip_s = lambda: random.uniform(least_s, most_s)
    link.run(20)
    assert link.run(5) > share


def test_a_queue_from_before_the_first_fragment_is_not_taken_for_distance():
    link = Link()
    link.free_s = 0.2
    link.send(append("a", 32_000_000))
    link.run(1.5)
    assert link.free_s - link.now_s < 0.04


def test_a_queue_on_the_way_back_neither_slows_it_nor_lengthens_its_own():
    link = Link()
    link.send(append("a", 32_000_000))
    link.run(2)
    for step in range(40):
        link.return_s = step / 1000
        link.run(0.02)
    for _ in range(12):
        assert link.run(1) > 0.95
        assert link.free_s - link.now_s < 0.045


def test_light_traffic_does_not_inflate_the_window():
    link = Link(50e6)
    for _ in range(300):
        link.send(append("a", 70_000))
        link.run(0.05)
    assert link.sender.window.fragment_bytes < 35_000


def test_it_does_not_fall_silent_without_acknowledgements():
    link = Link()
    link.trip_s = lambda: inf
    link.send(append("a", 1_000_000))
    assert all(link.run(1.1 * PAUSE_S_MAX) for _ in range(20))


def test_small_messages_do_not_starve_a_large_one():
    link = Link()
    link.send(large := append("a", 1_000_000))
    for _ in range(300):
        link.send(append("b", 10_000))
        link.run(0.005)
    assert link.arrived.index(large) < 110


def test_a_backlog_beyond_its_bound_goes_to_the_transport(monkeypatch):
    monkeypatch.setattr(interleaving, "WAITING_BYTES_MAX", 1_500_000)
    link = Link()
    for arrived in (0, 2):
        link.send(append("a", 1_000_000))
        link.run(0.001)
        assert len(link.arrived) == arrived


@pytest.mark.parametrize("bad", [fragments.MARK, fragments.MARK + b"\7x", fragments.MORE + b"123456"])
def test_unknown_and_endless_fragments_are_errors(monkeypatch, bad):
    monkeypatch.setattr(fragments, "FRAME_BYTES_MAX", 10)
    reassembly = fragments.Reassembly()
    assert reassembly.add(fragments.MORE + b"12345") is None
    with pytest.raises(ProtocolError):
        reassembly.add(bad)
