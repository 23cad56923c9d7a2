"""The topic service: changes that arrive together, and managers whose record of a topic is old."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

import pytest

from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.core.etcd.records import Grant, encode_plainly, encode_record, meta_key
from distribution_manager.core.events import CopiesUndeliverable
from distribution_manager.core.limits import UNDELIVERABLE_LOG_PERIOD_MS
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.queue_config.keeper_queues import keeper_name
from distribution_manager.core.queue_config.queue_attributes import decode_queue
from distribution_manager.core.queue_config.topic_attributes import Consent, Subscription, subscriptions_of
from distribution_manager.driver import Answer
from distribution_manager.service import queue_service as service
from distribution_manager.service import topic_service
from distribution_manager.service.causes import cause_of
from distribution_manager.service.errors import (
    CopiesWaitError,
    InvalidAttributeError,
    InvalidQueueNameError,
    NoQuorumError,
    QueueUnavailableError,
    SubscriptionDiffersError,
    TooManySubscriptionsError,
)
from distribution_manager.service.filter_policies import STEPS_MAX, Budget
from distribution_manager.service.keepers import create_keeper
from distribution_manager.service.publishing import is_shut_out
from distribution_manager.service.record_limits import RECORD_BYTES_MAX
from distribution_manager.service.retry_headers import NO_INVOCATION
from distribution_manager.service.topic_service import TopicService
from shadowq.now import Now
from shadowq.protocol.browsing import Found
from shadowq.protocol.commands import Content, Purge, Send, Upgrade
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.message_rules import pack_attributes
from shadowq.protocol.tasks import Phase
from shadowq.protocol.topics import SUBSCRIPTIONS_MAX
from shadowq.protocol.versions import NEWEST
from tests.counting import lines_run
from tests.unit.distribution_manager.memory_manager import start_memory_manager

ASKER = (Principal("me"), {})


class Site:
    async def start(self) -> None:
        self.manager = await start_memory_manager()
        self.manager.core.env.version = NEWEST
        self.topics = TopicService(self.manager.queues)
        self.first = await self.topics.create("topic:t", {}, {}, ASKER, NO_INVOCATION)
        self.manager._apply(self.first.home, Upgrade(NEWEST))

    async def subscribe(self, name: str, **given: object):
        await self.manager.queues.create_queue(name, {}, {})
        return await self.topics.subscribe(self.first, name, f"arn:{name}", given, ASKER)

    async def subscribe_at_once(self, calls: list[tuple[str, dict]]) -> list:
        subscribing = (self.topics.subscribe(self.first, name, "arn", given, ASKER) for name, given in calls)
        return await asyncio.gather(*subscribing, return_exceptions=True)

    async def publish(self, body: str) -> None:
        """By the record as it was before any subscription."""
        await self.topics.publish(self.first, [(Content(body), "")], ASKER, NO_INVOCATION)

    def held(self, name: str) -> list[str]:
        return [one.content.body for one in self.manager.machine(self.manager.find(name).home).browse()]


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    site = Site()
    await site.start()
    yield site
    await site.manager.coordination.close()


async def test_a_manager_with_an_old_record_obeys_acknowledged_changes_without_etcd(site: Site) -> None:
    subscription = await site.subscribe("a", raw=True)
    await site.publish("for a")
    await site.topics.unsubscribe(site.first, subscription.id, INTERNAL)
    await site.subscribe("b", raw=True)
    site.manager.coordination.transact = None
    await site.publish("for b")
    assert (site.held("a"), site.held("b")) == (["for a"], ["for b"])


async def test_a_repeated_subscribe_puts_in_force_what_an_interrupted_one_has_written(site: Site) -> None:
    await site.manager.queues.create_queue("a", {}, {})
    execute = site.manager.queues.execute

    async def hang_up(*_: object) -> None:
        raise asyncio.CancelledError

    site.manager.queues.execute = hang_up
    with pytest.raises(asyncio.CancelledError):
        await site.subscribe("a", raw=True)
    site.manager.queues.execute = execute
    assert [await site.subscribe("a", raw=True)] == subscriptions_of(site.manager.find("topic:t").attributes)
    await site.publish("seen")
    assert site.held("a") == ["seen"]


async def test_changes_that_wait_together_are_written_together_and_fail_alone(site: Site) -> None:
    made = await site.subscribe_at_once([(f"q{number}", {}) for number in range(SUBSCRIPTIONS_MAX - 1)])
    calls = [("last", {}), ("surplus", {}), ("q0", {}), ("q0", {"raw": True})]
    last, too_many, same, other = await site.subscribe_at_once(calls)
    topic = site.manager.find("topic:t")
    assert sorted([*made, last], key=lambda one: one.queue) == subscriptions_of(topic.attributes)
    assert (type(too_many), same, type(other)) == (TooManySubscriptionsError, made[0], SubscriptionDiffersError)
    assert topic.version <= 5 + SUBSCRIPTIONS_MAX // topic_service.EDITS_PER_WRITE_MAX


async def test_a_batch_reaches_a_thousand_subscriptions_with_ordinary_filters(site: Site) -> None:
    """Together they are beyond the steps of a call, and beyond the size of a record that is not compressed."""
    rules = {key: [{"prefix": "com.example.orders."}, {"suffix": "e"}] for key in "abcde"}
    calls = [(f"team-{n}-orders", {"filter_policy": json.dumps(rules | {"e": [n, 0]})}) for n in range(1_000)]
    await site.subscribe_at_once(calls)
    topic, publisher = site.manager.find("topic:t"), site.manager.queues.publisher
    stored = site.manager.machine(topic.home).queue.value
    assert decode_queue(meta_key(topic.queue_id), stored) == topic
    assert (len(stored) < 100_000, len(encode_plainly(topic)) > RECORD_BYTES_MAX) == (True, True)
    attributes = pack_attributes([*((key, "String", "value") for key in "abcd"), ("e", "Number", "0")])
    audience, budget = await publisher._learn(topic, topic), Budget()
    addressed, refused = await publisher._address(audience, [(Content("m", attributes), "")] * 10, budget)
    assert ([len(one.recipients) for one in addressed], refused) == ([1_000] * 10, [])
    assert budget.steps > STEPS_MAX


async def test_a_topic_with_few_subscriptions_is_not_compressed(site: Site) -> None:
    await site.subscribe_at_once([(f"q{number}", {}) for number in range(100)])
    topic = site.manager.find("topic:t")
    assert (len(subscriptions_of(topic.attributes)), encode_record(topic)) == (100, encode_plainly(topic))
    assert b"compressed" not in encode_record(topic)


async def test_subscriptions_of_deleted_queues_leave_room(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_service, "SUBSCRIPTIONS_MAX", 1)
    monkeypatch.setattr(topic_service, "SUBSCRIPTIONS_WITH_DELETED_MAX", 2)
    await site.subscribe("a")
    with pytest.raises(TooManySubscriptionsError, match="at most 1 "):
        await site.subscribe("b")
    await site.manager.queues.delete_queue(site.manager.find("a"), ASKER[0])
    await site.subscribe("b")
    await site.manager.queues.delete_queue(site.manager.find("b"), ASKER[0])
    with pytest.raises(TooManySubscriptionsError, match="Unsubscribe the topic's 2 deleted queues, such as a"):
        await site.subscribe("c")


async def test_only_the_subscriptions_that_do_not_fit_are_refused(site: Site) -> None:
    large = {"filter_policy": json.dumps({"k": ["x" * 200_000]})}
    calls = [("a", {}), ("b", large), ("c", large), ("d", large), ("e", {})]
    kinds = [type(one) for one in await site.subscribe_at_once(calls)]
    assert kinds == [Subscription] * 3 + [InvalidAttributeError, Subscription]


async def test_a_page_of_topics_costs_the_same_however_many_follow(site: Site) -> None:
    lines = []
    for names in "ab", "cdefgh":
        for name in names:
            await site.topics.create(f"topic:{name}", {}, {}, ASKER, NO_INVOCATION)
        lines.append(lines_run(lambda: next(site.topics.listed("topic:b"))))
    assert (lines[0], next(site.topics.listed("topic:b"))) == (lines[1], "topic:b")


async def test_a_topic_is_not_deleted_while_acknowledged_copies_wait(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "DELIVERY_WAIT_S", 0)
    await site.subscribe("a", raw=True)
    with monkeypatch.context() as stuck:
        stuck.setattr(site.manager, "_deliver_outbox", lambda shard: None)
        await site.publish("kept")
        with pytest.raises(CopiesWaitError):
            await site.manager.queues.delete_queue(site.first, ASKER[0])
    await site.publish("later")
    await site.manager.queues.delete_queue(site.first, ASKER[0])
    assert (site.held("a"), list(site.topics.listed())) == (["kept", "later"], [])


async def test_a_copy_that_is_published_during_a_deletion_is_delivered_first(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "DELIVERY_WAIT_S", 0)
    await site.subscribe("a", raw=True)
    queues = site.manager.queues
    with monkeypatch.context() as stuck:
        stuck.setattr(site.manager, "_deliver_outbox", lambda shard: None)
        stuck.setattr(queues, "_await_outbox", lambda *_: site.publish("after the first look"))
        with pytest.raises(CopiesWaitError, match="takes no more messages"):
            await queues.delete_queue(site.first, ASKER[0])
    assert list(site.topics.listed()) == ["topic:t"]
    site.manager._deliver_outbox(site.first.home)
    await queues.delete_queue(site.first, ASKER[0])
    assert (site.held("a"), list(site.topics.listed())) == (["after the first look"], [])


async def test_a_topic_that_is_being_deleted_is_not_created(site: Site) -> None:
    site.manager.failure = Answer(site.first.home, 1, 1, Verdict.GONE, None, None)
    with pytest.raises(QueueUnavailableError, match="is being deleted"):
        await site.topics.create("topic:t", {}, {}, ASKER, NO_INVOCATION)


async def test_a_topic_without_a_quorum_is_not_deleted(site: Site) -> None:
    site.manager.failure = Answer(site.first.home, 1, 1, Verdict.EXPIRED, None, None)
    with pytest.raises(NoQuorumError):
        await site.manager.queues.delete_queue(site.first, ASKER[0])
    assert list(site.topics.listed()) == ["topic:t"]


async def test_a_topic_is_no_queue(site: Site) -> None:
    queues = site.manager.queues
    assert await queues.find_queue("topic:t") is None is queues.open_known_queue("topic:t", "SendMessage", *ASKER)
    with pytest.raises(InvalidQueueNameError):
        await queues.open_queue("topic:t", "ReceiveMessage", *ASKER)
    with pytest.raises(InvalidQueueNameError):
        await queues.create_queue("topic:u", {}, {})


async def test_a_manager_that_has_not_heard_of_a_queues_consent_obeys_it(site: Site) -> None:
    queues = site.manager.queues
    queue = await queues.create_queue("a", {}, {})
    queues.access.enforced = True
    given_then, given_later = (Consent(True, queue.queue_id, queue.version + more) for more in (0, 1))
    assert is_shut_out(queues, "topic:t", "a", given_then), "the policy that gave it is gone"
    assert not is_shut_out(queues, "topic:t", "a", given_later)
    assert is_shut_out(queues, "topic:t", "a", Consent(True, "a former queue", queue.version + 1))
    assert not is_shut_out(queues, "topic:t", "a", Consent(True, "its successor", 1, queue.created_ms + 1))


def reasons(site: Site, name: str) -> list[tuple[str, str]]:
    """(source, reason) of each dead letter."""
    held = site.manager.machine(site.manager.find(name).home).browse()
    return [(one.source, cause_of(Found(one, Phase.READY, 0)).error) for one in held]


async def test_refused_copies_become_dead_letters_of_their_queues(site: Site) -> None:
    queues, deny = site.manager.queues, {"Effect": "Deny", "Principal": "*", "Action": "sqs:SendMessage"}
    await site.subscribe("dead", raw=True, filter_policy='{"never": [1]}')
    for name in "a", "b":
        await site.subscribe(name, raw=True, fallback="dead")
    await site.subscribe("c", raw=True)
    await create_keeper(queues, site.first)
    for name in "abc":
        await queues.change_queue(site.manager.find(name), ASKER[0], {"Policy": json.dumps({"Statement": [deny]})})
    queues.access.enforced = True
    publisher = Principal("1", "1", "ann", queues.access.account, [Grant(("*",), ("*",))])
    await site.topics.publish(site.first, [(Content("kept"), "")], (publisher, {}), NO_INVOCATION)
    assert [site.held(name) for name in ("a", "b", "c", "dead")] == [[], [], [], ["kept", "kept"]]
    assert reasons(site, "dead") == [(name, "its queue's policy does not allow the topic") for name in "ab"]
    assert reasons(site, keeper_name(site.first)) == [("c", "its queue's policy does not allow the topic")]
    assert site.manager.core.env.observers.undeliverable_copies == 3
    assert [one.name for one in queues.dead_letter_subscribers("dead")] == ["a", "b"]


@pytest.mark.parametrize(
    "value", [json.dumps([f"/{number:040}" for number in range(5_000)]), "[" * 100_000, "9" * 5_000], ids=range(3)
)
async def test_a_filter_that_cannot_decide_costs_only_its_subscriber(site: Site, value: str) -> None:
    costly = json.dumps({"k": [{"wildcard": "*" + f"/tenant-{number}" * 50 + "*"} for number in range(4)]})
    await site.manager.queues.create_queue("dead", {}, {})
    await site.subscribe("a", raw=True, filter_policy=costly, scope="MessageBody", fallback="dead")
    await site.subscribe("b", raw=True, filter_policy=costly, scope="MessageBody")
    await site.subscribe("c", raw=True, filter_policy='{"event": ["paid"]}')
    await site.subscribe("d", raw=True)
    await create_keeper(site.manager.queues, site.first)
    batch = [(Content(f'{{"k": {value}}}', pack_attributes([("event", "String", "paid")])), "")] * 2
    await site.topics.publish(site.first, batch, ASKER, NO_INVOCATION)
    assert [len(site.held(name)) for name in "abcd"] == [0, 0, 2, 2]
    assert [(source, why[:34]) for source, why in reasons(site, "dead")] == [
        ("a", "its filter policy could not decide")
    ] * 2
    assert [source for source, _ in reasons(site, keeper_name(site.first))] == ["b", "b"]
    assert site.manager.core.env.observers.undeliverable_copies == 4


async def test_a_publish_fails_if_a_filter_cannot_decide_and_nobody_gets_anything(site: Site) -> None:
    await site.subscribe("a", raw=True, filter_policy='{"k": [1]}', scope="MessageBody")
    with pytest.raises(InvalidMessageError, match="Matching stopped at subscription"):
        await site.topics.publish(site.first, [(Content('{"k": ' + "[" * 100_000), "")], ASKER, NO_INVOCATION)


async def test_undeliverable_copies_are_logged_once_a_period(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    env, logged = site.manager.core.env, list[CopiesUndeliverable]()
    monkeypatch.setattr(env, "log", logged.append)
    for now_ms, target in (0, "a"), (1, "a"), (2, "b"), (UNDELIVERABLE_LOG_PERIOD_MS, "a"):
        env.now = env.clock.now = Now(now_ms, now_ms)
        env.note_undeliverable(CopiesUndeliverable("topic:t", target, 1, "why"))
    assert ([one.target for one in logged], env.observers.undeliverable_copies) == (["a", "b", "a"], 4)


@pytest.mark.parametrize("attributes", [b"", pack_attributes([("shadowq.priority", "Number", "4")])])
async def test_a_send_that_no_queue_would_keep_is_refused(site: Site, attributes: bytes) -> None:
    queues = site.manager.queues
    subscriber = await queues.create_queue("a", {}, {})
    source = await queues.create_queue("fan", {"CopyTo": "a", "KeepOriginals": "false"}, {})
    await queues.execute(source, source.home, Upgrade(NEWEST), ASKER[0])
    await queues.delete_queue(subscriber, ASKER[0])
    with pytest.raises(QueueUnavailableError, match="keeps no originals"):
        await queues.send(source, [Content("m", attributes)], ASKER[0])
    await queues.create_queue("a", {}, {})
    await queues.send(source, [Content("m", attributes)], ASKER[0])
    assert site.held("a") == ["m"]


async def test_a_send_is_refused_if_only_missing_queues_want_it(site: Site) -> None:
    queues, filters = site.manager.queues, '{"a": {"kind": ["a"]}, "b": {"kind": ["b"]}}'
    _, gone = [await queues.create_queue(name, {}, {}) for name in "ab"]
    source = await queues.create_queue("fan", {"CopyTo": filters, "KeepOriginals": "false"}, {})
    await queues.delete_queue(gone, ASKER[0])
    a, b, other = (Content(kind, pack_attributes([("kind", "String", kind)])) for kind in ("a", "b", "other"))
    with pytest.raises(QueueUnavailableError, match="Create b"):
        await queues.send(source, [a, b], ASKER[0])
    await queues.send(source, [a, other], ASKER[0])
    assert site.held("a") == ["a"]


async def test_a_queue_is_not_deleted_while_its_copies_wait_and_a_purge_keeps_them(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "DELIVERY_WAIT_S", 0)
    queues = site.manager.queues
    await queues.create_queue("audit", {}, {})
    source = await queues.create_queue("orders", {"CopyTo": "audit"}, {})
    with monkeypatch.context() as stuck:
        stuck.setattr(site.manager, "_deliver_outbox", lambda shard: None)
        for command in Upgrade(NEWEST), Send([Content("kept")]), Purge():
            await queues.execute(source, source.home, command, ASKER[0])
        with pytest.raises(CopiesWaitError, match="have not reached"):
            await queues.delete_queue(source, ASKER[0])
    await queues.execute(source, source.home, Send([Content("later")]), ASKER[0])
    await queues.delete_queue(source, ASKER[0])
    assert (site.held("audit"), await queues.find_queue("orders")) == (["kept", "later"], None)


async def test_a_deletion_looks_at_all_recorded_shards_at_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """A shard whose record a restored etcd has lost may never answer."""
    queues, asked, all_asked = site.manager.queues, [], asyncio.Barrier(2)
    queue = await queues.create_queue("wide", {"Shards": "3"}, {})
    del site.manager.core.directory.shards[queue.shard(2)]

    async def await_outbox(_: object, shard: str) -> None:
        asked.append(shard)
        await all_asked.wait()

    monkeypatch.setattr(queues, "_await_outbox", await_outbox)
    monkeypatch.setattr(site.manager, "is_unavailable", lambda _: False)
    await asyncio.wait_for(queues.delete_queue(queue, ASKER[0]), 5)
    assert asked == [queue.home, queue.shard(1)]
