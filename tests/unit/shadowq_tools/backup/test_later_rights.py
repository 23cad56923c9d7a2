"""A restored queue allows no more than it did at the backup, and no more than the later records of its name do."""

import json
from itertools import product

import pytest
from msgspec.structs import replace

from distribution_manager.access.policy import AccessRequest, Decision, read_policy
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.topic_attributes import Subscription
from shadowq_tools.backup.later_rights import confined, restricted, without_messages

SAME, NAMESAKE = {"version": 6}, {"queue_id": "new", "created_ms": 1}


@pytest.mark.parametrize(
    ("saved", "later", "wanted"),
    [
        ("", [("a", SAME)], "a"),
        ("a b", [("a", SAME)], "a"),
        ("a", [("b", SAME)], "b"),
        ("a", [("", SAME)], "a"),
        ("a", [("a b", SAME)], "a"),
        ("a", [("b", {"version": 4})], "a"),
        ("a", [("c", {"version": 7}), ("b", SAME)], "c"),
        ("a b", [("a", SAME), ("a b", {"version": 7})], "a b"),
        ("", [("a", SAME), ("a b", {"version": 7})], "a b"),
        ("a", [("b", SAME), ("a b", {"version": 7})], "a"),
        ("", [("a", SAME), ("", NAMESAKE)], "a"),
        ("", [("b", NAMESAKE)], "b"),
        ("a", [("b", NAMESAKE)], "a"),
        ("a", [("b", NAMESAKE | {"former_ids": ("old", "between")})], "b"),
        ("a", [("b", NAMESAKE | {"restored_from": "cut/old"})], "b"),
    ],
)
def test_a_restore_follows_later_regions(saved: str, later: list[tuple[str, dict]], wanted: str) -> None:
    def record(regions: str, fields: dict) -> QueueMetadata:
        return replace(QueueMetadata("old", "q", {"AllowedRegions": regions} if regions else {}, version=5), **fields)

    assert confined(record(saved, {}), [record(*one) for one in later]) == record(wanted, {})


def restored(saved, later, relation=SAME):
    queue = QueueMetadata("old", "q", saved, version=5)
    return restricted(queue, [without_messages(replace(queue, attributes=later, **relation))]).attributes


def user(name):
    return f"arn:aws:iam::000000000000:user/{name}"


def statement(effect, users, actions="sqs:*", **more):
    principal = "*" if users == "*" else {"AWS": [user(one) for one in users]}
    return {"Effect": effect, "Principal": principal, "Action": actions, "Resource": "*", **more}


WITH_TLS = {"Bool": {"aws:SecureTransport": "true"}}
POLICIES = [
    [],
    [statement("Allow", "a")],
    [statement("Allow", "ab", ["sqs:SendMessage", "sqs:ReceiveMessage"], Sid="shared")],
    [statement("Allow", "b", "sqs:SendMessage"), statement("Allow", "a", "sqs:ReceiveMessage")],
    [statement("Allow", "*", Condition=WITH_TLS)],
    [statement("Allow", "*"), statement("Deny", "a", "sqs:ReceiveMessage")],
    [statement("Deny", "b")],
]


def with_policy(statements):
    return {"Policy": json.dumps({"Version": "2012-10-17", "Statement": statements})} if statements else {}


@pytest.mark.parametrize("relation", [SAME, NAMESAKE])
def test_a_policy_denies_what_either_denies_and_allows_what_both_allow(relation):
    def decision(attributes, name, action, tls):
        policy = read_policy(attributes.get("Policy", '{"Statement": []}'))
        return policy.decide(AccessRequest(user(name), "0" * 12, action, "q"), lambda: {"aws:securetransport": tls})

    for saved, later in product(map(with_policy, POLICIES), repeat=2):
        found = restored(saved, later, relation)
        for request in product("abc", ["SendMessage", "ReceiveMessage", "PurgeQueue"], ["true", "false"]):
            both = {decision(one, *request) for one in (saved, later)}
            wanted = next(one for one in (Decision.DENY, Decision.NOTHING, Decision.ALLOW) if one in both)
            assert decision(found, *request) is wanted, (saved, later, request)


def test_a_policy_that_was_only_widened_keeps_its_text():
    assert restored(with_policy(POLICIES[3]), with_policy(POLICIES[2])) == with_policy(POLICIES[3])


