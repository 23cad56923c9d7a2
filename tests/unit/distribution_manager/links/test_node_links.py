"""Links to nodes: reconnecting, frames, and the bound on waiting bytes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from distribution_manager.links import dialling
from distribution_manager.links.node_links import NodeLinks, in_frames
from distribution_manager.links.settings import BACKOFF_MAX_S, QUICK_REDIALS
from shadowq.protocol.node_messages import (
    LOG_START,
    Append,
    LinkState,
    Ping,
    Pong,
    Sighting,
    Sightings,
    Token,
    Welcome,
    encode_frame,
)
from shadowq.protocol.versions import BOTH_WAYS, NEWEST, OLDEST_PEER
from tests.unit.distribution_manager.links.links_harness import HELLO, FakeNode, Journal
from tests.waiting import until

SIGHTINGS = Sightings([Sighting("m1", 5, LinkState.UP)])
BIG = Append("s", Token(1, 1), LOG_START, [b"x" * 1_000_000], 0, False)


async def test_hello_and_welcome(links: NodeLinks, node: FakeNode, journal: Journal) -> None:
    node.alongside = [SIGHTINGS]
    assert not links.send("n1", [Ping(0)])
    links.set_targets({"n1": node.address})
    await until(lambda: journal.count("messages"))
    assert journal.events == [("up", "n1", node.welcome), ("messages", "n1", [SIGHTINGS])]
    assert node.frames == [[HELLO]]
    assert links.is_up("n1")


async def test_messages_that_are_sent_together_share_a_frame(
    links: NodeLinks, node: FakeNode, journal: Journal
) -> None:
    links.set_targets({"n1": node.address})
    await until(lambda: links.is_up("n1"))
    assert links.send("n1", [Ping(number) for number in range(100)])
    await until(lambda: len(node.frames) > 1)
    assert node.frames[1:] == [[Ping(number) for number in range(100)]]


async def test_many_large_messages_are_split_into_frames(
    make_links: Callable[..., NodeLinks], node: FakeNode, journal: Journal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distribution_manager.links.dialling.PING_AFTER_S", 300)  # a ping waits behind 100 MB
    links = make_links(waiting_bytes_max=200 << 20)
    links.set_targets({"n1": node.address})
    await until(lambda: links.is_up("n1"))
    links.send("n1", [BIG] * 100)
    await until(lambda: sum(len(frame) for frame in node.frames[1:]) == 100)
    assert [len(frame) for frame in node.frames[1:]] == [50, 50]
    assert journal.kinds == ["up"]


async def test_a_broken_link_is_opened_again(links: NodeLinks, node: FakeNode, journal: Journal) -> None:
    links.set_targets({"n1": node.address})
    await until(lambda: journal.count("up") == 1)
    node.cut()
    await until(lambda: journal.count("up") == 2)
    assert journal.kinds == ["up", "down", "up"]


async def test_a_restarted_node_is_reached_soon(
    links: NodeLinks, node: FakeNode, journal: Journal, monkeypatch
) -> None:
    asked, pauses = [], dialling.pauses
    monkeypatch.setattr(dialling, "pauses", lambda backoff: (asked.append(one) or one for one in pauses(backoff)))
    links.set_targets({"n1": node.address})
    await until(lambda: journal.count("up") == 1)
    await node.stop()
    await until(lambda: journal.count("down") == 1)
    assert not links.send("n1", [Ping(0)])
    await asyncio.sleep(0.1)
    await node.start()
    await until(lambda: journal.count("up") == 2)
    assert 0 < max(asked) <= BACKOFF_MAX_S


async def test_a_stable_link_is_dialled_again_quickly_and_then_slowly(links, node, journal, monkeypatch):
    asked, pauses = [], dialling.pauses
    monkeypatch.setattr(dialling, "pauses", lambda backoff: (asked.append(one) or 0.001 for one in pauses(backoff)))
    monkeypatch.setattr(dialling, "STABLE_AFTER_S", 0)
    links.set_targets({"n1": node.address})
    await until(lambda: journal.count("up") == 1)
    await asyncio.sleep(0.005)  # The loop's clock counts milliseconds, and the link must last longer than 0.
    await node.stop()
    await until(lambda: len(asked) > 2 * QUICK_REDIALS)
    assert max(asked[:QUICK_REDIALS]) <= 0.1 < BACKOFF_MAX_S / 2 <= asked[-1]


async def test_targets_change(links: NodeLinks, node: FakeNode, journal: Journal) -> None:
    other = FakeNode("n2")
    await other.start()
    links.set_targets({"n1": node.address, "n2": other.address})
    await until(lambda: journal.count("up") == 2)
    links.set_targets({"n1": node.address})
    assert not links.is_up("n2")
    assert journal.count("down") == 0, "callbacks are never called from inside a method"
    await until(lambda: journal.count("down") == 1)
    assert journal.events[-1] == ("down", "n2")
    links.set_targets({"n1": f"localhost:{node.port}"})
    await until(lambda: journal.count("up") == 3)
    assert journal.events[-2:] == [("down", "n1"), ("up", "n1", node.welcome)]
    await other.stop()


async def test_close_ends_every_link(links: NodeLinks, node: FakeNode, journal: Journal) -> None:
    links.set_targets({"n1": node.address})
    await until(lambda: journal.count("up") == 1)
    await links.close()
    assert journal.kinds == ["up", "down"]


async def test_a_slow_node_is_disconnected_when_too_many_bytes_wait(
    make_links: Callable[..., NodeLinks], node: FakeNode, journal: Journal
) -> None:
    links = make_links(waiting_bytes_max=4 << 20)
    links.set_targets({"n1": node.address})
    await until(lambda: links.is_up("n1"))
    transport = node.requests[0].transport
    assert transport is not None
    transport.pause_reading()
    sent = 0
    while links.send("n1", [BIG]):
        sent += 1
        await asyncio.sleep(0)
        assert all(link.waiting_bytes < 6 << 20 for link in links._links.values())
    assert 4 < sent < 50
    await until(lambda: journal.count("up") == 2)
    assert journal.kinds == ["up", "down", "up"]
    transport.abort()


@pytest.mark.parametrize(
    ("welcome", "reason"),
    [
        (Welcome(1, "c", "n1", "r1", "inc", 0), BOTH_WAYS),
        (Welcome(1, "other", "n1", "r1", "inc", 0, newest=NEWEST), "cluster other"),
        (Welcome(1, "c", "n2", "r1", "inc", 0, newest=NEWEST), "node n2"),
        (Pong(1, 2, None), "not a frame"),  # type: ignore[arg-type]
    ],
)
async def test_a_wrong_peer_is_refused(  # noqa: PLR0917
    links: NodeLinks, node: FakeNode, journal: Journal, caplog: pytest.LogCaptureFixture, welcome: Welcome, reason: str
) -> None:
    node.welcome = welcome
    links.set_targets({"n1": node.address})
    await until(lambda: len(node.requests) > 2)
    assert journal.events == []
    warnings = [record.getMessage() for record in caplog.records if record.name.startswith("distribution_manager")]
    assert len(warnings) == 1, "logged once, not at every attempt"
    assert reason in warnings[0]


async def test_an_invalid_frame_breaks_the_link(links: NodeLinks, node: FakeNode, journal: Journal) -> None:
    links.set_targets({"n1": node.address})
    await until(lambda: journal.count("up") == 1)
    await node.sockets[0].send_bytes(b"\xc1")
    await until(lambda: journal.count("up") == 2)
    assert journal.kinds == ["up", "down", "up"]


async def test_an_error_in_a_callback_breaks_only_its_link(
    links: NodeLinks, node: FakeNode, journal: Journal, caplog: pytest.LogCaptureFixture
) -> None:
    links.set_targets({"n1": node.address})
    await until(lambda: journal.count("up") == 1)
    links.on_messages = lambda peer, messages: 1 / 0  # type: ignore[assignment, func-returns-value]
    await node.sockets[0].send_bytes(encode_frame([SIGHTINGS]))
    await until(lambda: journal.count("up") == 2)
    assert any(record.exc_info for record in caplog.records)


@pytest.mark.slow
async def test_a_killed_process_is_noticed_in_milliseconds(links: NodeLinks, journal: Journal, tmp_path: Path) -> None:
    options = ["--node", "n1", "--region", "r1", "--cluster", "c", "--data", str(tmp_path), "--listen", "127.0.0.1:0"]
    command = [sys.executable, "-m", "shadow_nodes", *options]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as child:  # noqa: ASYNC220
        assert child.stderr is not None
        line = ""
        while "listening on" not in line:
            line = await asyncio.to_thread(child.stderr.readline)
        links.set_targets({"n1": f"127.0.0.1:{line.split('port ')[1].split(',')[0]}"})
        await until(lambda: journal.count("messages"))
        os.kill(child.pid, signal.SIGKILL)
        await until(lambda: journal.count("down"))  # nothing is sent, so no timeout can have found it out


async def test_a_node_of_an_old_release_is_named_until_the_new_one_runs_there(
    links: NodeLinks, node: FakeNode, journal: Journal
) -> None:
    """For ``shadowq upgrade``."""
    links.cluster_version = lambda: NEWEST
    node.welcome = msgspec.structs.replace(node.welcome, newest=OLDEST_PEER)
    links.set_targets({"n1": node.address})
    await until(lambda: links.wrong_releases)
    assert links.wrong_releases["n1"].startswith("node n1 runs an old release: start the new release there")
    node.welcome = msgspec.structs.replace(node.welcome, newest=NEWEST)
    await until(lambda: journal.count("up"))
    assert not links.wrong_releases


def test_a_ping_does_not_wait_for_later_entries() -> None:
    append = Append("shard", Token(1, 1), LOG_START, [b"entry"], 0, False)
    assert in_frames([append, append, Ping(1), append]) == [[append, append, Ping(1)], [append]]
