"""The rules of tasks, schedules and copies, with boto3 on ``shadowq dev``, where time can pass at once."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError

from distribution_manager.core.queue_config.schedule_attributes import Schedule
from shadowq_dev.testing import ShadowQ
from tests.integration.tasks.client import Queue, attribute, bodies, entry

DAY_S = 86_400
SESSION = boto3.session.Session("tasks", "tasks", region_name="us-east-1")


@pytest.fixture
def dev() -> Iterator[ShadowQ]:
    with ShadowQ() as running:
        yield running


@pytest.fixture
def sqs(dev: ShadowQ) -> Iterator[Any]:
    with closing(SESSION.client("sqs", endpoint_url=dev.url)) as client:
        yield client


@pytest.mark.parametrize("page", ["tasks.md", "schedules-and-copies.md", "incidents.md"])
def test_the_examples_of_the_page_run(sqs: Any, page: str) -> None:
    text = (Path(__file__).parents[3] / "docs" / page).read_text()
    examples = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    assert examples
    exec("\n".join(examples), {"sqs": sqs})


def test_a_paused_schedule_can_be_deleted(sqs: Any) -> None:
    queue, daily = Queue(sqs), {"cron": "0 0 * * *", "body": "x"}
    queue.set(**{"Schedule.a": daily, "Schedule.b": daily, "PausedSchedules": "a,b"})
    queue.set(**{"Schedule.a": ""})
    assert queue.get("PausedSchedules") == "b"
    queue.set(**{"Schedule.b": ""})


def test_a_sender_can_give_the_first_progress(sqs: Any) -> None:
    queue = Queue(sqs)
    sent = queue.send("x", first_progress="0 of 5")
    assert queue.status(sent)["progress"] == "0 of 5"
    queue.keep(queue.receive()[0], 0, "#1 of 5")
    assert attribute(queue.receive()[0], "shadowq.progress") == "1 of 5"
    with pytest.raises(ClientError, match="at most 8192 bytes"):
        queue.send("x", first_progress="ü" * 4097)


def test_a_delay_of_zero_replaces_that_of_the_queue(sqs: Any) -> None:
    queue = Queue(sqs, DelaySeconds=900)
    queue.send_batch(entry("now", delay_seconds=0), entry("later", priority=5))
    assert bodies(queue.receive()) == ["now"]


def test_a_topic_takes_a_json_list_of_subscribers_but_no_delay(sqs: Any) -> None:
    subscriber = Queue(sqs)
    topic = Queue(sqs, CopyTo=[subscriber.name], KeepOriginals=False)
    topic.send("x")
    assert bodies(subscriber.wait_for(1)) == ["x"]
    with pytest.raises(ClientError, match="would delay nothing"):
        topic.set(DelaySeconds=5)


def test_no_event_or_dead_letter_is_sent_to_a_queue_that_keeps_no_originals(sqs):
    fan, dead = Queue(sqs, CopyTo=[Queue(sqs).name], KeepOriginals=False), Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.takes_dead_letters())
    with pytest.raises(ClientError, match="Name its subscribers"):
        queue.send("x", reply_to=fan.name)
    with pytest.raises(ClientError, match="Name its subscribers"):
        sqs.start_message_move_task(SourceArn=dead.get("QueueArn"), DestinationArn=fan.get("QueueArn"))


def test_a_low_priority_is_overtaken_for_240_seconds(dev: ShadowQ, sqs: Any) -> None:
    queue = Queue(sqs)
    queue.send("low", priority=1)
    for body, seconds in (("in time", 200), ("too late", 41)):
        dev.advance(seconds)
        queue.send(body, priority=5)
    assert bodies(queue.receive()) == ["in time", "low", "too late"]


def test_a_slow_tenant_is_noisy_until_its_backlog_is_gone(dev: ShadowQ, sqs: Any) -> None:
    queue = Queue(sqs, StatusRetentionSeconds=1)
    queue.send_batch(entry("1", "slow"), entry("2", "slow"), entry("3", "quick"))
    (first,) = queue.receive(1)
    dev.advance(100)
    queue.delete(first)
    rest = queue.receive()
    assert bodies(rest) == ["3", "2"]
    queue.delete(rest[1])
    queue.send_batch(entry("4", "slow"), entry("5", "other"))
    assert bodies(queue.receive()) == ["4", "5"]


def test_the_longest_delay_leaves_a_whole_retention_period_also_to_the_dead_letter(dev: ShadowQ, sqs: Any) -> None:
    dead = Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.takes_dead_letters())
    queue.send("x", delay_seconds=4 * DAY_S)
    dev.advance(4 * DAY_S - 60)
    assert queue.receive() == []
    dev.advance(3 * DAY_S)
    queue.keep(queue.receive()[0], 0)
    assert queue.receive() == []
    assert bodies(dead.wait_for(1)) == ["x"]


def test_a_deadline_lets_a_consumer_finish_but_nobody_begin(dev: ShadowQ, sqs: Any) -> None:
    queue = Queue(sqs, StatusRetentionSeconds=500)
    ids = [queue.send(body, expires_at=time.time() + 100) for body in "abc"]
    finished, given_back = queue.receive(2)
    dev.advance(101)
    queue.delete(finished)
    queue.keep(given_back, 0)
    assert queue.receive() == []
    assert [queue.status(one)["state"] for one in ids] == ["done", "expired", "expired"]
    dev.advance(501)
    assert queue.status(ids[0]) == {"state": "unknown"}


def test_an_exponential_backoff_has_jitter_and_a_limit(dev: ShadowQ, sqs: Any) -> None:
    queue = Queue(sqs, BackoffSeconds=1_000, BackoffMaxSeconds=3_000)
    ids = [queue.send(str(number), priority=3) for number in range(3)]
    for longest_ms in (1_000_000, 2_000_000, 3_000_000, 3_000_000):
        assert len(queue.receive()) == 3
        timeout_ms = queue.status(ids[0])["untilTimestamp"]
        dev.advance(601)
        waits_ms = {queue.status(one)["untilTimestamp"] - timeout_ms for one in ids}
        assert len(waits_ms) > 1
        assert all(longest_ms / 2 <= wait_ms <= longest_ms for wait_ms in waits_ms)
        dev.advance(longest_ms / 1000)


def test_a_unique_key_is_taken_for_the_queues_time_in_its_group(dev: ShadowQ, sqs: Any) -> None:
    queue = Queue(sqs, UniqueSeconds=100)
    first = queue.send("x", unique_key="k")
    queue.delete(queue.receive()[0])
    assert queue.send("x", unique_key="k") == first != queue.send("x", "other", unique_key="k")
    dev.advance(101)
    assert queue.send("x", unique_key="k") != first


@pytest.mark.parametrize("fifo", [False, True])
@pytest.mark.parametrize(("rule", "state"), [("run", "waiting"), ("drop", "dropped"), ("", "dead-lettered")])
def test_the_queue_says_what_follows_a_failed_dependency(sqs: Any, fifo: bool, rule: str, state: str) -> None:
    policy = Queue(sqs, fifo=fifo).takes_dead_letters()
    queue = Queue(sqs, fifo=fifo, StatusRetentionSeconds=600, OnFailedDependency=rule, RedrivePolicy=policy)
    queue.send_batch(
        entry("a", "g", name="a"), entry("b", "g", name="b", after="a"), entry("c", "g", name="c", after="b")
    )
    queue.cancel("a g")
    late = queue.send("d", "g", after="a")
    assert list(queue.send_batch(entry("e", "another", after="b"))) == ([] if rule == "run" else [0])
    assert {queue.status(one)["state"] for one in ("b g", "c g", late)} == {state}
    assert bodies(queue.receive()) == (list("be" if fifo else "bde") if rule == "run" else [])


@pytest.mark.parametrize("fifo", [False, True])
def test_a_send_is_refused_if_its_dependency_would_drop_it(sqs: Any, fifo: bool) -> None:
    queue = Queue(sqs, fifo=fifo, StatusRetentionSeconds=600)
    with pytest.raises(ClientError, match=r"InvalidParameterValue.*knows no task mistyped"):
        queue.send("x", "g", after="mistyped")
    failed = queue.send_batch(
        entry("a", "g", name="a"),
        entry("b", "g", name="b", after="a,mistyped"),
        entry("c", "g", after="b"),
        entry("d", "g", after="a"),
    )
    assert (list(failed), "knows no task" in failed[1], "is refused" in failed[2]) == ([1, 2], True, True)
    assert bodies(queue.receive(1)) == ["a"]
    queue.cancel(queue.send("e", "g", name="e") + " g")
    with pytest.raises(ClientError, match=r"ended as cancelled.*RedrivePolicy"):
        queue.send("x", "g", after="e")
    queue.set(OnFailedDependency="drop")
    assert queue.status(queue.send("x", "g", after="e"))["state"] == "dropped"


def test_a_batch_loses_only_its_cycles_and_what_depends_on_refused_entries(sqs: Any) -> None:
    queue = Queue(sqs, fifo=True, StatusRetentionSeconds=600)
    failed = queue.send_batch(
        entry("a", "g", name="a", after="b"),
        entry("b", "g", name="b"),
        entry("c", "g", after="a"),
        entry("d", "g", name="d", after="d"),
    )
    assert ["FIFO order" in failed[0], "is refused" in failed[2], "itself" in failed[3]] == [True] * len(failed)
    assert queue.get("ApproximateNumberOfMessages") == "1"


def test_limits_count_older_messages_and_change_at_once(dev: ShadowQ, sqs: Any) -> None:
    queue = Queue(sqs, FairQueue=False)
    queue.send_batch(*[entry(str(number), "g") for number in range(6)])
    taken = queue.receive(2)
    queue.set(MaxInFlightPerGroup=2)
    assert queue.receive() == []
    queue.set(MaxInFlightPerGroup=3)
    assert bodies(queue.receive()) == ["2"]
    queue.set(MaxInFlightPerGroup=1)
    dev.advance(601)
    assert bodies(queue.receive()) == ["0"]
    with pytest.raises(ClientError, match="MessageNotInflight"):
        queue.keep(taken[1], 60)


def test_a_redriven_task_runs_at_once_and_replies_again(dev: ShadowQ, sqs: Any) -> None:
    dead, replies = Queue(sqs, StatusRetentionSeconds=60), Queue(sqs, fifo=True)
    queue = Queue(sqs, RedrivePolicy=dead.takes_dead_letters())
    queue.send("x", reply_to=replies.name, name="job")
    queue.keep(queue.wait_for(1)[0], 0)
    assert (queue.receive(), json.loads(replies.wait_for(1)[0]["Body"])["state"]) == ([], "dead-lettered")
    dead.keep(dead.wait_for(1)[0], 0)
    sqs.start_message_move_task(SourceArn=dead.get("QueueArn"))
    queue.delete(queue.wait_for(1)[0], "#at last")
    assert json.loads(replies.wait_for(1)[0]["Body"]).items() >= {("name", "job"), ("result", "at last")}


def test_a_redrive_does_not_let_its_destination_drop_an_overdue_task(sqs: Any) -> None:
    dead, other = Queue(sqs), Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.takes_dead_letters())
    queue.send("overdue", expires_at=time.time() - 5)
    queue.send("failed")
    queue.keep(queue.wait_for(1)[0], 0)
    assert queue.receive() == []
    for one in dead.wait_for(2):
        dead.keep(one, 0)
    sqs.start_message_move_task(SourceArn=dead.get("QueueArn"), DestinationArn=other.get("QueueArn"))
    assert bodies(other.wait_for(1)) == ["failed"]
    (kept,) = dead.wait_for(1)
    assert (kept["Body"], kept["Attributes"]["DeadLetterQueueSourceArn"]) == ("overdue", queue.get("QueueArn"))


def test_a_deleted_subscriber_holds_up_no_other(sqs: Any) -> None:
    gone, stays = Queue(sqs), Queue(sqs)
    topic = Queue(sqs)
    sqs.tag_queue(QueueUrl=topic.url, Tags={"shadowq:copy-to": f"{gone.name} {stays.name}"})
    stays.set(CopyTo=topic.name)
    sqs.delete_queue(QueueUrl=gone.url)
    for body in "ab":
        assert topic.send(body) == stays.wait_for(1)[0]["MessageId"]
    assert bodies(topic.receive()) == ["a", "b"]


def test_a_schedule_makes_up_for_lost_time_but_not_for_a_pause(dev: ShadowQ, sqs: Any) -> None:
    minute = (time.gmtime().tm_min + 30) % 60
    queue = Queue(sqs, VisibilityTimeout=43_200, **{"Schedule.s": {"cron": f"{minute} * * * *", "body": "x"}})
    dev.advance(12 * 3_600)
    runs = queue.wait_for(12)
    for paused, hours in (("s", 3), ("", 1)):
        queue.set(PausedSchedules=paused)
        dev.advance(hours * 3_600)
    hours_of_runs = [
        int(attribute(run, "shadowq.scheduled-timestamp")) // 3_600_000 for run in runs + queue.wait_for(1)
    ]
    assert [hour - hours_of_runs[0] for hour in hours_of_runs] == [*range(12), 15]


@pytest.mark.parametrize(
    ("after", "runs"),
    [
        ("2027-03-28T00:00+01", ["2027-03-28T03:00+02", "2027-03-29T02:30+02"]),
        ("2027-10-31T00:00+02", ["2027-10-31T02:30+02", "2027-11-01T02:30+01"]),
        ("2027-10-31T02:10+01", ["2027-11-01T02:30+01"]),
    ],
)
def test_a_daily_schedule_runs_once_when_summer_time_begins_or_ends(after: str, runs: list[str]) -> None:
    after_ms, *runs_ms = (int(datetime.fromisoformat(text).timestamp()) * 1000 for text in (after, *runs))
    assert list(islice(Schedule("30 2 * * *", "x", "Europe/Berlin").times_after(after_ms), len(runs))) == runs_ms


def test_a_bad_option_is_named_with_its_value_and_nothing_is_stored(dev: ShadowQ, sqs: Any) -> None:
    standard, fifo = Queue(sqs), Queue(sqs, fifo=True)
    for queue, options, allowed in [
        (standard, {"priority": 6}, "1 (lowest) to 5"),
        (standard, {"priorty": 1}, "there are shadowq.priority"),
        (standard, {"delay_seconds": -1}, "from 0 to"),
        (standard, {"delay_seconds": 367 * DAY_S}, "to 31622400"),
        (standard, {"delay_seconds": 5, "delay_until": 2_000_000_000}, "only one"),
        (standard, {"delay_until": "2030-01-01T00:00"}, "with its zone"),
        (standard, {"expires_at": 60}, "Unix time in seconds"),
        (standard, {"expires_at": int(time.time()) + 5, "delay_seconds": 60}, "after the end"),
        (standard, {"name": "a b"}, "1 to 128"),
        (standard, {"delay_until": int(time.time()) + 400 * DAY_S}, "366 days"),
        (standard, {"after": "a"}, "StatusRetentionSeconds"),
        (standard, {"reply_to": "nowhere"}, "queue that exists"),
        (fifo, {"priority": 5}, "standard queue"),
        (fifo, {"delay_seconds": 5}, "standard queue"),
        (fifo, {"unique_key": "k"}, "MessageDeduplicationId"),
    ]:
        name, value = next(iter(options.items()))
        expected = f"InvalidParameterValue.*Value {value} .* shadowq.{name.replace('_', '-')} .*{re.escape(allowed)}"
        with pytest.raises(ClientError, match=expected):
            queue.send("x", "g", **options)
        assert dev.messages(queue.name) == []


def test_a_bad_queue_attribute_is_named_and_nothing_changes(sqs: Any) -> None:
    standard, fifo = Queue(sqs), Queue(sqs, fifo=True)
    daily = {"cron": "0 0 * * *", "body": "x"}
    for queue, attributes, allowed in [
        (standard, {"MaxRate": 0}, "from 1 to"),
        (standard, {"OnDeadline": "run"}, "dead-letter, drop"),
        (standard, {"OnDeadline": "dead-letter"}, "RedrivePolicy"),
        (standard, {"BackoffMaxSeconds": 5}, "needs BackoffSeconds"),
        (standard, {"PriorityAdvantageSeconds": 5, "StrictPriority": True}, "Remove one"),
        (standard, {"KeepOriginals": False}, "would be lost"),
        (standard, {"CopyTo": "nowhere"}, "no queue nowhere"),
        (standard, {"CopyTo": {"{": {}}}, "not a valid queue name"),
        (standard, {"CopyTo": {"": {}}}, "not a valid queue name"),
        (standard, {"CopyTo": {"two names": {}}}, "not a valid queue name"),
        (fifo, {"CopyTo": {standard.name: {"a": ["\uffff"]}}}, "XML"),
        (standard, {"BackoffSeconds": 4 * DAY_S}, "MessageRetentionPeriod"),
        (standard, {"Schedule.s": daily | {"timeZone": "__init__/x"}}, "Europe/Berlin"),
        (standard, {"Schedule.s": daily | {"timeZone": "a/" * 1_500 + "b"}}, "Europe/Berlin"),
        (standard, {"Schedule.s": daily | {"timeZone": "localtime"}}, "Europe/Berlin"),
        (standard, {"CopyTo": standard.name}, "itself"),
        (standard, {"CopyTo": fifo.name}, "Only a FIFO"),
        (standard, {"CopyTo": {"q": {"a": "b"}}}, "An example"),
        (standard, {"PausedSchedules": "s"}, "no schedule s"),
        (standard, {"Schedule.s": "0 0 * * *"}, "An example"),
        (standard, {"Schedule.s": daily | {"cron": "61 * * * *"}}, "Bad minute"),
        (standard, {"Schedule.s": daily | {"timeZone": "../etc"}}, "Europe/Berlin"),
        (standard, {"Schedule.s": {**daily, "attributes": {"shadowq.priority": "9"}}}, "to 5"),
        (fifo, {"StrictPriority": True}, "Only standard"),
    ]:
        name = next(iter(attributes))
        with pytest.raises(ClientError, match=f"InvalidAttributeValue.*Value .+ {name} .*{allowed}"):
            queue.set(**attributes)
        assert "Attributes" not in sqs.get_queue_attributes(QueueUrl=queue.url, AttributeNames=[name])


def test_rates_with_a_period(dev: ShadowQ, sqs: Any) -> None:
    queue = Queue(sqs, MaxRate="3/hour", MaxRatePerGroup="1/10minutes", VisibilityTimeout=43_200)
    for group in "aaabbb":
        queue.send(group, group)
    assert bodies(queue.receive()) == ["a", "b"]
    dev.advance(500)
    assert queue.receive() == []
    dev.advance(101)
    assert len(queue.receive()) == 1
    dev.advance(2_000)
    assert queue.receive() == []
    queue.set(MaxRate=5, MaxRatePerGroup="")
    assert len(queue.receive()) == 3


@pytest.mark.parametrize(
    "text", ["0/minute", "0.5", "1/0seconds", "1/2days", "20/", "/minute", "1/week", "٣", "1000001"]
)
def test_a_malformed_rate_is_refused(sqs: Any, text: str) -> None:
    queue = Queue(sqs, MaxRatePerGroup="20/minute")
    with pytest.raises(ClientError, match="such as 20/minute"):
        queue.set(MaxRatePerGroup=text)
    assert queue.get("MaxRatePerGroup") == "20/minute"
