"""The back-test: how wrong each forecast is, on real and made-up histories. tools/forecast/README.md has the tables.

    make bench-forecast [ARGS=seed]

A forecast sees one interval after the other. The first 30 % of a history are not judged. An overload begins when the
load stays above a threshold for three intervals; for real histories that is their 90th percentile. An alarm begins when
the load, or its forecast within the horizon, does so. An alarm is false if no overload follows within 30 intervals.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator
from random import Random
from statistics import fmean, quantiles

from benchmarks.harness.forecast_traces import Intervals, plain, traces
from distribution_manager.core.load.forecast import LastValue, Mean, Smoothing, default_forecast
from distribution_manager.core.load.learned_forecast import Learned, Network
from distribution_manager.forecast_model import OnnxNetwork

DAY = 1440
DAYS = 10
UNJUDGED_SHARE = 0.3
HORIZON = 10
CHOICES = ("choice without", "choice with")
FOLLOWS_WITHIN = 30
SUSTAINED = 3
RELEASE_SHARE = 0.8
"""An alarm, or an overload, ends when the value is below this share of the threshold."""

Load = Callable[[Random], Iterator[float]]


def diurnal(random: Random) -> Iterator[float]:
    for minute in range(DAYS * DAY):
        yield 500 - 400 * math.cos(2 * math.pi * minute / DAY) + random.gauss(0, 25)


def spikes_by_the_clock(random: Random) -> Iterator[float]:
    """Ten minutes of load every four hours, like scheduled jobs."""
    for minute in range(DAYS * DAY):
        yield (1000 if minute % 240 in range(60, 70) else 100) + random.gauss(0, 10)


def spikes_at_random(random: Random) -> Iterator[float]:
    left = 0
    for _ in range(DAYS * DAY):
        if left == 0 and random.random() < 1 / 240:
            left = 10
        left = max(0, left - 1)
        yield (1000 if left else 100) + random.gauss(0, 10)


def ramps(random: Random) -> Iterator[float]:
    """From 100 to 1,000 within two hours, an hour there, and quickly back. The times are random, without a season."""
    value, phase, left = 100.0, "calm", 300
    for _ in range(DAYS * DAY):
        left -= 1
        if phase == "calm" and left <= 0:
            phase, left = "rise", 120
        elif phase == "rise" and left <= 0:
            phase, left = "high", 60
        elif phase == "high" and left <= 0:
            phase, left = "fall", 15
        elif phase == "fall" and left <= 0:
            phase, left, value = "calm", random.randint(120, 600), 100.0
        value += {"rise": 900 / 120, "fall": -900 / 15}.get(phase, 0)
        yield value + random.gauss(0, 20)


def noise(random: Random) -> Iterator[float]:
    for _ in range(DAYS * DAY):
        yield 500 + random.gauss(0, 100)


LOADS: dict[str, tuple[Load, float]] = {
    "diurnal": (diurnal, 800),
    "spikes by the clock": (spikes_by_the_clock, 800),
    "spikes at random": (spikes_at_random, 800),
    "ramps": (ramps, 700),
    "noise alone": (noise, 900),
}


def begins(values: list[float], threshold: float) -> list[int]:
    """The minutes at which an overload begins: the value stays above the threshold."""
    found, over, run = [], False, 0
    for minute, value in enumerate(values):
        run = run + 1 if value >= threshold else 0
        if not over and run == SUSTAINED:
            over = True
            found.append(minute - SUSTAINED + 1)
        elif over and value < RELEASE_SHARE * threshold:
            over = False
    return found


def predictions(intervals: Intervals, period: int, network: Network) -> Iterator[tuple[str, list[list[float]], float]]:
    """For each forecast: its name, what it predicted after each interval, and its CPU time per interval."""
    alone, competing = Learned(network, period), Learned(network, period)
    forecasts = {
        "last value": LastValue(),
        "mean of 60": Mean(60),
        "trend": Smoothing(),
        "season": Smoothing(period),
        "learned": alone,
        "learned, arrivals only": Learned(network, period),
        CHOICES[0]: default_forecast(HORIZON, period),
        CHOICES[1]: default_forecast(HORIZON, period, competing),
    }
    for name, forecast in forecasts.items():
        predicted, began_s = [], time.process_time()
        for value, backlog in intervals:
            alone.backlog = competing.backlog = backlog
            forecast.observe(value)
            predicted.append([forecast.ahead(ahead) for ahead in range(1, HORIZON + 1)])
        yield name, predicted, (time.process_time() - began_s) / len(intervals)


def error(values: list[float], predicted: list[list[float]]) -> float:
    """The mean absolute error at the horizon."""
    judged = range(int(UNJUDGED_SHARE * len(values)), len(values) - HORIZON)
    return fmean(abs(predicted[now][-1] - values[now + HORIZON]) for now in judged)


def alarms(values: list[float], predicted: list[list[float]], threshold: float) -> str:
    foreseen = [max(value, *ahead) for value, ahead in zip(values, predicted, strict=True)]
    overloads, raised = (
        [now for now in begins(series, threshold) if now >= UNJUDGED_SHARE * len(values)]
        for series in (values, foreseen)
    )
    early = sum(any(0 < overload - alarm <= FOLLOWS_WITHIN for alarm in raised) for overload in overloads)
    false = sum(not any(0 <= overload - alarm <= FOLLOWS_WITHIN for overload in overloads) for alarm in raised)
    return f"{early} of {len(overloads)} foreseen, {false} false"


def print_table(rows: dict[str, dict[str, str]]) -> None:
    heads = ["history", *next(iter(rows.values()))]
    for cells in (heads, ["---"] * len(heads), *([name, *row.values()] for name, row in rows.items())):
        print(f"| {' | '.join(cells)} |")
    print()


def main(seed: int) -> None:
    histories = [
        (name, one, period, quantiles([value for value, _ in one], n=10)[-1]) for name, one, period in traces()
    ]
    for name, (load, threshold) in LOADS.items():
        histories.append((f"made up: {name}", plain(load(Random(f"{seed} {name}"))), DAY, threshold))
    network, errors, raised, costs = OnnxNetwork(), {}, {}, {}
    for history, intervals, period, threshold in histories:
        values, found = [value for value, _ in intervals], {}
        for name, predicted, seconds in predictions(intervals, period, network):
            found[name], costs[name] = error(values, predicted), f"{seconds * 1e6:.0f} µs"
            if name in CHOICES:
                raised.setdefault(history, {})[name] = alarms(values, predicted, threshold)
        errors[history] = {name: f"{one / found['last value']:.2f}" for name, one in found.items()}
    print_table(errors | {"CPU time per interval": costs})
    print_table(raised)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 1)
