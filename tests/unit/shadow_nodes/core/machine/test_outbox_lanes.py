"""The lanes of an outbox: each target gets its messages once and in order, whatever the others do."""

from __future__ import annotations

import json
from collections import defaultdict
from random import Random

import pytest

from shadow_nodes.core.machine import Kind
from shadow_nodes.core.machine.tasks.timers import OUTBOX_FULL_MESSAGES
from shadowq.protocol.commands import (
    NO_END,
    Accept,
    Act,
    Configure,
    Content,
    Export,
    Heading,
    OutboxMessage,
    Outdated,
    Publish,
    Published,
    QueueRecord,
    Receive,
    Recipient,
    Repair,
    Restore,
    Send,
    Settings,
    Settle,
    Submit,
    Tick,
    Upgrade,
    encode,
    shard_key,
)
from shadowq.protocol.ids import message_id
from shadowq.protocol.limits import REDRIVEN_PER_DELIVERY_MAX
from shadowq.protocol.tasks import Action, Subscriber, TaskOptions, TaskRules
from shadowq.protocol.versions import NEWEST
from tests.unit.shadow_nodes.core.machine.machine_driver import RowStore, Shard, bodies, make_all_contents_large

ARN = "arn:aws:sns:eu-west-1:000000000000:orders"
QUEUES = ("a", "b", "c", "d")


def shard_with(store: RowStore | None = None, **settings: object) -> Shard:
    shard = Shard(store, **settings)
    shard.do(Upgrade(NEWEST))
    return shard


def publish(body: str, *recipients: str | Recipient, version: int = 0, subject: str = "", **content: object) -> Publish:
    named = tuple(Recipient(one) if isinstance(one, str) else one for one in recipients)
    return Publish([Published(body, **content, recipients=named, heading=Heading(ARN, subject))], version)


def lanes(shard: Shard) -> dict[str, list[OutboxMessage]]:
    found = defaultdict(list)
    for message in shard.machine.read_lanes({}, 10_000)[1]:
        found[message.target].append(message)
    return dict(found)


def waiting(shard: Shard) -> dict[str, list[str]]:
    return {target: [one.content.body for one in lane] for target, lane in lanes(shard).items()}


def stored_rows(shard: Shard) -> int:
    shard.checkpoint()
    shard.store.sweep()
    return sum(kind == Kind.OUTBOX for kind, _ in shard.store.rows)


