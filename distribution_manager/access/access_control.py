"""Decides what a principal may do, by the grants of its access key and by the queue's policy.

Model: an explicit deny wins. A principal of the cluster's own account needs the consent of one: its key's grants, or
the queue's policy. A principal of another account needs both, as in AWS.
Invariant: where a stored policy cannot be read, the action is denied.
Source: https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_evaluation-logic.html
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from datetime import UTC, datetime

from distribution_manager.access.ineffective_denies import ineffective_denies
from distribution_manager.access.policy import AccessRequest, Decision, KeptPolicies, Policy, read_policy
from distribution_manager.access.policy_conditions import Context, PolicyError, ValueTooLongError
from distribution_manager.access.principals import Principal
from distribution_manager.core.cluster.records import QueueMetadata
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.topics import TOPIC_PREFIX
from shadowq.protocol.versions import WIDER_POLICIES
from shadowq.text.quoting import excerpt

REPAIRS = frozenset({"DeleteQueue", "GetQueueAttributes", "RemovePermission", "SetQueueAttributes"})
"""Where a queue's policy cannot be read, the key's grants alone decide these actions: they can replace the policy."""
_BELOW_VERSION = {
    3: "Each statement needs a Resource that is * or the ARN of a queue",
    WIDER_POLICIES: "Set operators and their keys, placeholders for ARNs, aws:TokenIssueTime, and a Deny for a session "
    "or an ARN with a path are not supported",
}

_log = logging.getLogger(__name__)


class AccessDeniedError(RejectedError):
    """The principal may not do this. The message says which permission is missing."""


@dataclass(eq=False)
class AccessControl:
    """``region`` and ``account``: of the cluster's queues, as policies name them. ``now_s``: Unix time.

    ``enforced``: False lets everyone do everything, for managers that authenticate nobody.
    """

    region: str
    account: str
    _: KW_ONLY
    enforced: bool = True
    now_s: Callable[[], float] = time.time

    def __post_init__(self) -> None:
        self._policies = KeptPolicies()

    def queue_arn(self, name: str) -> str:
        """The name by which policies call a queue."""
        return f"arn:aws:sqs:{self.region}:{self.account}:{name}"

    def topic_arn(self, name: str) -> str:
        """``name``: with TOPIC_PREFIX."""
        return f"arn:aws:sns:{self.region}:{self.account}:{name.removeprefix(TOPIC_PREFIX)}"

    def check_subscriber(
        self,
        principal: Principal,
        topic_name: str,
        queue_name: str,
        queue: QueueMetadata | None,
        conditions: Mapping[str, str],
    ) -> bool:
        """Raises AccessDeniedError unless the principal may let the topic write to the queue.

        Returns whether only the queue's policy consents to that.
        """
        self.check(principal, "SendMessage", queue_name, queue, conditions)
        return False

    def lets_in(self, topic_name: str, queue: QueueMetadata, *, by_policy: bool) -> bool:
        """Whether the queue still takes the topic's messages. ``by_policy``: see ``check_subscriber``."""
        return not by_policy

    def check(
        self,
        principal: Principal,
        action: str,
        queue_name: str,
        queue: QueueMetadata | None,
        conditions: Mapping[str, str],
    ) -> None:
        """Raises AccessDeniedError.

        ``action``: one of ``policy.ACTIONS``. ``queue_name``: "" where the action concerns no single queue. ``queue``:
        None where the queue does not exist (yet). ``conditions``: what the front end knows of the request, by condition
        key in lower case: ``aws:securetransport``, ``aws:sourceip``, ``aws:useragent``, ``aws:referer``.
        """
        if not self.enforced:
            return
        by_key = principal.allows(action, queue_name)
        policy = queue.attributes.get("Policy") if queue is not None else None
        decision = Decision.NOTHING
        if queue is not None and policy is not None:
            decision = self._decision(policy, principal, action, queue, conditions)
            if decision is Decision.DENY:
                raise self._denied(principal, action, queue_name, "with an explicit deny in a resource-based policy")
        if principal.account == self.account:
            allowed = by_key or decision is Decision.ALLOW
        else:
            allowed = by_key and decision is not Decision.NOTHING
        if not allowed:
            lacking = "resource" if by_key else "identity"
            reason = f"because no {lacking}-based policy allows the sqs:{action.lower()} action"
            raise self._denied(principal, action, queue_name, reason)

    def check_enforceable(self, queue_name: str, policy: str, stored: str, cluster_version: int) -> None:
        """For a policy that is to replace ``stored``, or "". What is stored already may stay. Raises PolicyError."""
        if not self.enforced or policy == stored:
            return
        arn, before, known = self.queue_arn(queue_name), Policy(()), set()
        with suppress(PolicyError):
            before = read_policy(stored)
            known = set(ineffective_denies(stored, arn))
        if (version := read_policy(policy).without(before).version) > cluster_version:
            raise PolicyError(f"{_BELOW_VERSION[version]}, until an operator has run: shadowq upgrade --finish")
        for reason in ineffective_denies(policy, arn):
            if reason not in known:
                raise PolicyError(reason)

    def _decision(
        self, text: str, principal: Principal, action: str, queue: QueueMetadata, conditions: Mapping[str, str]
    ) -> Decision:
        """What the queue's policy says."""
        try:
            policy = self._policies.read(text)
        except PolicyError as error:
            _log.warning("the policy of queue %s cannot be read: %s", queue.name, error)
            return Decision.NOTHING if action in REPAIRS else Decision.DENY
        access = AccessRequest(principal.arn, principal.account, action, self.queue_arn(queue.name), principal.session)
        try:
            return policy.decide(access, lambda: self.context(principal, queue.tags, conditions))
        except ValueTooLongError as error:
            raise self._denied(principal, action, queue.name, f"because {error}") from None

    def context(self, principal: Principal, tags: Mapping[str, str], conditions: Mapping[str, str]) -> Context:
        """All condition keys of the request, in lower case."""
        now_s = self.now_s()
        return {
            **conditions,
            "aws:currenttime": datetime.fromtimestamp(now_s, UTC).isoformat(),
            "aws:epochtime": str(int(now_s)),
            "aws:principalaccount": principal.account,
            "aws:principalarn": principal.arn,
            "aws:principalisawsservice": "false",
            "aws:requestedregion": self.region,
            "aws:resourceaccount": self.account,
            **_identity_keys(principal),
            "aws:viaawsservice": "false",
            **{f"aws:resourcetag/{key.lower()}": value for key, value in tags.items()},
        }

    def _denied(self, principal: Principal, action: str, queue_name: str, reason: str) -> AccessDeniedError:
        return AccessDeniedError(
            f"User: {principal.arn} is not authorized to perform: sqs:{action.lower()} "
            f"on resource: {self.queue_arn(excerpt(queue_name))} {reason}"
        )


def _identity_keys(principal: Principal) -> Context:
    key_id = principal.access_key_id
    if not principal.is_role:
        return {"aws:principaltype": "User", "aws:userid": key_id, "aws:username": principal.user}
    return {
        "aws:principaltype": "AssumedRole",
        "aws:tokenissuetime": datetime.fromtimestamp(principal.issued_s, UTC).isoformat(),
        "aws:userid": (key_id, f"{key_id}:{principal.session}"),  # as in logs, and as STS's AssumedRoleId
    }
