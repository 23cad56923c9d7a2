"""Reads and evaluates the Policy attribute of a queue or topic, which is written in the policy language of AWS IAM.

Model: a policy becomes a list of statements. A request has a principal, an action, a resource and condition keys. An
explicit deny wins over every allow.
Invariant: a policy is evaluated in full, or not at all. If it has a part that is not supported, it is refused when it
is set.
Source: https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_grammar.html
"""

import enum
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from distribution_manager.access.iam_wildcards import Matcher, any_matcher, matcher
from distribution_manager.access.policy_conditions import Condition, Context, PolicyError, read_conditions
from distribution_manager.access.principal_arns import read_arn
from shadowq.text.json_bounds import check_json_bounds
from shadowq.text.text_files import TextFileError, parse_json

KEPT_CHARACTERS_MAX = 256 * 1024
"""Of the texts of all policies that are kept as they were read. Beyond that, all are read again."""
VERSIONS = ("2008-10-17", "2012-10-17")
VERSION_WITH_VARIABLES = "2012-10-17"
SHORTEN_HISTORY = "ShortenHistory"
"""ShadowQ's own action. Only a grant that names it allows it: no wildcard does, and no policy."""
ACTIONS = frozenset(
    {
        "AddPermission",
        "CancelMessageMoveTask",
        "ChangeMessageVisibility",
        "CreateQueue",
        "DeleteMessage",
        "DeleteQueue",
        "GetQueueAttributes",
        "GetQueueUrl",
        "ListDeadLetterSourceQueues",
        "ListMessageMoveTasks",
        "ListQueueTags",
        "ListQueues",
        "PurgeQueue",
        "ReceiveMessage",
        "RemovePermission",
        "SendMessage",
        "SetQueueAttributes",
        SHORTEN_HISTORY,
        "StartMessageMoveTask",
        "TagQueue",
        "UntagQueue",
    }
)
BATCHES = {
    "ChangeMessageVisibilityBatch": "ChangeMessageVisibility",
    "DeleteMessageBatch": "DeleteMessage",
    "SendMessageBatch": "SendMessage",
}
"""Batch operations, and the actions whose permission they need. An Allow may name a batch, which has no effect."""
TOPIC_ACTIONS = frozenset(
    {"CreateTopic", "DeleteTopic", "GetTopicAttributes", "SetTopicAttributes", "ListTopics", "Publish"}
    | {"TagResource", "UntagResource", "ListTagsForResource", "ListSubscriptions", "ListSubscriptionsByTopic"}
    | {"Subscribe", "Unsubscribe", "GetSubscriptionAttributes", "SetSubscriptionAttributes", SHORTEN_HISTORY}
)
_ONLY_AT_AWS = {"AddPermission", "RemovePermission", "ConfirmSubscription"} | {
    f"{verb}DataProtectionPolicy" for verb in ("Get", "Put")
}
"""Policies of topics name these actions, which nobody can call here."""
TOPIC_PRINCIPAL = "sns.amazonaws.com"
"""Who sends a topic's messages to a queue. No client has this name."""
ANYONE = "anyone"
"""The principal at a manager that authenticates nobody. It may be any client, so every Deny for one matches it."""
_STATEMENT_FIELDS = frozenset(
    {"Sid", "Effect", "Principal", "Action", "NotAction", "Resource", "NotResource", "Condition"}
)
_ACCOUNT = re.compile(r"\d{12}", re.ASCII)
_ROOT = re.compile(r"arn:aws[a-z-]*:iam::(\d{12}):root", re.ASCII)
_PRINCIPAL = re.compile(r"arn:aws[a-z-]*:(?:iam|sts)::\d{12}:[a-z-]+/[!-)+->@-~]+", re.ASCII)
_SERVICE = re.compile(r"[a-z0-9.-]+\.amazonaws\.com(?:\.cn)?", re.ASCII)


class Service(NamedTuple):
    """What its policies may name. ``covered``: more actions, with those that decide them. ``keys``: of conditions."""

    name: str
    noun: str
    actions: frozenset[str]
    covered: Mapping[str, str]
    keys: tuple[str, ...] = ()


SQS = Service("sqs", "queue", ACTIONS, BATCHES)
SNS = Service(
    "sns",
    "topic",
    TOPIC_ACTIONS | _ONLY_AT_AWS,
    {"PublishBatch": "Publish", "Receive": "Subscribe"},
    ("sns:endpoint", "sns:protocol"),
)


