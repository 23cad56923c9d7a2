"""Subscriptions, and test publishes. The name of a topic may be given with or without ``topic:``."""

from typing import NotRequired, TypedDict

import msgspec

from shadowq.admin.messages import AttributeValue


class TopicQuery(TypedDict):
    topic: str


class SubscribeQuery(TopicQuery):
    """``queue``: it must exist. A random ``job`` keeps a repeated request from beginning a second replay."""

    queue: str
    job: NotRequired[str]


class SubscriptionQuery(TopicQuery):
    """``id``: of the subscription, from ``/admin/queue-settings``. ``job``: as for subscribing."""

    id: str
    job: NotRequired[str]


class SubscriptionSettings(msgspec.Struct, forbid_unknown_fields=True):
    """``attributes``: as for Subscribe. An empty value removes a policy.

    ``dead_letter_queue``: a queue's name, which makes the RedrivePolicy.
    """

    attributes: dict[str, str] = {}
    dead_letter_queue: str = ""


class Subscribed(TypedDict):
    id: str


class TestMessage(msgspec.Struct, forbid_unknown_fields=True):
    """As for Publish. An attribute is a String, or has its type. The two ids are for a FIFO topic."""

    body: str
    attributes: dict[str, str | AttributeValue] = {}
    group: str = ""
    deduplication_id: str = ""


class Match(TypedDict):
    """``reason``: why the queue would not get the message; null if it would."""

    queue: str
    matches: bool
    reason: str | None


class Matches(TypedDict):
    subscriptions: list[Match]
