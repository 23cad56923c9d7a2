"""The bridge's process: it runs its routes until a signal comes, or until one of them cannot go on."""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable, Iterable
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from threading import Event
from typing import TYPE_CHECKING, Final

from prometheus_client import start_http_server

from shadowq.protocol.addresses import Address
from shadowq.protocol.errors import ConfigError

if TYPE_CHECKING:
    from shadowq_tools.bridge.kafka import Kafka
    from shadowq_tools.bridge.kafka_route import Route

SIGNAL_DELAY_S_MAX: Final = 0.5
"""A signal that another thread has got is handled only when the main thread wakes."""

log = logging.getLogger(__name__)


def serve_metrics(address: Address) -> None:
    """Raises ConfigError."""
    try:
        start_http_server(address.port, address.host)
    except OSError as error:
        raise ConfigError(f"--metrics: {address} cannot be used ({error.strerror}): name another address") from error


def run_routes(routes: list[Route], kafka: Kafka, stop: Event) -> None:
    """Raises what has ended a route."""
    from shadowq_tools.bridge.kafka import HEALTH_INTERVAL_MS  # noqa: PLC0415 - needs the extra

    def watch() -> None:
        announce(routes)
        while not stop.wait(HEALTH_INTERVAL_MS / 1000):
            kafka.watch()

    run_threads([watch, *(work for route in routes for work in (route.run, route.measure))], stop)


def announce(routes: Iterable[object]) -> None:
    log.info("the bridge is running: %s", ", ".join(map(str, routes)))


def run_threads(works: list[Callable[[], None]], stop: Event) -> None:
    """Until one ends; raises its error. A second signal ends the process at once, which is safe."""

    def stop_soon(number: int, _: object) -> None:
        signal.signal(number, signal.SIG_DFL)
        stop.set()

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop_soon)
    with ThreadPoolExecutor(len(works)) as threads:
        try:
            running = [threads.submit(work) for work in works]
            while not wait(running, SIGNAL_DELAY_S_MAX, FIRST_COMPLETED).done:
                pass
        finally:
            stop.set()
    for work in running:
        work.result()
