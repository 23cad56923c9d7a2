"""Each feature of tasks as a story. At its ``yield``, the queues' owner and primary are killed."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from itertools import pairwise

from tests.integration.tasks.client import Message, Queue, attribute, bodies, entry

NewQueue = Callable[..., Queue]
Story = Iterator[None]


def received_ms(message: Message) -> int:
    return int(message["Attributes"]["ApproximateFirstReceiveTimestamp"])


def priorities(new: NewQueue) -> Story:
    queue = new(StrictPriority=True)
    queue.send("3")
    queue.send_batch(entry("1", priority=1), entry("4", priority=4))
    yield
    queue.send_batch(entry("2", priority=2), entry("5", priority=5))
    assert bodies(queue.receive()) == list("54321")


def fairness(new: NewQueue) -> Story:
    queue = new()
    for _ in range(4):
        queue.send_batch(*[entry("noisy", "noisy")] * 10)
    queue.wait_for(30)
    yield
    queue.send("quiet", "quiet")
    assert bodies(queue.receive(2)) == ["quiet", "noisy"]


def delays_and_cancelling(new: NewQueue) -> Story:
    queue = new()
    until_s = int(time.time()) + 4
    queue.send("soon", delay_until=until_s)
    tomorrow = queue.send("tomorrow", delay_seconds=86_400)
    yield
    assert received_ms(queue.wait_for(1)[0]) >= until_s * 1000
    assert queue.status(tomorrow)["state"] == "delayed"
    queue.cancel(tomorrow)
    assert queue.get("ApproximateNumberOfMessagesDelayed") == "0"


def deadlines(new: NewQueue) -> Story:
    dead = new()
    queue = new(RedrivePolicy=dead.takes_dead_letters())
    queue.send("late", expires_at=time.time() + 3)
    yield
    assert bodies(dead.wait_for(1)) == ["late"]
    assert queue.receive() == dead.receive() == []


def schedules(new: NewQueue) -> Story:
    queue = new(**{"Schedule.beat": {"cron": "* * * * * *", "timeZone": "Asia/Tokyo", "body": "beat"}})
    yield
    queue.send("after the failover")
    runs: list[Message] = []
    while "after the failover" not in bodies(runs)[:-1]:
        runs += queue.receive(10, 5)
    times_ms = [int(attribute(run, "shadowq.scheduled-timestamp")) for run in runs if run["Body"] == "beat"]
    assert all(later - earlier == 1000 for earlier, later in pairwise(times_ms))
    queue.set(PausedSchedules="beat")
    assert json.loads(queue.get("Schedule.beat"))["body"] == "beat"
    queue.set(**{"PausedSchedules": "", "Schedule.beat": ""})


def limits(new: NewQueue) -> Story:
    queue, slow = new(MaxInFlight=3, MaxInFlightPerGroup=2, FairQueue=False), new(MaxRate=3, MaxRatePerGroup=2)
    for one in (queue, slow):
        one.send_batch(*[entry(group, group) for group in "aaabb"])
    taken, paced = queue.receive(), slow.receive()
    assert bodies(taken) == bodies(paced) == list("aab")
    yield
    assert queue.receive() == []
    queue.delete(taken[2])
    assert bodies(queue.receive()) == ["b"]
    assert all(received_ms(one) >= received_ms(paced[0]) + 1000 for one in slow.wait_for(2))


def unique_messages(new: NewQueue) -> Story:
    queue = new()
    first = queue.send("first", unique_key="k")
    yield
    assert queue.send("second", unique_key="k") == first
    (only,) = queue.receive()
    queue.delete(only)
    assert queue.send("third", unique_key="k") != first


def dependencies(new: NewQueue) -> Story:
    queue = new(StatusRetentionSeconds=600)
    first = queue.send("a")
    assert not queue.send_batch(entry("c", after=f"b,{first}"), entry("b", name="b", after=first))
    assert "cycle" in queue.send_batch(entry("x", name="x", after="y"), entry("y", name="y", after="x"))[1]
    (running,) = queue.receive()
    yield
    assert queue.status("b")["waitsFor"] == [first]
    for body in "bc":
        queue.delete(running)
        (running,) = queue.receive()
        assert running["Body"] == body


def long_tasks(new: NewQueue) -> Story:
    queue, replies = new(fifo=True, BackoffSeconds=2, StatusRetentionSeconds=600), new()
    sent = queue.send("work", "g", reply_to=replies.url, estimate_seconds=30)
    (first,) = queue.receive()
    queue.keep(first, 0, "#half <ü> & #more")
    yield
    (second,) = queue.wait_for(1)
    assert attribute(second, "shadowq.progress") == "half <ü> & #more"
    status = queue.status(sent)
    assert (status["state"], status["receiveCount"]) == ("in-flight", 2)
    assert status["untilTimestamp"] - 600_000 >= received_ms(first) + 2_000
    assert "127.0.0.1" in status["consumer"]
    queue.delete(second, "#42")
    notice = json.loads(replies.wait_for(1)[0]["Body"])
    assert notice == queue.status(sent)
    assert (notice["state"], notice["result"]) == ("done", "42")
    assert replies.receive() == []


def copies(new: NewQueue) -> Story:
    everything, some = new(), new()
    topic = new(CopyTo={everything.name: {}, some.name: {"shadowq.name": ["paid-*"]}}, KeepOriginals=False)
    topic.send_batch(entry("1", name="paid-1"), entry("2"))
    yield
    topic.send("3", name="paid-3")
    assert (bodies(everything.wait_for(3)), bodies(some.wait_for(2))) == (list("123"), list("13"))
    assert topic.receive() == everything.receive() == some.receive() == []


def together(new: NewQueue) -> Story:
    queue = new(MaxInFlightPerGroup=32, StrictPriority=True)
    for _ in range(4):
        queue.send_batch(*[entry("noisy", "noisy", priority=4)] * 10)
    queue.wait_for(30)
    queue.send_batch(entry("low", "quiet", priority=1), entry("later", "quiet", priority=5, delay_seconds=3_600))
    yield
    queue.send_batch(entry("noisy high", "noisy", priority=5), entry("high", "quiet", priority=2))
    assert bodies(queue.receive()) == ["high", "low", "noisy high", "noisy"]


STORIES = (
    *(schedules, priorities, fairness, unique_messages, dependencies, together),
    *(delays_and_cancelling, deadlines, long_tasks, limits, copies),
)
