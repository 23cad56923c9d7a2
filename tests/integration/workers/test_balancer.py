"""gRPC's own weighted_round_robin, between two servers of which one reports nine times the requests per core."""

from __future__ import annotations

import asyncio
import runpy
import time

import pytest

from distribution_manager.access.principals import Principal
from distribution_manager.frontends.calls.callers import Gate
from distribution_manager.frontends.grpc.load_reports import LoadMeter
from distribution_manager.frontends.grpc.server import GrpcServer
from shadowq_dev.clusters import Clusters
from shadowq_dev.settings import ANY_PORT, Settings
from tests.waiting import wait_for


@pytest.mark.parametrize("out_of_band", [False, True])
async def test_calls_follow_the_load_reports(pytestconfig: pytest.Config, out_of_band: bool) -> None:
    example = runpy.run_path(str(pytestconfig.rootpath / "docs/examples/grpc/balanced.py"))
    policy = example["SERVICE_CONFIG"]["loadBalancingConfig"][0]["weighted_round_robin"]
    policy |= {"enableOobLoadReport": out_of_band, "oobReportingPeriod": "1s", "blackoutPeriod": "0s"}
    clusters, served = Clusters(Settings(), pytest.fail), []
    await clusters.start()
    await clusters.default.queues.create_queue("q", {}, {})

    def server(rate: int) -> GrpcServer:
        gate = Gate(clusters.default.queues, Principal("anyone"), observe=lambda *_: served.append(rate))
        return GrpcServer(gate, 10, load=LoadMeter(lambda: (int(rate * time.monotonic()), 0), lambda: 0))

    def is_weighted() -> bool:
        for _ in range(100):
            example["submit"](channel, "q", "x")
        return all(3 <= half.count(100) <= 8 for half in (served[-50:], served[-100:-50]))

    servers = [server(100), server(900)]
    try:
        addresses = [f"127.0.0.1:{await one.start(ANY_PORT)}" for one in servers]
        with example["connect"]("ipv4:" + ",".join(addresses)) as channel:
            await asyncio.to_thread(wait_for, is_weighted, 30)
    finally:
        for one in servers:
            await one.shutdown(0)
        await clusters.stop()
