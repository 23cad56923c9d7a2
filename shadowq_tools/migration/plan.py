"""What two endpoints have, and what a migration would change. This file only reads."""

import json
import re
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Final

from distribution_manager.access.ineffective_denies import ineffective_denies
from distribution_manager.access.policy_conditions import PolicyError
from distribution_manager.core.queue_config.history_attributes import HISTORY
from distribution_manager.core.queue_config.pause_attributes import PAUSE_SETTINGS, PAUSED
from distribution_manager.core.queue_config.queue_attributes import (
    ALLOWED_EXPORTS,
    ALLOWED_REGIONS,
    SHADOW_FACTOR,
    TAGS,
)
from distribution_manager.core.queue_config.task_attributes import COPY_TO
from shadowq.protocol import moves as table
from shadowq.protocol.dead_letter_queues import regions_in
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.task_options import KEEP_ORIGINALS, STATUS_RETENTION
from shadowq_tools.bridge.sqs.endpoint import Endpoint, MissingQueueError, region_of
from shadowq_tools.bridge.sqs.ends import EndError, UnreachableError, is_fifo
from shadowq_tools.bridge.sqs.remote_queue import COUNTS, RemoteQueue, evicts
from shadowq_tools.migration import policies

RESTRICTIONS: Final = (ALLOWED_REGIONS, HISTORY)
"""These attributes of ShadowQ say where messages may be stored, and for how long after their deletion."""
ATTRIBUTES_OF: Final = {
    table.Property.UNIQUE_KEY: (),
    table.Property.REGIONS: (ALLOWED_REGIONS,),
    table.Property.PROTECTION: ("Policy", HISTORY, "SqsManagedSseEnabled", "KmsMasterKeyId"),
}
"""``--without`` also takes the properties that the table of moves guards. Each stands for these attributes."""
SETTINGS: Final = (
    *RESTRICTIONS,
    ALLOWED_EXPORTS,
    "ContentBasedDeduplication",
    "DeduplicationScope",
    "DelaySeconds",
    "FifoQueue",
    "FifoThroughputLimit",
    "KmsDataKeyReusePeriodSeconds",
    "KmsMasterKeyId",
    "MaximumMessageSize",
    "MessageRetentionPeriod",
    "ReceiveMessageWaitTimeSeconds",
    "SqsManagedSseEnabled",
    "VisibilityTimeout",
)
POLICIES: Final = ("RedriveAllowPolicy", "RedrivePolicy", "Policy")
"""They name queues by ARN. In this order they can be set: a Policy may deny what follows it."""
PAGE_QUEUES_MAX: Final = 1_000
_ARN: Final = re.compile(r"arn:[\w*?-]+:sqs:([\w*?:.-]+)")
_KNOWN: Final = {*SETTINGS, *POLICIES, *COUNTS, "QueueArn", "CreatedTimestamp", "LastModifiedTimestamp"}


@dataclass(frozen=True)
class Found:
    queue: RemoteQueue
    attributes: dict[str, str]
    tags: dict[str, str]
    queue_id: str = ""
    """Only ShadowQ tells it."""

    @property
    def identity(self) -> object:
        """Two clusters may give their queues the same ARN in the same second."""
        return self.queue_id or ({key: one for key, one in self.attributes.items() if key not in COUNTS}, self.tags)


