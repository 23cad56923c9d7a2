"""Searching, grouping, redriving and deleting the messages of a queue."""

from __future__ import annotations

import logging

import shadowq
from benchmarks.features.case import case
from benchmarks.features.cases.messages import LARGE_WORDS, with_gaps
from benchmarks.features.cases.tasks import CONCURRENCY, work
from benchmarks.features.queues import ARN, kind, order
from benchmarks.features.stage import Stage

ERRORS = ("card {} was declined", "Empfänger {} ist unbekannt", "timeout after {} ms")


def confirmation(stage: Stage, act: str) -> list[str]:
    """Return the option that confirms an act, unless the measured commit asks for none."""
    return ["--yes"] if "--yes" in stage.command("messages", act, "--help") else []


def failed_tasks(stage: Stage, size: int) -> str:
    """Return a dead-letter queue of tasks that have failed for several reasons."""
    app, queue = shadowq.Worker(concurrency=CONCURRENCY), stage.name
    dead = stage.queues.create(f"dead-{queue}")
    stage.queues.filled(queue, size, RedrivePolicy=shadowq.redrive_policy(dead, 5))

    @app.task(queue)
    async def fail(task: shadowq.Task) -> None:
        raise shadowq.Fail(ERRORS[len(task.body) % len(ERRORS)].format(len(task.body)))

    logging.disable()
    stage.callback(logging.disable, logging.NOTSET)
    work(app, size)
    stage.queues.wait_for(dead, size)
    return dead


@case(500, "messages")
def redrive_sdk(stage: Stage, size: int) -> None:
    sqs, dead = stage.sdk(), stage.queues.dead_letters(stage.name, size)
    with stage.timed():
        sqs.start_message_move_task(SourceArn=ARN + dead)
        stage.queues.wait_for(stage.name, size)


@case(500, "messages")
def redrive_cli(stage: Stage, size: int) -> None:
    dead = stage.queues.dead_letters(stage.name, size)
    confirmed = confirmation(stage, "redrive")
    with stage.timed():
        stage.cli("messages", "redrive", dead, "--all", *confirmed)
        stage.queues.wait_for(stage.name, size)


@case(500, "messages")
def redrive_console(stage: Stage, size: int) -> None:
    console, dead = stage.console, stage.queues.dead_letters(stage.name, size)
    with stage.timed():
        assert console.act(dead, "redrive") == size
        stage.queues.wait_for(stage.name, size)


@case(1_000, "messages")
def search_cli(stage: Stage, size: int) -> None:
    queue = stage.queues.filled(stage.name, size)
    with stage.timed():
        output = stage.cli("messages", "list", queue, "--body", order(size - 1), "--bodies")
    assert order(size - 1) in output


def _search(stage: Stage, queue: str, number: int) -> None:
    console, query = stage.console, {"queue": queue, "body": order(number), "loosely": 1, "bodies": 1, "limit": 10}
    with stage.timed():
        found = [one for step in console.steps("GET", "messages", **query) for one in step["messages"]]
    assert [order(number) in one["body"] for one in found] == [True]


@case(1_000, "messages")
def search_console(stage: Stage, size: int) -> None:
    queue, left = with_gaps(stage, size)
    _search(stage, queue, left[-1])


@case(30, "messages")
def search_large_bodies_console(stage: Stage, size: int) -> None:
    _search(stage, stage.queues.filled(stage.name, size, LARGE_WORDS), size - 1)


@case(500, "messages")
def export_cli(stage: Stage, size: int) -> None:
    queue = stage.queues.filled(stage.name, size)
    with stage.timed():
        output = stage.cli("messages", "export", queue)
    assert output.count("order-") == size


@case(200, "messages")
def causes_cli(stage: Stage, size: int) -> None:
    dead = failed_tasks(stage, size)
    with stage.timed():
        output = stage.cli("messages", "causes", dead)
    assert any(error.partition(" ")[0] in output for error in ERRORS), output


@case(200, "messages")
def causes_console(stage: Stage, size: int) -> None:
    console, dead = stage.console, failed_tasks(stage, size)
    with stage.timed():
        console.get("queues/contents", queue=dead)
        steps = list(console.steps("GET", "messages/causes", queue=dead, bodies=1))
    assert sum(group["count"] for step in steps for group in step["groups"]) == size


@case(500, "messages")
def delete_matching_cli(stage: Stage, size: int) -> None:
    queue, left = with_gaps(stage, size)
    confirmed = confirmation(stage, "delete")
    with stage.timed():
        stage.cli("messages", "delete", queue, "--attribute", f"kind={kind(0)}", *confirmed)
    stage.queues.expect(queue, sum(kind(number) != kind(0) for number in left))


@case(500, "messages")
def delete_matching_console(stage: Stage, size: int) -> None:
    queue, left = with_gaps(stage, size)
    with stage.timed():
        stage.console.act(queue, "delete", body=kind(0), loosely=1)
    stage.queues.expect(queue, sum(kind(number) != kind(0) for number in left))


@case(500, "messages")
def move_fifo_cli(stage: Stage, size: int) -> None:
    (queue, left), target = with_gaps(stage, size), stage.queues.create(f"{stage.name}-target.fifo")
    confirmed = confirmation(stage, "move")
    with stage.timed():
        stage.cli("messages", "move", queue, "--to", target, "--all", *confirmed)
        stage.queues.wait_for(target, len(left))


@case(1_000, "messages")
def purge_sdk(stage: Stage, size: int) -> None:
    sqs, queue = stage.sdk(), stage.queues.filled(stage.name, size)
    with stage.timed():
        sqs.purge_queue(QueueUrl=queue)
    stage.queues.expect(queue, 0)


@case(1_000, "messages")
def purge_cli(stage: Stage, size: int) -> None:
    queue = stage.queues.filled(stage.name, size)
    with stage.timed():
        stage.cli("queues", "purge", queue, "--yes")
    stage.queues.expect(queue, 0)


@case(1_000, "messages")
def purge_console(stage: Stage, size: int) -> None:
    console, queue = stage.console, stage.queues.filled(stage.name, size)
    with stage.timed():
        assert console.act(queue, "delete") == size
    stage.queues.expect(queue, 0)
