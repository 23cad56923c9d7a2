"""What a queue's Policy says about its clients, and what it would do in ShadowQ. This file does no I/O."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

from distribution_manager.access.policy import AccessRequest, Decision, read_policy

NEEDED_ACTIONS: Final = (
    "SendMessage",
    "ReceiveMessage",
    "DeleteMessage",
    "ChangeMessageVisibility",
    "GetQueueUrl",
    "GetQueueAttributes",
    "ListQueueTags",
    "SetQueueAttributes",
)
"""To use a queue, to migrate it, and to correct its policy."""
_SERVICE_KEY: Final = re.compile(
    r'"(Service|aws:(Source(Arn|Account|Owner|Org\w+)|PrincipalService\w+|PrincipalIsAWSService))"\s*:', re.IGNORECASE
)


def names_service(policy: str) -> bool:
    """As a principal, or by a condition key that only the calls of AWS's services have."""
    return _SERVICE_KEY.search(policy) is not None


def denied_actions(policy: str, queue_arn: str, endpoint_url: str) -> list[str]:
    """Those that ShadowQ would deny to a client that the policy does not name. Raises PolicyError.

    An exception for a principal or a network does not count: nothing says that a client of the new endpoint meets it.
    """
    now = datetime.now(UTC)
    context = {
        "aws:currenttime": now.isoformat(),
        "aws:epochtime": str(int(now.timestamp())),
        "aws:principalisawsservice": "false",
        "aws:securetransport": str(endpoint_url.startswith("https:")).lower(),
        "aws:viaawsservice": "false",
    }
    read = read_policy(policy)
    requests = (AccessRequest("", "", action, queue_arn) for action in NEEDED_ACTIONS)
    return [request.action for request in requests if read.decide(request, lambda: context) is Decision.DENY]