@dataclass
class Move:
    """``new``: None until the queue exists there. ``without``: attributes that are not to be copied."""

    name: str
    old: Found
    new: Found | None
    without: Collection[str]
    new_url: str = ""
    shared_with: str = ""
    """Queues outside the plan whose dead letters it may have."""
    is_named: bool = False
    """In full, on the command line."""

    @property
    def messages(self) -> int:
        return sum(int(self.old.attributes.get(name, 0)) for name in COUNTS)

    @property
    def dead_letter_queue(self) -> str:
        policy = json.loads(self.old.attributes.get("RedrivePolicy", "{}"))
        return str(policy.get("deadLetterTargetArn", "")).rpartition(":")[2]

    def wanted(self, names: Collection[str]) -> dict[str, str]:
        """A ShadowQ without keys reports that no queue is encrypted. That is no wish to turn encryption off."""
        old = dict(self.old.attributes)
        if self.old.queue_id and old.get("SqsManagedSseEnabled") == "false":
            del old["SqsManagedSseEnabled"]
        if ALLOWED_REGIONS in self.without or ALLOWED_REGIONS not in old:
            old.pop(ALLOWED_EXPORTS, None)
        return {name: old[name] for name in names if name in old.keys() - self.without}

    def lacking_policies(self) -> dict[str, str]:
        there = self.new.attributes if self.new else {}
        return self.wanted([name for name in POLICIES if name not in there])

    def lacking_tags(self) -> dict[str, str]:
        """Only AWS may set those with ``aws:``."""
        there = self.new.tags if self.new else {}
        tags = {key: value for key, value in self.old.tags.items() if not self._misleads(key, value)}
        return {key: value for key, value in tags.items() if key not in there and key[:4].lower() != "aws:"}

    def _misleads(self, tag: str, value: str) -> bool:
        """A tag may be outdated, since operators set attributes. Nor may it set a restriction that is left out."""
        if (name := TAGS.get(tag.lower(), "")) in RESTRICTIONS:
            return name in self.without or regions_in(value) != regions_in(self.old.attributes.get(name, value))
        return name in PAUSE_SETTINGS

    def translated(self, policy: str) -> str:
        """ARNs that match the old region and account get the new ones. The queue must exist there."""
        assert self.new is not None
        old = self.old.attributes["QueueArn"].split(":")[3:5]
        prefix = self.new.attributes["QueueArn"].removesuffix(self.name)

        def translate(arn: re.Match[str]) -> str:
            fields = arn[1].split(":", 2)
            if arn[1].endswith("*"):  # it stands for the remaining fields too
                fields += ["*", "*"]
            return prefix + fields[2] if fields[2:] and all(map(fnmatchcase, old, fields, strict=False)) else arn[0]

        return _ARN.sub(translate, policy)

    def steps(self) -> list[str]:
        return [*(() if self.new else ["queue"]), *(["tags"] if self.lacking_tags() else ()), *self.lacking_policies()]

    @property
    def is_left_to_others(self) -> bool:
        return bool(self.shared_with) and not self.is_named

    @property
    def has_service_clients(self) -> bool:
        return policies.names_service(self.old.attributes.get("Policy", ""))

    def exposure(self) -> str:
        """Why the new queue would store messages where the old one may not. Empty if it would not."""
        allowed = self.wanted([ALLOWED_REGIONS]).get(ALLOWED_REGIONS, "")
        there = regions_in(self.new.attributes.get(ALLOWED_REGIONS, "") if self.new else allowed)
        if not allowed or (there and there <= regions_in(allowed)):
            return ""
        remedy = f"set its {ALLOWED_REGIONS}, or add --without {ALLOWED_REGIONS}"
        return f"the new queue is not confined to {allowed}: {remedy}"

    def obstacle(self) -> str:
        """Why moving its messages could lose, expose, complete or dead-letter some. Empty if it could not."""
        if exposure := self.exposure():
            return exposure
        new = self._new_attributes()
        if evicts(new):
            return "the new queue makes dead letters when it is full: set its OnFull to refuse for the move"
        if new.get(KEEP_ORIGINALS) == "false":
            return f"the new queue keeps no messages: remove its {KEEP_ORIGINALS} for the move"
        if self._counts_receives and self._is_lower("MaximumMessageSize"):
            return "large ones would be refused until they are dead letters: raise the new queue's MaximumMessageSize"
        return ""

    def lockout(self) -> str:
        """Why its Policy must not be copied. Empty if it may be. Raises PolicyError."""
        if not (policy := self._policy_for_shadowq()):
            return ""
        policy, there = (self.translated(policy), self.new) if self.new else (policy, self.old)
        tags = {**self.old.tags, **there.tags}
        denied = ", ".join(policies.denied_actions(policy, there.attributes["QueueArn"], tags, self.new_url))
        return denied and (
            f"a Deny in its Policy may lock every client out of the new queue ({denied}): "
            "add --without Policy, and set an adapted one by hand"
        )

    def _policy_for_shadowq(self) -> str:
        return "" if region_of(self.new_url) else self.lacking_policies().get("Policy", "")

    def notes(self) -> Iterator[str]:
        old = self.old.attributes
        if differing := self._differing():
            yield f"it exists at the new endpoint, and keeps its other {', '.join(differing)}"
        copied = _KNOWN.difference(self.without) | {TAGS[key] for key in self.old.tags if key in TAGS}
        if left := sorted(old.keys() - copied):
            yield f"not copied: {', '.join(left)}"
        if PAUSED in old:
            yield "it is paused, so no message moves until it is resumed. The new queue is not paused"
        yield from self._policy_notes()
        if self.wanted(["KmsMasterKeyId"]):
            yield "it has a KMS key, for which ShadowQ uses its nodes' keys: each needs an --encryption-key-file"
        if self.is_left_to_others:
            yield f"its messages stay, since it is a dead-letter queue of {self.shared_with}: name it to move them"
        elif obstacle := self.obstacle():
            yield f"its messages stay, since {obstacle}"
        else:
            yield from self._moving_notes()

    def _policy_notes(self) -> Iterator[str]:
        if self.has_service_clients:
            yield "its policy names a service of AWS, which reaches only SQS: keep a queue there, with shadowq bridge"
        try:
            if lockout := self.lockout():
                yield lockout
            if policy := self._policy_for_shadowq():
                arn = (self.new or self.old).attributes["QueueArn"]  # only a queue tells its endpoint's account
                for reason in ineffective_denies(self.translated(policy) if self.new else policy, arn):
                    yield f"ShadowQ with --require-auth refuses its Policy: add --without Policy. {reason}"
                account = self.old.attributes["QueueArn"].split(":")[4]
                if policies.denies_keys_of(policy, account) and not (self.new and arn.split(":")[4] == account):
                    yield (
                        f"a Deny in its Policy names account {account}, and binds no key of another account: "
                        f"start the managers with --account-id {account}, or adapt the policy"
                    )
        except PolicyError as error:
            yield f"ShadowQ does not accept its Policy ({error}): add --without Policy"

    def _moving_notes(self) -> Iterator[str]:
        new = self._new_attributes()
        if self.shared_with:
            yield f"the dead letters of {self.shared_with} are moved too"
        if STATUS_RETENTION in self.old.attributes:
            yield "statuses and results stay, as do tasks with unfinished dependencies (shadowq.after) or dependents"
        if self._is_lower("MaximumMessageSize"):
            yield f"messages of over {new['MaximumMessageSize']} bytes stay"
        if self._is_lower("MessageRetentionPeriod"):
            yield f"moved messages expire after {new['MessageRetentionPeriod']} seconds"
        if "Functions" in new:
            yield "tasks stay if their function is not among the new queue's Functions"
        if COPY_TO in new:
            yield f"the new queue's subscribers ({COPY_TO}) get copies of moved messages, even if they had one"
        if self._counts_receives:
            yield "a --move that leaves a message behind spends one of its receives (maxReceiveCount)"
        if is_fifo(self.name):
            yield "rerun a killed --move within 5 minutes, or the messages that it held may arrive twice"
            if int(new.get("DelaySeconds", 0)):
                yield "moved messages are delayed a second time"

    @property
    def _counts_receives(self) -> bool:
        return bool(self.dead_letter_queue) and not self.old.queue_id

    def _new_attributes(self) -> dict[str, str]:
        """As they will be after the copy. In ShadowQ, tags set some."""
        by_tags = {TAGS[key]: value for key, value in self.lacking_tags().items() if key in TAGS}
        return (self.new.attributes if self.new else self.wanted(SETTINGS)) | by_tags

    def _is_lower(self, limit: str) -> bool:
        return 0 < int(self._new_attributes().get(limit, 0)) < int(self.old.attributes.get(limit, 0))

    def _differing(self) -> list[str]:
        there = dict.fromkeys(RESTRICTIONS, "") | self.new.attributes if self.new else {}
        settings = [name for name, value in self.wanted(SETTINGS).items() if there.get(name, value) != value]
        return settings + [
            name
            for name, value in self.wanted(POLICIES).items()
            if name in there
            and json.loads(there[name], parse_int=str) != json.loads(self.translated(value), parse_int=str)
        ]


