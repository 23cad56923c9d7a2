"""What the plan of a migration says, and what a copy refuses."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

import pytest

from shadowq.protocol.errors import ConfigError
from shadowq_tools.bridge.sqs.endpoint import CredentialsError, MissingQueueError, error_of
from shadowq_tools.migration.copying import copy_queues
from shadowq_tools.migration.plan import Move, make_plan

SHADOWQ = {"ShadowFactor": "2", "QueueId": "1"}
REDRIVE = {"RedrivePolicy": json.dumps({"deadLetterTargetArn": "arn:aws:sqs:r:1:dead", "maxReceiveCount": 1})}


@dataclass
class Side:
    """An endpoint."""

    queues: dict[str, dict[str, str]] = field(default_factory=dict)
    url: str = "http://side"
    tags: dict[str, str] = field(default_factory=dict)
    denied: str = ""
    calls: list[object] = field(default_factory=list)

    def call(self, action: str, **asked: Any) -> dict[str, Any]:
        self.calls.append(action)
        name = asked.get("QueueName") or asked["QueueUrl"]
        if action == self.denied:
            raise CredentialsError
        if action == "CreateQueue":
            self.queues[name] = asked["Attributes"]
        if name not in self.queues:
            raise MissingQueueError
        found = {"QueueArn": f"arn:aws:sqs:r:1:{name}", "ApproximateNumberOfMessages": "1"} | self.queues[name]
        if asked.get("AttributeNames") != ["QueueId"]:
            found.pop("QueueId", None)
        sources = [other for other, its in self.queues.items() if name == "dead" and "RedrivePolicy" in its]
        return {"QueueUrl": name, "Attributes": found, "Tags": self.tags, "queueUrls": sources}


def move_of(old: dict[str, str], new: Side) -> Move:
    return make_plan(Side({"q": old, "dead": {}}), new, ["q"], ())[-1]


def notes(move: Move) -> str:
    return "\n".join(move.notes())


@pytest.mark.parametrize(("source", "copied"), [(SHADOWQ, {}), ({}, {"SqsManagedSseEnabled": "false"})])
def test_nodes_without_keys_do_not_turn_off_encryption_elsewhere(
    source: dict[str, str], copied: dict[str, str]
) -> None:
    copy_queues([move_of(source | {"SqsManagedSseEnabled": "false"}, new := Side())], new)
    assert new.queues["q"] == copied


@pytest.mark.parametrize("tag", ["b a", "a b c"])
@pytest.mark.parametrize("without", [(), ("AllowedRegions",)])
def test_restrictions_are_copied_unless_left_out_by_name(tag: str, without: tuple[str, ...]) -> None:
    wanted = {"AllowedRegions": "a,b", "HistorySeconds": "0"}
    old, new = Side({"q": SHADOWQ | wanted}, tags={"shadowq:allowed-regions": tag}), Side()
    (move,) = make_plan(old, new, ["q"], without)
    assert bool(move.lacking_tags()) == (tag == "b a" and not without)
    copy_queues([move], new)
    assert new.queues["q"] == ({"HistorySeconds": "0"} if without else wanted)
    assert not move.obstacle()


@pytest.mark.parametrize(("regions", "refused"), [("", True), ("a,c", True), ("b,a", False), ("a", False)])
def test_no_message_goes_to_a_queue_with_other_regions(regions: str, refused: bool) -> None:
    old, new = Side({"q": SHADOWQ | {"AllowedRegions": "a,b"}}), Side({"q": {"AllowedRegions": regions}})
    (move,) = make_plan(old, new, ["q"], ())
    assert ("--without AllowedRegions" in move.obstacle()) == refused
    assert not make_plan(old, new, ["q"], ["AllowedRegions"])[0].obstacle()
    if refused:
        with pytest.raises(ConfigError, match="not confined to a,b"):
            copy_queues([move], new)


def policy(effect: str, condition: object, action: str = "sqs:*") -> dict[str, str]:
    statement = {"Effect": effect, "Principal": "*", "Action": action, "Resource": "*", "Condition": condition}
    return {"Policy": json.dumps({"Statement": statement})}


@pytest.mark.parametrize(
    ("condition", "action", "url", "locks"),
    [
        ({"StringNotEquals": {"aws:SourceVpce": "vpce-1"}}, "sqs:*", "https://new", True),
        ({"StringNotEquals": {"aws:SourceVpce": "vpce-1"}}, "sqs:*", "https://sqs.eu-west-1.amazonaws.com", False),
        ({"NotIpAddress": {"aws:SourceIp": "192.0.2.0/24"}}, "sqs:Receive*", "https://new", True),
        ({"Bool": {"aws:SecureTransport": False}}, "*", "http://new", True),
        ({"Bool": {"aws:SecureTransport": False}}, "*", "https://new", False),
        ({}, "sqs:PurgeQueue", "http://new", False),
    ],
)
def test_a_policy_that_locks_is_not_copied(condition: object, action: str, url: str, locks: bool) -> None:
    move = move_of(policy("Deny", condition, action), new := Side(url=url))
    assert ("lock every client out" in notes(move)) == locks
    if locks:
        with pytest.raises(ConfigError, match="--without Policy"):
            copy_queues([move], new)
        assert not new.queues


def test_protection_can_be_given_up_as_the_table_of_moves_says() -> None:
    queue = policy("Deny", {}, "sqs:*") | {"HistorySeconds": "0", "KmsMasterKeyId": "key", "DelaySeconds": "5"}
    copy_queues(make_plan(Side({"q": queue}), new := Side(), ["q"], ["protection"]), new)
    assert new.queues == {"q": {"DelaySeconds": "5"}}
    assert "SetQueueAttributes" not in new.calls


@pytest.mark.parametrize(
    ("change", "locks"),
    [
        ({"Principal": {"AWS": "arn:aws:iam::111111111111:root"}}, True),
        ({"Principal": {"AWS": "arn:aws:iam::111111111111:user/intern"}}, False),
        ({"Condition": {"StringEquals": {"aws:ResourceTag/env": "prod"}}}, True),
        ({"Condition": {"StringEquals": {"aws:ResourceTag/env": "test"}}}, False),
        ({"Condition": {"StringEquals": {"aws:PrincipalType": "User"}}}, True),
        ({"Condition": {"ArnLike": {"aws:PrincipalArn": "arn:aws:iam::*:*"}}}, True),
        ({"Condition": {"IpAddress": {"aws:SourceIp": "0.0.0.0/0"}}}, True),
        ({"Condition": {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}}, False),
        ({"Condition": {"ForAnyValue:StringNotEquals": {"aws:PrincipalAccount": "111111111111"}}}, True),
        ({"Condition": {"StringNotEquals": {"aws:RequestedRegion": "r"}}}, True),
    ],
)
def test_a_lockout_is_judged_by_all_that_a_request_has(change: dict[str, Any], locks: bool) -> None:
    statement = {"Effect": "Deny", "Principal": "*", "Action": "sqs:*", "Resource": "*"} | change
    queue = {"QueueArn": "arn:aws:sqs:r:111111111111:q", "Policy": json.dumps({"Statement": statement})}
    (move,) = make_plan(Side({"q": queue}, tags={"env": "prod"}), Side(), ["q"], ())
    assert bool(move.lockout()) == locks


@pytest.mark.parametrize(
    ("effect", "new", "warns"),
    [
        ("Deny", Side(), True),
        ("Deny", Side({"q": {"QueueArn": "arn:aws:sqs:r:2:q"}}), True),
        ("Deny", Side({"q": {}}), False),
        ("Allow", Side(), False),
    ],
)
def test_the_plan_names_a_deny_for_a_user_of_the_old_account(effect: str, new: Side, warns: bool) -> None:
    move = move_of(policy(effect, {"ArnEquals": {"aws:PrincipalArn": "arn:aws:iam::1:user/intern"}}), new)
    assert ("--account-id 1" in notes(move)) == warns


@pytest.mark.parametrize("tags", [{}, {"shadowq:copy-to": "other"}])
def test_an_attribute_that_a_tag_sets_is_copied(tags: dict[str, str]) -> None:
    (move,) = make_plan(Side({"q": {"CopyTo": "other"}}, tags=tags), Side(), ["q"], ())
    assert ("not copied: CopyTo" in notes(move)) == (not tags)


@pytest.mark.parametrize(
    ("action", "new", "refused"),
    [
        ("sqs:SendMessageBatch", Side(), True),
        ("sqs:SendMessageBatch", Side(url="https://sqs.eu-west-1.amazonaws.com"), False),
        ("sqs:PurgeQueue", Side(), False),
        ("sqs:PurgeQueue", Side({"q": {"QueueArn": "arn:aws:sqs:r:2:q"}}), True),
    ],
)
def test_the_plan_names_a_deny_without_effect(action: str, new: Side, refused: bool) -> None:
    move = move_of(policy("Deny", {"ArnEquals": {"aws:PrincipalArn": "arn:aws:iam::1:role/ci"}}, action), new)
    assert ("has no effect" in notes(move)) == refused


def test_a_lockout_names_the_way_out() -> None:
    text = "User: x is not authorized with an explicit deny in a resource-based policy"
    assert "shadowq policy QUEUE --remove" in str(error_of("q", "GetQueueUrl", "AccessDenied", text, by_server=False))


@pytest.mark.parametrize("key", ["aws:SourceArn", "AWS:sourceowner", "aws:SourceAccount", "aws:SourceVpc"])
def test_a_service_is_known_by_its_condition(key: str) -> None:
    move = move_of(policy("Allow", {"StringLike": {key: "*"}}), Side())
    assert ("reaches only SQS" in notes(move)) == (key != "aws:SourceVpc")


@pytest.mark.parametrize(
    ("old", "new", "obstacle"),
    [
        (SHADOWQ | {"StatusRetentionSeconds": "9"}, {}, ""),
        ({}, {"OnFull": "dead-letter"}, "OnFull"),
        ({}, {"KeepOriginals": "false"}, "keeps no messages"),
        (REDRIVE | {"MaximumMessageSize": "2048"}, {"MaximumMessageSize": "1024"}, "raise"),
        (SHADOWQ | REDRIVE | {"MaximumMessageSize": "2048"}, {"MaximumMessageSize": "1024"}, ""),
    ],
)
def test_a_queue_whose_move_would_do_harm_stays(old: dict[str, str], new: dict[str, str], obstacle: str) -> None:
    move = move_of(old, Side({"q": new}))
    assert ("its messages stay" in notes(move)) == bool(obstacle)
    assert obstacle in move.obstacle()


def test_the_plan_foresees_what_tags_will_set() -> None:
    (move,) = make_plan(Side({"q": {}}, tags={"shadowq:on-full": "dead-letter"}), Side(), ["q"], ())
    assert "OnFull" in move.obstacle()


@pytest.mark.parametrize(
    ("names", "denied", "stays", "note"),
    [
        ("q", "", True, "of other"),
        ("q dead", "", False, "of other"),
        ("q other", "", False, ""),
        ("q other", "ListDeadLetterSourceQueues", True, "allow sqs:"),
    ],
)
def test_a_shared_dead_letter_queue_stays(names: str, denied: str, stays: bool, note: str) -> None:
    dead, *_ = make_plan(Side({"q": REDRIVE, "other": REDRIVE, "dead": {}}, denied=denied), Side(), names.split(), ())
    assert dead.is_left_to_others == stays
    assert note in notes(dead)


def test_queues_of_the_same_arn_and_age_are_told_apart() -> None:
    for old in ({}, SHADOWQ):
        move_of(old, Side({"q": SHADOWQ | {"QueueId": "2"}}))
        with pytest.raises(ConfigError, match="the same queue"):
            move_of(old, Side({"q": old}))
    move_of({}, Side({"q": {}}, tags={"side": "new"}))


def test_the_plan_warns_of_a_late_rerun() -> None:
    assert "within 5 minutes" in notes(*make_plan(Side({"q.fifo": {}}), Side(), ["q.fifo"], ()))


def test_new_queues_get_a_second(monkeypatch: pytest.MonkeyPatch) -> None:
    moves = make_plan(Side({"a": {}, "b": {}}), new := Side(), ["a", "b"], ())
    new.calls.clear()
    monkeypatch.setattr("time.sleep", new.calls.append)
    copy_queues(moves, new)
    assert new.calls[:4] == ["CreateQueue", "CreateQueue", 1.0, "GetQueueAttributes"]
