"""What two endpoints have, and what a migration would change. This file only reads."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final

from shadowq.protocol.errors import ConfigError
from shadowq_tools.bridge.sqs.endpoint import Endpoint, MissingQueueError
from shadowq_tools.bridge.sqs.remote_queue import COUNTS, RemoteQueue

SETTINGS: Final = (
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
_IDENTITY: Final = ("QueueArn", "CreatedTimestamp")
_KNOWN: Final = {*SETTINGS, *POLICIES, *COUNTS, *_IDENTITY, "LastModifiedTimestamp"}


@dataclass(frozen=True)
class Found:
    queue: RemoteQueue
    attributes: dict[str, str]
    tags: dict[str, str]


@dataclass
class Move:
    """``new``: None until the queue exists there. ``without``: attributes that are not to be copied."""

    name: str
    old: Found
    new: Found | None
    without: Collection[str]

    @property
    def messages(self) -> int:
        return sum(int(self.old.attributes.get(name, 0)) for name in COUNTS)

    @property
    def dead_letter_queue(self) -> str:
        policy = json.loads(self.old.attributes.get("RedrivePolicy", "{}"))
        return str(policy.get("deadLetterTargetArn", "")).rpartition(":")[2]

    def wanted(self, names: Collection[str]) -> dict[str, str]:
        return {name: self.old.attributes[name] for name in names if name in self.old.attributes.keys() - self.without}

    def lacking_policies(self) -> dict[str, str]:
        there = self.new.attributes if self.new else {}
        return self.wanted([name for name in POLICIES if name not in there])

    def lacking_tags(self) -> dict[str, str]:
        """Only AWS may set those with ``aws:``."""
        there = self.new.tags if self.new else {}
        return {key: value for key, value in self.old.tags.items() if key not in there and key[:4].lower() != "aws:"}

    def translated(self, policy: str) -> str:
        """ARNs that match the old region and account get the new ones. The queue must exist there."""
        assert self.new is not None
        old = self.old.attributes["QueueArn"].split(":")[3:5]
        prefix = self.new.attributes["QueueArn"].removesuffix(self.name)

        def translate(arn: re.Match[str]) -> str:
            fields = arn[1].split(":", 2)
            if arn[1].endswith("*"):  # it stands for the remaining fields too
                fields += ["*", "*"]
            return prefix + fields[2] if fields[2:] and all(map(fnmatchcase, old, fields)) else arn[0]

        return _ARN.sub(translate, policy)

    def steps(self) -> list[str]:
        return [*(() if self.new else ["queue"]), *(["tags"] if self.lacking_tags() else ()), *self.lacking_policies()]

    def notes(self) -> Iterator[str]:
        old = self.old.attributes
        if differing := self._differing():
            yield f"it exists at the new endpoint, and keeps its other {', '.join(differing)}"
        if left := [name for name in sorted(old) if name not in _KNOWN or name in self.without]:
            yield f"not copied: {', '.join(left)}"
        if '"Service"' in old.get("Policy", ""):
            yield "its policy names a service of AWS, which reaches only SQS: keep a queue there, with shadowq bridge"
        if "KmsMasterKeyId" in old:
            yield "it has a KMS key, with which ShadowQ encrypts nothing: encrypt the nodes' disks"
        if int(old.get("DelaySeconds", 0)):
            yield "moved messages are delayed a second time"

    def _differing(self) -> list[str]:
        there = self.new.attributes if self.new else {}
        settings = [name for name, value in self.wanted(SETTINGS).items() if there.get(name, value) != value]
        return settings + [
            name
            for name, value in self.wanted(POLICIES).items()
            if name in there
            and json.loads(there[name], parse_int=str) != json.loads(self.translated(value), parse_int=str)
        ]


def read(queue: RemoteQueue) -> Found:
    attributes = queue.call("GetQueueAttributes", AttributeNames=["All"]).get("Attributes", {})
    if "QueueArn" not in attributes:
        raise ConfigError(f"{queue} does not answer like a queue of SQS: check the endpoint's URL")
    tags = queue.call("ListQueueTags").get("Tags", {})
    return Found(queue, {name: value for name, value in attributes.items() if value}, tags)


def _find(endpoint: Endpoint, name: str) -> Found | None:
    try:
        url = endpoint.call("GetQueueUrl", QueueName=name).get("QueueUrl", endpoint.url)
    except MissingQueueError:
        return None
    return read(RemoteQueue(url, endpoint))


def _names(endpoint: Endpoint, pattern: str) -> list[str]:
    if "*" not in pattern:
        return [pattern]
    names, more = list[str](), dict[str, str]()
    while True:
        page = endpoint.call("ListQueues", MaxResults=PAGE_QUEUES_MAX, **more)
        names += (url.rpartition("/")[2] for url in page.get("QueueUrls", ()))
        if not page.get("NextToken"):
            return [name for name in names if fnmatchcase(name, pattern)]
        more = {"NextToken": page["NextToken"]}


def make_plan(old: Endpoint, new: Endpoint, patterns: list[str], without: Collection[str]) -> list[Move]:
    """The queues that match, and their dead-letter queues. Raises ConfigError or EndError."""
    if unknown := set(without) - {*SETTINGS, *POLICIES}:
        raise ConfigError(f"--without {min(unknown)}: name one of {', '.join(SETTINGS + POLICIES)}")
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
        move = moves[name] = Move(name, found, _find(new, name), without)
        if move.new and all(move.new.attributes.get(key) == found.attributes.get(key) for key in _IDENTITY):
            raise ConfigError(f"--from and --to lead to the same queue {name}: correct one of them")
        if move.dead_letter_queue and "RedrivePolicy" not in without:
            asked.append((move.dead_letter_queue, f"create it, or remove the RedrivePolicy of {name}"))
    return [moves[name] for name in sorted(moves)]