def test_a_policy_on_tags_gets_the_later_tags():
    policy = with_policy([statement("Allow", "a", Condition={"StringEquals": {"aws:ResourceTag/open": "yes"}})])
    queue = QueueMetadata("old", "q", policy, {"open": "yes"})
    assert restricted(queue, [replace(queue, tags={"open": "no"}, version=2)]).tags == {"open": "no"}


def test_a_dead_letter_queue_gets_the_denies_that_it_has_inherited_since():
    def follower(version, **denied):
        copies = (QueueMetadata(name, name, with_policy([statement("Deny", who)])) for name, who in denied.items())
        return QueueMetadata("old", "q-dead", version=version, sources=tuple(copies))

    found = restricted(follower(1, q="a", r="b"), [follower(2, q="c", s="d")]).sources
    denied = {one.name: json.loads(one.attributes["Policy"])["Statement"] for one in found}
    assert denied == {
        name: [statement("Deny", one) for one in who] for name, who in {"q": "ac", "r": "b", "s": "d"}.items()
    }


def sources(*names):
    policy = {"redrivePermission": "byQueue", "sourceQueueArns": names} if names else {"redrivePermission": "denyAll"}
    return {"RedriveAllowPolicy": json.dumps(policy, separators=(",", ":"))}


def subscribed(*queues, **more):
    subscriptions = (Subscription("id", one, one, **more) for one in queues)
    return {name: text for one in subscriptions for name, text in one.as_attribute().items()}


def dead_letters(name):
    return {"RedrivePolicy": json.dumps({"deadLetterTargetArn": name, "maxReceiveCount": 3})}


SCHEDULE = {"Schedule.a": '{"cron":"@daily","body":"x"}'}
ARCHIVE = {"ArchivePolicy": '{"MessageRetentionPeriod":3}'}
SAVED, LATER = object(), object()


@pytest.mark.parametrize(
    ("saved", "later", "of_same", "of_namesake"),
    [
        ({"DelaySeconds": "5"}, {"DelaySeconds": "9"}, SAVED, SAVED),
        ({}, sources(), LATER, LATER),
        (sources("a"), {}, SAVED, SAVED),
        (sources("a", "b"), sources("b", "c"), sources("b"), sources("b")),
        (sources("a"), sources("b"), sources(), sources()),
        ({}, {"HistorySeconds": "0"}, LATER, LATER),
        ({"HistorySeconds": "0"}, {}, SAVED, SAVED),
        ({"HistorySeconds": "9999999"}, {}, LATER, LATER),
        (ARCHIVE, {}, LATER, LATER),
        ({"SqsManagedSseEnabled": "false"}, {"KmsMasterKeyId": "key"}, LATER, LATER),
        ({"KmsMasterKeyId": "key"}, {}, SAVED, SAVED),
        ({"AllowedExports": "a*,b"}, {"AllowedExports": "a1,c"}, {"AllowedExports": "a1"}, {"AllowedExports": "a1"}),
        ({"CopyTo": "a,b"}, {"CopyTo": "b,c"}, {"CopyTo": "b"}, {"CopyTo": "b"}),
        ({"CopyTo": "a"}, {"CopyTo": '{"a":{"kind":["x"]}}'}, LATER, LATER),
        ({"CopyTo": "a", "KeepOriginals": "false"}, {}, LATER, SAVED),
        (subscribed("a", "b"), subscribed("b", "c"), subscribed("b"), subscribed("b")),
        (subscribed("a"), subscribed("a", filter_policy='{"kind":["x"]}'), LATER, LATER),
        (subscribed("a"), {}, LATER, SAVED),
        (dead_letters("a") | {"OnDeadline": "dead-letter"}, {}, LATER, SAVED),
        (dead_letters("a"), dead_letters("b"), LATER, SAVED),
        (SCHEDULE, {}, SCHEDULE | {"PausedSchedules": "a"}, SAVED),
        (SCHEDULE, SCHEDULE, SAVED, SAVED),
    ],
)
def test_other_rights_are_the_stricter_of_then_and_now(saved, later, of_same, of_namesake):
    for relation, wanted in (SAME, of_same), (NAMESAKE, of_namesake):
        assert restored(saved, later, relation) == (saved if wanted is SAVED else later if wanted is LATER else wanted)