def read(endpoint: Endpoint, url: str) -> Found:
    queue = RemoteQueue(url, endpoint, delays=False)
    attributes, queue_id = queue.attributes(), ""
    if "QueueArn" not in attributes:
        raise ConfigError(f"{queue} does not answer like a queue of SQS: check the endpoint's URL")
    if SHADOW_FACTOR in attributes:
        queue_id = queue.call("GetQueueAttributes", AttributeNames=["QueueId"])["Attributes"]["QueueId"]
    tags = queue.call("ListQueueTags").get("Tags", {})
    return Found(queue, {name: value for name, value in attributes.items() if value}, tags, queue_id)


def _find(endpoint: Endpoint, name: str) -> Found | None:
    try:
        url = endpoint.call("GetQueueUrl", QueueName=name).get("QueueUrl", endpoint.url)
    except MissingQueueError:
        return None
    return read(endpoint, url)


def _names(endpoint: Endpoint, pattern: str) -> list[str]:
    if "*" not in pattern:
        return [pattern]
    return [name for name in _listed(endpoint.call, "ListQueues", "QueueUrls") if fnmatchcase(name, pattern)]


def _listed(call: Callable[..., dict[str, Any]], action: str, key: str) -> Iterator[str]:
    more = dict[str, str]()
    while True:
        page = call(action, MaxResults=PAGE_QUEUES_MAX, **more)
        yield from (url.rpartition("/")[2] for url in page.get(key, ()))
        if not page.get("NextToken"):
            return
        more = {"NextToken": page["NextToken"]}


