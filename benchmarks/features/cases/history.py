"""Searching the history, undo and replay."""

from __future__ import annotations

from benchmarks.features.case import case
from benchmarks.features.queues import order
from benchmarks.features.stage import Stage


@case(500, "messages")
def trace_cli(stage: Stage, size: int) -> None:
    queue = stage.queues.consumed(stage.name, size)
    with stage.timed():
        output = stage.cli("trace", order(0), "--queue", queue)
    assert "deleted" in output.lower(), output


@case(500, "messages")
def trace_console(stage: Stage, size: int) -> None:
    console, queue = stage.console, stage.queues.consumed(stage.name, size)
    with stage.timed():
        lines = console.stream("GET", "trace", text=order(0), queue=queue, bodies=1)
    assert any(order(0) in line.get("body", "") for line in lines), lines


@case(500, "messages")
def log_cli(stage: Stage, size: int) -> None:
    queue = stage.queues.consumed(stage.name, size)
    with stage.timed():
        output = stage.cli("log", queue, "--bodies")
    assert output.count("order-") == size


@case(500, "messages")
def undo_cli(stage: Stage, size: int) -> None:
    queue = stage.queues.consumed(stage.name, size)
    with stage.timed():
        stage.cli("undo", queue, "--since", "1h")
    stage.queues.expect(queue, size)


@case(500, "messages")
def undo_fifo_console(stage: Stage, size: int) -> None:
    console, queue = stage.console, stage.queues.consumed(f"{stage.name}.fifo", size)
    with stage.timed():
        assert console.stream("POST", "undo", queue=queue, since_ms=1, dry_run=1)[-1]["messages"] == size
        console.stream("POST", "undo", queue=queue, since_ms=1)
    stage.queues.expect(queue, size)


@case(500, "messages")
def replay_cli(stage: Stage, size: int) -> None:
    queue, target = stage.queues.consumed(stage.name, size), stage.queues.create(f"{stage.name}-target")
    with stage.timed():
        stage.cli("replay", queue, "--into", target)
    stage.queues.expect(target, size)
