"""The bridge's process: it runs its routes until a signal comes, or until one of them cannot go on."""

from __future__ import annotations

import logging
import signal
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from threading import Event

from prometheus_client import start_http_server

from shadowq.protocol.addresses import Address
from shadowq.protocol.errors import ConfigError
from shadowq_tools.bridge.kafka import HEALTH_INTERVAL_MS, Kafka
from shadowq_tools.bridge.route import Route

log = logging.getLogger(__name__)


def serve_metrics(address: Address) -> None:
    """Raises ConfigError."""
    try:
        start_http_server(address.port, address.host)
    except OSError as error:
        raise ConfigError(f"--metrics: {address} cannot be used ({error.strerror}): name another address") from error


def run_routes(routes: list[Route], kafka: Kafka, stop: Event) -> None:
    """Raises what has ended a route. A second signal ends the process at once, which is safe."""

    def stop_soon(number: int, _: object) -> None:
        signal.signal(number, signal.SIG_DFL)
        stop.set()

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop_soon)
    log.info("the bridge runs: %s", ", ".join(map(str, routes)))
    with ThreadPoolExecutor(2 * len(routes)) as threads:
        running = [threads.submit(work) for route in routes for work in (route.run, route.measure)]
        try:
            while not wait(running, HEALTH_INTERVAL_MS / 1000, FIRST_COMPLETED).done:
                kafka.watch()
        finally:
            stop.set()
    for work in running:
        work.result()