class Decision(enum.Enum):
    """What a policy says. DELEGATED: it allows the principal's account, and the grants of the key decide."""

    NOTHING = 0
    DELEGATED = 1
    ALLOW = 2
    DENY = 3


class AccessRequest(NamedTuple):
    """``principal``: an ARN. ``action``: like ``SendMessage``. ``resource``: the queue's ARN. ``session``: its name.

    ``unknown``: condition keys whose values the manager cannot know. Conditions on them hold in a Deny, and only there.
    """

    principal: str
    account: str
    action: str
    resource: str
    session: str = ""
    unknown: frozenset[str] = frozenset()


class _Statement(NamedTuple):
    deny: bool
    principal: Callable[[AccessRequest], Decision]
    action: Matcher
    resource: Matcher
    conditions: tuple[Condition, ...]


class Policy(NamedTuple):
    statements: tuple[_Statement, ...]

    def asks(self, key: str) -> bool:
        return any(one.key == key for statement in self.statements for one in statement.conditions)

    def decide(self, access: AccessRequest, context: Callable[[], Context]) -> Decision:
        """Evaluate the policy for a request. Raises ValueTooLongError.

        ``context`` returns the request's condition keys. It is called only if a statement has conditions.
        """
        found, keys = Decision.NOTHING, None
        for statement in self.statements:
            if not (statement.action(access.action) and statement.resource(access.resource)):
                continue
            who = statement.principal(access)
            if who is Decision.NOTHING:
                continue
            if statement.conditions:
                keys = keys or context()
                unknown = access.unknown
                if not all(statement.deny if one.key in unknown else one.holds(keys) for one in statement.conditions):
                    continue
            if statement.deny:
                return Decision.DENY
            if found is not Decision.ALLOW:
                found = who
        return found


class KeptPolicies:
    """Reads each policy once. They count by their length: one may be a hundred times as large as another."""

    def __init__(self, service: Service = SQS) -> None:
        self._service = service
        self._policies: dict[str, Policy] = {}
        self._characters = 0

    def read(self, text: str) -> Policy:
        """Raises PolicyError."""
        policy = self._policies.get(text)
        if policy is None:
            policy = read_policy(text, self._service)
            if self._characters + len(text) > KEPT_CHARACTERS_MAX:
                self._policies, self._characters = {}, 0
            self._policies[text] = policy
            self._characters += len(text)
        return policy


def json_object(text: str) -> dict[str, Any] | None:
    """Parse a client's text. None unless it is a JSON object within the bounds of ``check_json_bounds``."""
    try:
        check_json_bounds(text)
        return msgspec.json.decode(text, type=dict[str, Any])
    except msgspec.DecodeError, ValueError:
        return None


def listed(value: Any) -> list[Any]:
    """Return the items of an element. A single one may stand without a list."""
    return value if isinstance(value, list) else [value]


def read_policy(text: str, service: Service = SQS) -> Policy:
    """Raises PolicyError."""
    if (document := json_object(text)) is None:
        raise PolicyError("The policy is not a valid JSON map.")
    unknown = sorted(document.keys() - {"Version", "Id", "Statement"})
    if unknown:
        raise PolicyError(f"Policy element {unknown[0]} is not supported.")
    version = document.get("Version", VERSIONS[0])
    if version not in VERSIONS:
        raise PolicyError(f"Version must be one of {', '.join(VERSIONS)}.")
    if not isinstance(document.get("Id", ""), str):
        raise PolicyError("Id must be a string.")
    variables = version == VERSION_WITH_VARIABLES
    return Policy(tuple(_statement(statement, variables, service) for statement in listed(document.get("Statement"))))


def check_syntax(text: str, service: Service = SQS) -> None:
    """Checks the syntax of a policy that is to be set. Raises PolicyError."""
    read_policy(text, service)
    try:
        parse_json(text, "The policy")  # Of a field that comes twice, the first would be dropped.
    except TextFileError as error:
        raise PolicyError(str(error)) from None