@pytest.mark.parametrize("seed", range(24))
def test_lanes_agree_with_a_list_for_each_queue(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(seed)
    if seed % 3:
        make_all_contents_large(monkeypatch, late=seed % 3 == 2)
    shard, twin = shard_with(RowStore(lazy=seed % 2 == 0)), shard_with()
    expected: dict[str, list[tuple[str, str]]] = defaultdict(list)
    for step in range(200):
        shard.now = twin.now = shard.now + random.choice((0, 1, 500))
        act, command = random.random(), None
        if act < 0.45:
            chosen = [Recipient(one, "", random.choice(("", "", "d"))) for one in QUEUES[:3] if random.random() < 0.6]
            command = publish(f"m{step}", *chosen)
            for one in chosen:
                expected[one.queue].append((f"m{step}", one.fallback))
        elif act < 0.75 and (found := lanes(shard)):
            target = random.choice(sorted(found))
            count, is_missing = random.randint(1, len(found[target])), random.random() < 0.2
            command = Settle(0, missing=target * is_missing, lanes={target: found[target][count - 1].number})
            gone, expected[target] = expected[target][:count], expected[target][count:]
            expected["d"] += [(body, "") for body, fallback in gone if fallback and is_missing]
        elif act < 0.8:
            command = Upgrade(NEWEST)
        elif act < 0.83:
            command = Restore(shard_key(1, 0), "cut", {one: one for one in QUEUES}, "topic:new")
        else:
            random.choice((shard.checkpoint, shard.restart))()
        if command is not None:
            shard.do(command), twin.do(command)
        assert waiting(shard) == {name: [body for body, _ in lane] for name, lane in expected.items() if lane}
        assert shard.machine.digest() == twin.machine.digest()
    assert stored_rows(shard) == shard.summary().outbox
    shard.do(Settle(0, lanes=dict.fromkeys(QUEUES, NO_END)))
    assert (stored_rows(shard), shard.summary().lanes) == (0, None)


def test_a_stuck_subscriber_keeps_only_its_own_messages_and_each_is_stored_once() -> None:
    shard = shard_with()
    shard.do(publish("x" * 1_000, *QUEUES))
    for number in range(50):
        shard.do(publish(str(number), "b", "c"))
    assert stored_rows(shard) == 51
    shard.do(Settle(0, lanes=dict.fromkeys("bcd", NO_END)))
    shard.restart()
    totals = shard.summary().lanes
    assert (stored_rows(shard), totals.copied, totals.copied_bytes, list(waiting(shard))) == (1, 1, 1_800, ["a"])


def test_waiting_messages_share_their_recipients_in_memory() -> None:
    shard = shard_with()
    shard.do_all(publish("1", "a", "b"), publish("2", "a", "c"))
    shard.checkpoint()
    first, second = shard.machine._state.outbox.messages.values()
    assert first.recipients[0] is second.recipients[0]


def test_a_long_lane_is_read_last() -> None:
    shard = shard_with()
    for number in range(20):
        shard.do(publish(str(number), "a"))
    shard.do(publish("new", "a", "b"))
    count, found = shard.machine.read_lanes({}, 3)
    assert (count, [(one.target, one.content.body) for one in found]) == (4, [("b", "new"), ("a", "0"), ("a", "1")])


def test_recipients_from_an_old_record_are_refused_with_the_new_one() -> None:
    shard = shard_with()
    shard.do(Configure(Settings(version=3), QueueRecord(3, b"newest")))
    assert shard.do(publish("old", "a", version=2)) == Outdated(b"newest")
    shard.restart()
    shard.do_all(publish("same", "a", version=3), publish("ahead", "a", version=4), publish("unmatched", version=3))
    assert (waiting(shard), shard.summary().held) == ({"a": ["same", "ahead"]}, 0)


def test_a_copy_is_raw_or_comes_in_an_envelope() -> None:
    shard, attributes = shard_with(), encode([("blob", "Binary", b"\x00\xff"), ("kind", "String", "paid")])
    shard.do(publish('"é"\n', "a", Recipient("b", "id"), subject="Hello", attributes=attributes, trace_header="t"))
    (raw,), (wrapped,) = lanes(shard).values()
    assert raw.content == Content('"é"\n', attributes, trace_header="t")
    assert (wrapped.content.attributes, wrapped.content.trace_header) == (b"", "t")
    envelope = json.loads(wrapped.content.body)
    assert envelope.pop("UnsubscribeURL").endswith(f"SubscriptionArn={ARN}:id")
    assert all(map(envelope.pop, ("Signature", "SignatureVersion", "SigningCertURL")))
    assert len({envelope.pop("MessageId"), message_id(*raw.message_id), message_id(*wrapped.message_id)}) == 3
    assert envelope == {
        "Type": "Notification",
        "TopicArn": ARN,
        "Subject": "Hello",
        "Message": '"é"\n',
        "Timestamp": "2023-11-14T22:13:20.000Z",
        "MessageAttributes": {"blob": {"Type": "Binary", "Value": "AP8="}, "kind": {"Type": "String", "Value": "paid"}},
    }


def test_a_fifo_topic_deduplicates_and_numbers_its_messages() -> None:
    shard = shard_with(fifo=True)
    first, again, second = (publish(body, Recipient("a", "id"), group_id="g", deduplication_id=body) for body in "xxy")
    sent = [result.messages[0] for result in shard.do_all(first, again, second)]
    assert sent[0] == sent[1] != sent[2]
    numbers = [int(json.loads(body)["SequenceNumber"]) for body in waiting(shard)["a"]]
    assert numbers == [sent[0][0], sent[2][0]] == sorted(numbers)


def test_copies_that_wait_delay_no_missed_deadline() -> None:
    rules = TaskRules(on_deadline=Action.DEAD_LETTER)
    shard = shard_with(subscribers=(Subscriber("stuck"),), dead_letter_queue="dead", rules=rules)
    shard.do_all(*[Send([Content("plain")] * 10)] * (OUTBOX_FULL_MESSAGES // 10))
    shard.do(Submit([Content("late", task=TaskOptions(expires_unix_ms=shard.now + 10))]))
    shard.now += 20
    shard.do(Tick())
    assert waiting(shard)["dead"] == ["late"]


@pytest.mark.parametrize("how", ["divert", "restore"])
def test_a_message_with_a_new_target_is_no_repeat_there(how: str) -> None:
    """The target has accepted a later message of this outbox already."""
    shard, target = shard_with(max_receive_count=1, dead_letter_queue="gone"), shard_with()
    shard.send("early")
    shard.do_all(*([Export(0, 1)] if how == "divert" else [Receive(1, 0), Receive(1, 0)]))
    shard.do(publish("later", "t"))
    (later,) = lanes(shard)["t"]
    target.do(Accept("source", [later]))
    shard.do(Settle(0, lanes={"t": later.number}))
    shard.do(Export(0, 0, ("q", "t")) if how == "divert" else Restore(shard_key(1, 0), "cut", {}, "t"))
    shard.restart()
    target.do(Accept("source", lanes(shard)["t"]))
    assert bodies(target.do(Receive(10))) == ["later", "early"]


def test_numbers_rise_with_each_epoch_though_a_lane_is_stuck() -> None:
    """After disks were set back, targets know numbers that the outbox has forgotten."""
    shard, forgotten = shard_with(), shard_with()
    for one in shard, forgotten:
        one.do(publish("stuck", "a"))
    forgotten.do_all(*[publish("lost", "b")] * 5)
    shard.now += 1_000
    shard.do_all(Upgrade(NEWEST), publish("new", "b"))
    assert lanes(shard)["b"][0].number > lanes(forgotten)["b"][-1].number


def test_before_version_5_each_copy_is_a_message_and_an_upgrade_keeps_them() -> None:
    shard = Shard(subscribers=(Subscriber("a"), Subscriber("b")))
    shard.do(Upgrade(4))
    shard.send("old")
    assert (shard.summary().outbox, shard.summary().lanes) == (2, None)
    shard.checkpoint()
    shard.do(Upgrade(NEWEST))
    shard.send("new")
    shard.do(Settle(0, lanes={"b": NO_END}))
    shard.restart()
    assert (waiting(shard), stored_rows(shard)) == ({"a": ["old", "new"]}, 2)


def test_a_read_has_a_bounded_number_of_lanes_and_none_starves() -> None:
    shard, names, after = shard_with(), [f"q{number}" for number in range(250)], dict[str, int]()
    for _ in range(3):
        shard.do(publish("m", *names))
        count, found = shard.machine.read_lanes(after, 1_000)
        read = [(one.target, one.number) for one in found]
        assert (len(dict(read)), count > len(read)) == (100, True)
        after.update(read)
    assert sorted(after) == sorted(names)


def test_a_read_has_no_more_redriven_messages_of_a_lane_than_one_delivery_takes() -> None:
    shard, most = shard_with(), REDRIVEN_PER_DELIVERY_MAX
    for _ in range(3 * most):
        shard.send("m")
    held = [(one.key, one.delivery) for one in shard.machine.browse()]
    shard.do_all(Repair(Act.MOVE, held[: 2 * most], "a"), Repair(Act.MOVE, held[2 * most :], "b"))
    count, found = shard.machine.read_lanes({}, 10 * most)
    first = list(found)
    assert [one.target for one in first] == ["b"] * most + ["a"] * most
    assert count > len(first), "the owner must learn that more wait"
    count, found = shard.machine.read_lanes({"a": first[-1].number, "b": NO_END}, 10 * most)
    assert [one.number - first[-1].number for one in found] == list(range(1, most + 1))
    assert count == most
