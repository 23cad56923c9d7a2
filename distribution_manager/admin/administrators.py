"""What the handlers share that act for an operator through the services of the SQS and SNS front ends."""

import json
from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final

from distribution_manager.access.principals import Principal
from distribution_manager.admin.operator_auth import AUDITED_CHARACTERS_MAX, CALLER
from distribution_manager.admin.route_dispatch import Call, Errors
from distribution_manager.core.etcd.records import Grant
from distribution_manager.core.queue_config.schedule_attributes import SCHEDULE_PREFIX
from distribution_manager.frontends.sns.errors import AttributeValueError
from distribution_manager.service import errors
from distribution_manager.service.retry_headers import NO_INVOCATION, Invocation
from distribution_manager.service.task_checks import Asker
from shadowq.protocol.commands import FINGERPRINT_BYTES, FIRST_ATTEMPT
from shadowq.protocol.errors import InvalidMessageError, ProtocolError, RejectedError
from shadowq.telemetry.logs import audit_log
from shadowq.text.quoting import excerpt

ERRORS: Final[Errors] = {
    errors.CopiesWaitError: (409, "it is not deleted yet. {}"),
    **dict.fromkeys(errors.TRY_AGAIN),
    errors.NoSuchQueueError: (404, "there is no queue or topic {.args[0]!r}"),
    errors.NoSuchSubscriptionError: (404, "the topic has no such subscription: it may have been removed"),
    errors.AttributesDifferError: (409, "it exists already, with another {.args[0]}"),
    errors.SubscriptionDiffersError: (409, "{.args[0]} has subscribed already, with other attributes: change those"),
    **dict.fromkeys((ProtocolError, RejectedError, InvalidMessageError, AttributeValueError), (400, "{}")),
}


def administrator() -> Asker:
    """Only for routes that need the role administer. The operation log shows the operator in place of an access key."""
    return Principal("", str(CALLER.get()), grants=[Grant()], is_administrator=True), {}


def invocation_of(call: Call[Any]) -> Invocation:
    """The same for all attempts of a request that has the parameter ``job``."""
    fingerprint = sha256(call.request.path_qs.encode(errors="replace") + call.body).digest()[:FINGERPRINT_BYTES]
    return (fingerprint, FIRST_ATTEMPT) if call.query.get("job") else NO_INVOCATION


def audit(subject: str, attributes: Mapping[str, str], tags: Mapping[str, str | None] | None = None) -> None:
    """Add the values to the request's line in the audit log. A schedule has a message, so only its name is logged."""
    shown = {name: value and "..." if name.startswith(SCHEDULE_PREFIX) else value for name, value in attributes.items()}
    values, caller = json.dumps({"attributes": shown, "tags": tags or {}}), CALLER.get()
    text = excerpt(values, AUDITED_CHARACTERS_MAX)
    audit_log.info("%s sets for %r: %s", caller, excerpt(subject), text, extra={"operator": caller.operator})
