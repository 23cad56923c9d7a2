"""SNS's filter policies."""

from __future__ import annotations

from distribution_manager.queues.message_validation import Attribute
from shadowq.protocol.errors import RejectedError


class FilterPolicyError(RejectedError):
    """The text is what SNS says after "Invalid parameter: "."""


class Candidate:
    """A message that is matched against the policies of a topic."""

    def __init__(self, body: str, attributes: list[Attribute]) -> None:
        self.body, self.attributes = body, attributes


class FilterPolicy:
    def matches(self, candidate: Candidate) -> bool:
        raise NotImplementedError


def read_filter_policy(text: str, scope: str) -> FilterPolicy:
    raise FilterPolicyError("FilterPolicy: filter policies are not supported yet")
