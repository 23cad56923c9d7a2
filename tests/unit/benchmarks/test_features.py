"""How bench-features counts round trips, and which rows it marks."""

import asyncio
from dataclasses import replace

import pytest

from benchmarks.features.call_chain import HTTP2_PREFACE, CallChain
from benchmarks.features.case import Case
from benchmarks.features.results import MEMORY_BYTES_MAX, Result, misses, report


def bulk_library(stage, size):
    raise AssertionError("it is only reported")


BULK = Case(bulk_library, 100, "tasks", is_bulk_call=True)
USUAL = Result(100, 1, 1, 0, 1, 0.5, 1, 1, bystander_ms=45, usual_ms=45)
LARGE = Result(1_000, 1, 5, 0.2, 12, 6, 1, MEMORY_BYTES_MAX, bystander_ms=145, usual_ms=45)


@pytest.mark.parametrize(
    ("change", "missed"),
    [
        ({}, []),
        ({"client_cpu_s": 12.1}, ["CPU"]),
        ({"client_cpu_s": 1, "server_cpu_s": 6.1}, ["CPU"]),
        ({"server_peak_bytes": MEMORY_BYTES_MAX + 1}, ["MEMORY"]),
        ({"bystander_ms": 146}, ["BYSTANDER"]),
        ({"calls": 6}, ["TRIPS"]),
        ({"waiting_s": 0.25}, ["TRIPS"]),
        ({"calls": 50, "size": 10_000}, []),
    ],
)
def test_a_row_is_marked_just_beyond_each_requirement(change, missed):
    assert misses(BULK, replace(LARGE, **change), USUAL) == missed


def test_a_failure_is_reported_beside_the_other_rows():
    before = {(BULK, 1): replace(USUAL, wall_s=4), (BULK, 10): "unknown command"}

    *_, usual, large, failure = report({(BULK, 1): USUAL, (BULK, 10): "lost a task"}, before).splitlines()

    assert usual.split()[-2:] == ["0.25", "1.00"]
    assert large.split() == ["bulk_library", "FAILED"]
    assert failure.endswith("lost a task")


def frame(kind, stream):
    return b"\0\0\1" + bytes([kind, 0]) + stream.to_bytes(4) + b"x"


async def test_calls_at_once_are_one_round_trip_and_pings_are_none():
    async def echo_when_all_have_come(reader, writer):
        await reader.readexactly(len(HTTP2_PREFACE))
        for sent in rounds:
            writer.write(await reader.readexactly(len(sent)))
        writer.close()

    rounds = [frame(0, 1) + frame(0, 3) + frame(0, 5), frame(6, 0), frame(0, 7)]
    chain, lengths = CallChain(), []
    async with (
        await asyncio.start_server(echo_when_all_have_come, "127.0.0.1", 0) as server,
        chain.proxy(server.sockets[0].getsockname()[1], is_grpc=True) as address,
    ):
        reader, writer = await asyncio.open_connection(*address.split(":"))
        writer.write(HTTP2_PREFACE)
        for sent in rounds:
            writer.write(sent)
            assert await reader.readexactly(len(sent)) == sent
            lengths.append(chain.length)
        assert await reader.read() == b""
        writer.close()

    assert lengths == [1, 1, 2]
