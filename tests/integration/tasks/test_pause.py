"""Pausing a queue, with boto3 on ``shadowq dev``, where time can pass at once."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from botocore.exceptions import ClientError

from distribution_manager.service.queue_service import QueueService
from tests.integration.tasks.client import Queue, bodies
from tests.integration.tasks.test_rules import dev, sqs  # noqa: F401
from tests.waiting import wait_for

# ruff: noqa: F811
KINDS = {
    "standard": {},
    "fifo": {"fifo": True},
    "tasks": {"StatusRetentionSeconds": 60},
    "shards": {"Shards": 3},
    "asynchronous": {"Acknowledge": "first"},
}


def pause_of(queue):
    found = queue.sqs.get_queue_attributes(QueueUrl=queue.url, AttributeNames=["All"])["Attributes"]
    return {name: value for name, value in found.items() if name.startswith("Pause")}


@pytest.mark.parametrize("kind", KINDS)
def test_a_paused_queue_does_all_but_deliver(sqs, kind):
    queue, fifo = Queue(sqs, **KINDS[kind]), kind == "fifo"
    for body in ("deleted", "extended"):
        queue.send(body, body * fifo)
    first, second = sorted(queue.wait_for(2), key=lambda one: one["Body"])
    queue.set(Paused=True)
    for number in range(6):
        queue.send(f"new {number}", "g" * fifo)
    queue.delete(first)
    queue.keep(second, 300)
    queue.keep(second, 0)
    assert [queue.receive() for _ in range(5)] == 5 * [[]]
    assert (queue.get("ApproximateNumberOfMessages"), queue.get("ApproximateNumberOfMessagesNotVisible")) == ("7", "0")
    queue.set(Paused=False)
    counts = {one["Body"]: one["Attributes"]["ApproximateReceiveCount"] for one in queue.wait_for(7)}
    assert counts == {"extended": "2"} | {f"new {number}": "1" for number in range(6)}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("end", ["resumed", "time"])
def test_a_waiting_receive_gets_a_message_when_the_pause_ends(dev, sqs, kind, end):
    until = {"PausedUntil": str(int(time.time()) + 8)} if end == "time" else {}
    queue = Queue(sqs, **KINDS[kind], Paused=True, **until)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(queue.receive, 1, 20)
        queue.send("x", "g" * (kind == "fifo"))
        assert (queue.receive(), waiting.done()) == ([], False)
        dev.advance(9) if until else queue.set(Paused=False)
        assert bodies(waiting.result()) == ["x"]
    assert pause_of(queue) == {}


def test_a_pause_makes_no_dead_letter_and_repeats_no_fifo_receive(sqs):
    dead = Queue(sqs, fifo=True)
    queue = Queue(sqs, fifo=True, RedrivePolicy=dead.takes_dead_letters(1))
    queue.send("x", "g")

    def receive():
        return sqs.receive_message(QueueUrl=queue.url, ReceiveRequestAttemptId="a").get("Messages", [])

    (message,) = receive()
    queue.set(Paused=True)
    assert receive() == []
    queue.keep(message, 0)
    assert (queue.receive(), queue.get("ApproximateNumberOfMessages")) == ([], "1")


def test_a_paused_dead_letter_queue_takes_dead_letters_and_is_redriven_into_a_paused_queue(sqs):
    dead = Queue(sqs, Paused=True)
    queue = Queue(sqs, RedrivePolicy=dead.takes_dead_letters(1))
    queue.send("x")
    queue.keep(queue.receive()[0], 0)
    assert queue.receive() == []
    wait_for(lambda: dead.get("ApproximateNumberOfMessages") == "1", 30, "the dead letter")
    queue.set(Paused=True)
    sqs.start_message_move_task(SourceArn=dead.get("QueueArn"))
    wait_for(lambda: queue.get("ApproximateNumberOfMessages") == "1", 30, "the redrive")
    assert queue.receive() == []


def test_a_pause_tells_who_why_and_until_when(sqs):
    queue, until = Queue(sqs), int(time.time()) + 600
    queue.set(Paused="True", PauseReason="<b>é</b>", PausedUntil=datetime.fromtimestamp(until, UTC).isoformat())
    pause = pause_of(queue)
    assert abs(int(pause.pop("PausedAt")) - time.time()) < 60
    assert pause == {
        "Paused": "true",
        "PauseReason": "<b>é</b>",
        "PausedUntil": str(until),
        "PausedBy": "a client without a key",
    }
    queue.set(PausedUntil="", VisibilityTimeout=5)
    assert pause_of(queue).keys() == {"Paused", "PauseReason", "PausedBy", "PausedAt"}
    queue.set(Paused=True, PausedBy="somebody else", PausedAt="x")
    assert pause_of(queue).keys() == {"Paused", "PausedBy", "PausedAt"}
    assert queue.get("PausedBy") == "a client without a key"


def test_a_pause_after_one_that_has_ended_has_no_end(dev, sqs):
    queue = Queue(sqs, Paused=True, PausedUntil=int(time.time()) + 60)
    queue.send("x")
    dev.advance(100)
    with pytest.raises(ClientError, match="The queue is not paused"):
        queue.set(PausedUntil=int(time.time()) + 600)
    queue.set(Paused=True)
    assert queue.receive() == []


def test_removing_the_end_of_a_pause_that_has_ended_does_not_renew_it(dev, sqs):
    queue = Queue(sqs, Paused=True, PausedUntil=int(time.time()) + 60)
    queue.send("x")
    dev.advance(100)
    queue.set(PausedUntil="")
    assert (bodies(queue.receive()), pause_of(queue)) == (["x"], {})


def test_a_pause_by_its_tag_alone_gets_the_end_that_the_other_tags_name(sqs):
    queue, until = Queue(sqs), str(int(time.time()) + 600)
    sqs.tag_queue(QueueUrl=queue.url, Tags={"shadowq:paused": "false", "shadowq:paused-until": until})
    sqs.tag_queue(QueueUrl=queue.url, Tags={"shadowq:pause-reason": "soon"})
    assert pause_of(queue) == {}
    sqs.tag_queue(QueueUrl=queue.url, Tags={"shadowq:paused": "true"})
    assert (queue.get("PausedUntil"), queue.get("PauseReason")) == (until, "soon")


@pytest.mark.parametrize("by_operator", [True, False])
def test_the_tag_of_the_reason_neither_pauses_nor_resumes(sqs, by_operator):
    queue = Queue(sqs)
    sqs.tag_queue(QueueUrl=queue.url, Tags={"shadowq:paused": str(not by_operator)})
    queue.set(Paused=by_operator)
    sqs.tag_queue(QueueUrl=queue.url, Tags={"shadowq:pause-reason": "new"})
    assert pause_of(queue).get("PauseReason") == ("new" if by_operator else None)
    sqs.tag_queue(QueueUrl=queue.url, Tags={"ShadowQ:Paused": str(by_operator)})
    assert bool(pause_of(queue)) == by_operator


def test_the_tags_of_a_pause_show_what_is_in_force(dev, sqs):
    def tags():
        return sqs.list_queue_tags(QueueUrl=queue.url)["Tags"]

    queue, declared = Queue(sqs), {"shadowq:paused": "false", "shadowq:pause-reason": "deploy"}
    sqs.tag_queue(QueueUrl=queue.url, Tags=declared)
    assert tags() == declared
    queue.set(Paused=True, PauseReason="incident", PausedUntil=int(time.time()) + 600)
    assert tags() == {"shadowq:paused": "true", "shadowq:pause-reason": "incident"}
    dev.advance(700)
    assert tags() == declared
    sqs.tag_queue(QueueUrl=queue.url, Tags={"shadowq:paused": "true"})
    queue.set(Paused=False)
    assert tags() == {"shadowq:pause-reason": "deploy"}


def test_declaring_a_queue_again_leaves_its_pause(dev, sqs):
    url = sqs.create_queue(QueueName="q", Attributes={"Paused": "true"})["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="x")
    dev.advance(5)
    for attributes in ({"Paused": "true"}, {"Paused": "false"}, {}):
        sqs.create_queue(QueueName="q", Attributes=attributes)
    assert "Messages" not in sqs.receive_message(QueueUrl=url)


def test_a_tag_pauses_a_queue(sqs):
    queue = Queue(sqs)
    queue.send("x")
    sqs.tag_queue(QueueUrl=queue.url, Tags={"shadowq:paused": "true", "shadowq:pause-reason": "deploy"})
    assert (queue.receive(), queue.get("PauseReason")) == ([], "deploy")
    sqs.untag_queue(QueueUrl=queue.url, TagKeys=["shadowq:paused"])
    assert (bodies(queue.receive()), pause_of(queue)) == (["x"], {})


@pytest.mark.parametrize(
    ("attributes", "error"),
    [
        ({"Paused": "yes"}, "one of true, false"),
        ({"PauseReason": "x"}, "not paused"),
        ({"Paused": True, "PauseReason": 257 * "x"}, "at most 256"),
        ({"Paused": True, "PauseReason": "\x1b[2J"}, "that XML allows"),
        ({"Paused": True, "PausedUntil": "600"}, "in the future"),
        ({"Paused": True, "PausedUntil": "0"}, "in the future"),
        ({"Paused": True, "PausedUntil": "0001-01-01T00:00:00+23:00"}, "in the future"),
        ({"Paused": True, "PausedUntil": "9999-01-01T00:00:00Z"}, "at most 366 days"),
        ({"Paused": True, "PausedUntil": "1800000000000"}, "Unix time in seconds"),
        ({"Paused": True, "PausedUntil": "2031-01-01T00:00:00"}, "with a zone"),
        ({"MaxRate": 0}, "set Paused to true"),
    ],
)
def test_bad_values_change_nothing(sqs, attributes, error):
    queue = Queue(sqs)
    for call in (queue.set, lambda **given: Queue(sqs, **given)):
        with pytest.raises(ClientError, match=error):
            call(**attributes)
    assert pause_of(queue) == {}


def test_a_queue_whose_preferred_region_is_gone_can_be_paused(dev, sqs, monkeypatch):
    monkeypatch.setattr(QueueService, "regions", lambda _: {"gone"})
    queue = Queue(sqs, PreferredPrimaryRegion="gone")
    monkeypatch.undo()
    queue.set(Paused=True, MaxRate=5)
    assert queue.get("Paused") == "true"
