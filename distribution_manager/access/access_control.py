"""Decides what a principal may do, by the grants of its access key and by the policy of the queue or topic.

Model: an explicit deny wins. A principal of the cluster's own account needs the consent of one: its key's grants, or
the queue's policy. A principal of another account needs both, as in AWS.
A queue that ShadowQ has made also obeys the Deny of its sources (core/queue_config/protection.py).
A topic writes to a queue as the service sns.amazonaws.com, by the right of whoever has subscribed the queue.
Invariants: where a stored policy cannot be read, the action is denied. No Deny can be evaded through a manager that
authenticates nobody: that one denies whatever any client is denied. Behind a proxy, a condition on the
client's address never widens a right.
Source: https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_evaluation-logic.html
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from datetime import UTC, datetime

from distribution_manager.access.ineffective_denies import denies_by_caller, ineffective_denies
from distribution_manager.access.policy import (
    ANYONE,
    SHORTEN_HISTORY,
    SNS,
    SQS,
    TOPIC_PRINCIPAL,
    AccessRequest,
    Decision,
    KeptPolicies,
    check_syntax,
    read_policy,
)
from distribution_manager.access.policy_conditions import (
    CALLER_KEYS,
    SOURCE_IP,
    Context,
    PolicyError,
    ValueTooLongError,
)
from distribution_manager.access.principals import INTERNAL, Principal
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.protection import inherits_deny
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.topics import TOPIC_PREFIX, is_topic
from shadowq.text.quoting import excerpt

REPAIRS = frozenset(
    {"DeleteQueue", "GetQueueAttributes", "RemovePermission", "SetQueueAttributes"}
    | {"DeleteTopic", "GetTopicAttributes", "SetTopicAttributes"}
)
"""Where a policy cannot be read, the key's grants alone decide these actions: they can replace the policy."""

_NO_ADDRESS = "A manager with --behind-tls-proxy cannot know aws:SourceIp: filter addresses at the balancer instead."

_log = logging.getLogger(__name__)


class AccessDeniedError(RejectedError):
    """The principal may not do this. The message says which permission is missing."""