def _other_sources(move: Move, moves: dict[str, Move]) -> str:
    try:
        sources = set(_listed(move.old.queue.call, "ListDeadLetterSourceQueues", "queueUrls"))
    except UnreachableError:
        raise
    except EndError:
        has_dead_letters = any(other.dead_letter_queue == move.name for other in moves.values())
        return "unknown queues (allow sqs:ListDeadLetterSourceQueues)" if has_dead_letters else ""
    return ", ".join(sorted(sources - moves.keys()))


def _attributes_in(without: Collection[str]) -> set[str]:
    """Raises ConfigError."""
    known = {one.value: ATTRIBUTES_OF[one] for one in table.guarded(table.Move.MIGRATE)}
    known |= {name: (name,) for name in SETTINGS + POLICIES}
    if unknown := set(without) - known.keys():
        raise ConfigError(f"--without {min(unknown)}: name one of {', '.join(known)}")
    return {attribute for name in without for attribute in known[name]}


def make_plan(old: Endpoint, new: Endpoint, patterns: list[str], without: Collection[str]) -> list[Move]:
    """The queues that match, and their dead-letter queues. Raises ConfigError or EndError."""
    without = _attributes_in(without)
    asked, moves = list[tuple[str, str]](), dict[str, Move]()
    for pattern in patterns:
        if not (names := _names(old, pattern)):
            raise ConfigError(f"{old.url} has no queue that matches {pattern}: check the pattern and the region")
        asked += ((name, "check the name and the region") for name in names)
    while asked:
        name, advice = asked.pop()
        if name in moves:
            continue
        if (found := _find(old, name)) is None:
            raise ConfigError(f"{old.url} has no queue {name}: {advice}")
        move = moves[name] = Move(name, found, _find(new, name), without, new.url, is_named=name in patterns)
        if move.new and move.new.identity == found.identity:
            otherwise = "" if found.queue_id else ". If they are two queues, tag one to tell them apart"
            raise ConfigError(f"--from and --to lead to the same queue {name}: correct one of them{otherwise}")
        if move.dead_letter_queue and "RedrivePolicy" not in without:
            asked.append((move.dead_letter_queue, f"create it, or remove the RedrivePolicy of {name}"))
    if "*" not in patterns:
        for move in moves.values():
            move.shared_with = _other_sources(move, moves)
    return [moves[name] for name in sorted(moves)]