def _statement(element: Any, variables: bool, service: Service) -> _Statement:
    if not isinstance(element, dict):
        raise PolicyError("Every Statement must be an object.")
    unknown = sorted(element.keys() - _STATEMENT_FIELDS)
    if unknown:
        raise PolicyError(f"Statement element {unknown[0]} is not supported.")
    if element.get("Effect") not in ("Allow", "Deny"):
        raise PolicyError("Effect must be Allow or Deny.")
    if not isinstance(element.get("Sid", ""), str):
        raise PolicyError("Sid must be a string.")
    deny = element["Effect"] == "Deny"
    if "Resource" in element or "NotResource" in element:
        resource = _either(element, "Resource", lambda patterns: _resources(patterns, variables))
    else:  # SQS stores it, and does not say what it means. So it may deny, and never allows
        resource = matcher("*") if deny else (lambda _: False)
    principal = _principal(element.get("Principal"), deny)
    action = _either(element, "Action", lambda patterns: _actions(patterns, service))
    conditions = read_conditions(element.get("Condition", {}), service.keys, variables=variables, deny=deny)
    return _Statement(deny, principal, action, resource, conditions)


def _either(element: dict[str, Any], name: str, read: Callable[[list[str]], Matcher]) -> Matcher:
    """Reads ``name`` or its complement ``Not...``. A statement must have exactly one of the two."""
    if (name in element) == (f"Not{name}" in element):
        raise PolicyError(f"A statement must contain {name} or Not{name}, and not both.")
    negated = name not in element
    found = read(_strings(element[f"Not{name}" if negated else name], name))
    return (lambda text: not found(text)) if negated else found


def _strings(value: object, name: str) -> list[str]:
    texts = [item for item in listed(value) if isinstance(item, str) and item]
    if not texts or len(texts) < len(listed(value)):
        raise PolicyError(f"{name} must be a string or a list of strings.")
    return texts


def _actions(patterns: list[str], service: Service) -> Matcher:
    bare = []
    for pattern in patterns:
        prefix, _, action = (f"{service.name}:*" if pattern == "*" else pattern).partition(":")
        matches = matcher(action, ignore_case=True)
        if prefix.lower() != service.name or not any(map(matches, service.actions | service.covered.keys())):
            raise PolicyError(f"Action {pattern} is not an {service.name.upper()} action.")
        bare.append(action)
    return any_matcher(bare, ignore_case=True)


def _resources(patterns: list[str], variables: bool) -> Matcher:
    """As in SQS, a resource may be any text. It counts where it matches the queue's ARN."""
    if variables and any("${" in pattern for pattern in patterns):
        raise PolicyError("Policy variables (${...}) are not supported.")
    return any_matcher(patterns)


def names_queues(pattern: str, service: Service = SQS) -> bool:
    parts = pattern.split(":")
    return pattern == "*" or (len(parts) == 6 and parts[0] == "arn" and parts[2] == service.name)


# --- principals ----------------------------------------------------------------------------------------------------


def _principal(element: object, deny: bool) -> Callable[[AccessRequest], Decision]:
    if element == "*":
        return lambda access: Decision.ALLOW
    if not isinstance(element, dict) or not element:
        raise PolicyError('A statement must contain a Principal: "*", or an object with AWS or Service.')
    unknown = sorted(element.keys() - {"AWS", "Service"})
    if unknown:
        raise PolicyError(f"Principal of type {unknown[0]} is not supported.")
    services = _strings(element["Service"], "Principal") if "Service" in element else []
    names_topics = TOPIC_PRINCIPAL in services or "*" in services  # The other services of AWS never call here.
    for service in services:
        if service != "*" and not _SERVICE.fullmatch(service):
            raise PolicyError(f"Principal {service} is not a service.")
    accounts, arns = set(), set()
    for name in _strings(element["AWS"], "Principal") if "AWS" in element else ():
        root = _ROOT.fullmatch(name)
        if root is not None or _ACCOUNT.fullmatch(name):
            accounts.add(root[1] if root is not None else name)
        elif name == "*" or _PRINCIPAL.fullmatch(name):
            arns.add(name)
        else:
            raise PolicyError(f"Principal {name} is not an account, the ARN of a user or role, or *.")
    named = [arn for text in arns if (arn := read_arn(text))]

    def decide(access: AccessRequest) -> Decision:
        if names_topics and access.principal == TOPIC_PRINCIPAL:
            return Decision.ALLOW
        if access.principal == ANYONE:
            return Decision.ALLOW if arns or accounts else Decision.NOTHING
        if "*" in arns or any(arn.covers(access.principal, access.session, deny=deny) for arn in named):
            return Decision.ALLOW
        return Decision.DELEGATED if access.account in accounts else Decision.NOTHING

    return decide