@dataclass(eq=False)
class AccessControl:
    """``region`` and ``account``: of the cluster's queues, as policies name them. ``now_s``: Unix time.

    ``enforced``: False, for managers that authenticate nobody, allows all that no policy denies.
    ``ignores_policies``: for ``shadowq dev``, which allows that, too.
    ``behind_proxy``: all requests have a proxy's address.
    """

    region: str
    account: str
    _: KW_ONLY
    enforced: bool = True
    ignores_policies: bool = False
    behind_proxy: bool = False
    now_s: Callable[[], float] = time.time

    def __post_init__(self) -> None:
        self._policies, self._topic_policies = KeptPolicies(SQS), KeptPolicies(SNS)
        self._unknown = frozenset({SOURCE_IP} if self.behind_proxy else ()).union(() if self.enforced else CALLER_KEYS)
        self.sources_of: Callable[[QueueMetadata], Sequence[QueueMetadata]] = lambda _: ()
        """Returns a queue's sources that have a Deny. The queue service sets it."""
        self._second = 0
        self._for_topics: dict[tuple[str, str], tuple[QueueMetadata, Decision]] = {}
        """What queues say to topics, by the names of both. It is kept for one second: a condition may test the time."""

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
        with suppress(AccessDeniedError):  # Whoever may set the policy could allow itself to send.
            self.check(principal, "SetQueueAttributes", queue_name, queue, conditions)
            return False
        try:
            self.check(principal, "SendMessage", queue_name, queue, conditions)
        except AccessDeniedError:
            if queue is None or not self.lets_in(topic_name, queue, by_policy=True):
                raise
            # A Deny for the principal holds through a topic, too, unless it excepts that topic.
            if (
                self._decision(principal, "SendMessage", queue, {**conditions, **self._source(topic_name)})
                is Decision.DENY
            ):
                raise
            return True
        return False

    def lets_in(self, topic_name: str, queue: QueueMetadata, *, by_policy: bool) -> bool:
        """Return whether the queue still accepts the topic's messages. See ``check_subscriber`` for ``by_policy``."""
        if self.ignores_policies or "Policy" not in queue.attributes:
            return self.ignores_policies or not by_policy
        if (second := int(self.now_s())) != self._second:
            self._second, self._for_topics = second, {}
        known = self._for_topics.get((topic_name, queue.name))
        if known is None or known[0] is not queue:
            access = AccessRequest(TOPIC_PRINCIPAL, "", "SendMessage", self.queue_arn(queue.name))
            keys = {**self._source(topic_name), "aws:principalisawsservice": "true", "aws:securetransport": "true"}
            decision = self._decide(queue, access, lambda: {**keys, **self._surroundings(queue.tags)})
            known = self._for_topics[topic_name, queue.name] = queue, decision
        return known[1] is Decision.ALLOW if by_policy else known[1] is not Decision.DENY

    def _source(self, topic_name: str) -> dict[str, str]:
        """The condition keys by which a queue's policy knows a topic."""
        return {
            "aws:principalservicename": TOPIC_PRINCIPAL,
            "aws:principalservicenameslist": TOPIC_PRINCIPAL,
            "aws:sourceaccount": self.account,
            "aws:sourcearn": self.topic_arn(topic_name),
            "aws:sourceowner": self.account,
        }

    def check(
        self,
        principal: Principal,
        action: str,
        queue_name: str,
        queue: QueueMetadata | None,
        conditions: Mapping[str, str],
        *,
        inherits: bool = True,
    ) -> None:
        """Raises AccessDeniedError. Without ``inherits``, the Deny of the queue's sources does not count.

        ``action``: one of ``policy.ACTIONS``. ``queue_name``: "" where the action concerns no single queue. ``queue``:
        None where the queue does not exist (yet). ``conditions``: what the front end knows of the request, by condition
        key in lower case: ``aws:securetransport``, ``aws:sourceip``, ``aws:useragent``, ``aws:referer``.
        A topic has ``policy.TOPIC_ACTIONS``, and names with TOPIC_PREFIX. Subscribe also needs ``sns:endpoint``.
        """
        if queue is not None and inherits and (sources := self.sources_of(queue)):
            self._check_sources(principal, action, queue, sources, conditions)
        if not self.enforced and (queue is None or "Policy" not in queue.attributes or self.ignores_policies):
            return
        if principal.is_administrator:
            return
        if action == "SetQueueAttributes" and is_topic(queue_name):
            action = "SetTopicAttributes"
        elif action == "Subscribe":
            conditions = {**conditions, "sns:protocol": "sqs"}
        if not self.enforced:
            assert queue is not None
            if self._decision(principal, action, queue, conditions) is Decision.DENY:
                with_tls = self._decision(principal, action, queue, {**conditions, "aws:securetransport": "true"})
                cause = (
                    "to this caller, or to one that a manager without --require-auth cannot tell from it. Change the "
                    "request, call a manager with that option"
                    if with_tls is Decision.DENY
                    else "without TLS. Call a manager with --tls-cert or --behind-tls-proxy"
                )
                raise AccessDeniedError(
                    f"The policy of {queue.name} denies {_full_action(action, queue_name)} {cause}, or run: "
                    f"shadowq policy {queue.name} --remove{self._address_hint(queue)}"
                )
            return
        by_key = principal.allows(action, queue_name)
        decision = Decision.NOTHING
        if queue is not None and "Policy" in queue.attributes:
            decision = self._decision(principal, action, queue, conditions)
            if decision is Decision.DENY:
                reason = f"with an explicit deny in a resource-based policy{self._address_hint(queue)}"
                raise self._denied(principal, action, queue_name, reason)
        if principal.account == self.account:
            allowed = by_key or decision is Decision.ALLOW
        else:
            allowed = by_key and decision is not Decision.NOTHING
        if not allowed:
            lacking = "resource" if by_key else "identity"
            reason = f"because no {lacking}-based policy allows the {_full_action(action, queue_name)} action"
            raise self._denied(principal, action, queue_name, reason + self._address_hint(queue))

    def check_may_shorten_history(
        self, principal: Principal, queue: QueueMetadata, conditions: Mapping[str, str]
    ) -> None:
        """Raise AccessDeniedError. A policy can only deny it, since whoever sets attributes can write the policy."""
        if principal is INTERNAL or principal.is_administrator:
            return
        named = [one for one in principal.grants if SHORTEN_HISTORY.lower() in map(str.lower, one.actions)]
        if self.enforced and not Principal("", grants=named).allows(SHORTEN_HISTORY, queue.name):
            reason = f"because no grant names {SHORTEN_HISTORY}. An operator can use shadowq history --keep instead"
            raise self._denied(principal, SHORTEN_HISTORY, queue.name, reason)
        self.check(principal, SHORTEN_HISTORY, queue.name, queue, conditions)

    def _check_sources(
        self,
        principal: Principal,
        action: str,
        queue: QueueMetadata,
        sources: Sequence[QueueMetadata],
        conditions: Mapping[str, str],
    ) -> None:
        """Each policy is asked about its own queue, so its resources and its conditions on tags keep their meaning."""
        if principal.is_administrator or (self.ignores_policies and not self.enforced):
            return
        for one in sources:
            if (
                inherits_deny(queue, one, action)
                and self._decision(principal, action, one, conditions) is Decision.DENY
            ):
                reason = f"with an explicit deny in a resource-based policy, which it inherits from queue {one.name}"
                raise self._denied(principal, action, queue.name, reason)

    def _address_hint(self, queue: QueueMetadata | None) -> str:
        """Return what to add to a denial if the stored policy has a condition that this manager cannot decide."""
        if self.behind_proxy and queue is not None and SOURCE_IP in queue.attributes.get("Policy", "").lower():
            return f". {_NO_ADDRESS} Remove that condition from the policy."
        return ""

    def check_enforceable(self, queue_name: str, policy: str, stored: str) -> None:
        """Raise PolicyError if a policy that replaces ``stored`` (or "") has a fault that ``stored`` lacks.

        The syntax of a topic's policy is checked also where policies are ignored.
        """
        service = SNS if is_topic(queue_name) else SQS
        if service is SNS and policy != stored:
            check_syntax(policy, SNS)
        if self.ignores_policies or policy == stored:
            return

        def faults(text: str) -> list[str]:
            found = [_NO_ADDRESS] if read_policy(text, service).asks(SOURCE_IP) and self.behind_proxy else []
            found += ineffective_denies(text, self._arn(queue_name), service)
            return found if self.enforced else [*found, *denies_by_caller(text)]

        known: list[str] = []
        with suppress(PolicyError):
            known = faults(stored)
        for reason in faults(policy):
            if reason not in known:
                raise PolicyError(reason)

    def ineffective_deny(self, queue: QueueMetadata) -> str:
        """Return a sentence about the first Deny in the stored policy that has no effect, or ""."""
        service, policies = (SNS, self._topic_policies) if is_topic(queue.name) else (SQS, self._policies)
        if text := queue.attributes.get("Policy"):
            with suppress(PolicyError):  # Such a policy denies everything.
                policies.read(text)
                return next(ineffective_denies(text, self._arn(queue.name), service), "")
        return ""

    def _decision(
        self, principal: Principal, action: str, queue: QueueMetadata, conditions: Mapping[str, str]
    ) -> Decision:
        """What the queue's policy says to a client."""
        caller = principal.arn if self.enforced else ANYONE
        access = AccessRequest(
            caller, principal.account, action, self._arn(queue.name), principal.session, self._unknown
        )
        try:
            return self._decide(queue, access, lambda: self.context(principal, queue.tags, conditions))
        except ValueTooLongError as error:
            raise self._denied(principal, action, queue.name, f"because {error}") from None

    def _decide(self, queue: QueueMetadata, access: AccessRequest, context: Callable[[], Context]) -> Decision:
        try:
            policy = (self._topic_policies if is_topic(queue.name) else self._policies).read(queue.attributes["Policy"])
        except PolicyError as error:
            _log.warning("the policy of queue %s cannot be read: %s", queue.name, error)
            return Decision.NOTHING if access.action in REPAIRS else Decision.DENY
        return policy.decide(access, context)

    def context(self, principal: Principal, tags: Mapping[str, str], conditions: Mapping[str, str]) -> Context:
        """All condition keys of the request, in lower case."""
        return {
            **conditions,
            "aws:principalaccount": principal.account,
            "aws:principalarn": principal.arn,
            "aws:principalisawsservice": "false",
            **_identity_keys(principal),
            **self._surroundings(tags),
        }

    def _surroundings(self, tags: Mapping[str, str]) -> Context:
        """The condition keys that do not depend on who asks."""
        now_s = self.now_s()
        return {
            "aws:currenttime": datetime.fromtimestamp(now_s, UTC).isoformat(),
            "aws:epochtime": str(int(now_s)),
            "aws:requestedregion": self.region,
            "aws:resourceaccount": self.account,
            "aws:viaawsservice": "false",
            **{f"aws:resourcetag/{key.lower()}": value for key, value in tags.items()},
        }

    def _denied(self, principal: Principal, action: str, queue_name: str, reason: str) -> AccessDeniedError:
        return AccessDeniedError(
            f"User: {principal.arn} is not authorized to perform: {_full_action(action, queue_name)} "
            f"on resource: {self._arn(excerpt(queue_name))} {reason}"
        )

    def _arn(self, name: str) -> str:
        return self.topic_arn(name) if is_topic(name) else self.queue_arn(name)


def _full_action(action: str, name: str) -> str:
    return f"sns:{action}" if is_topic(name) else f"sqs:{action.lower()}"


def _identity_keys(principal: Principal) -> Context:
    key_id = principal.access_key_id
    if not principal.is_role:
        return {"aws:principaltype": "User", "aws:userid": key_id, "aws:username": principal.user}
    return {
        "aws:principaltype": "AssumedRole",
        "aws:tokenissuetime": datetime.fromtimestamp(principal.issued_s, UTC).isoformat(),
        "aws:userid": (key_id, f"{key_id}:{principal.session}"),  # as in logs, and as STS's AssumedRoleId
    }
