"""AWS's STS, as far as tools such as Terraform and aws-cli ask for it: who is calling?

Every caller is the account's root user, since everyone may do everything here.
Source: https://docs.aws.amazon.com/STS/latest/APIReference/API_GetCallerIdentity.html
"""

from __future__ import annotations

import uuid
from html import escape
from typing import Final

from distribution_manager.frontends.http.messages import HttpRequest, HttpResponse
from distribution_manager.frontends.sqs.errors import INVALID_ACTION, SqsError
from distribution_manager.frontends.sqs.query_codec import parse_form

NAMESPACE: Final = "https://sts.amazonaws.com/doc/2011-06-15/"
SIGNED_FOR_STS: Final = "/sts/aws4_request"


def is_for_sts(request: HttpRequest) -> bool:
    """A signature names the service that it is for."""
    return SIGNED_FOR_STS in request.headers.get("authorization", "")


def answer_sts(request: HttpRequest, account: str) -> HttpResponse:
    request_id = str(uuid.uuid4())
    try:
        if parse_form(request.query, request.body).get("Action") != "GetCallerIdentity":
            raise SqsError(INVALID_ACTION, "shadowq dev has only one action of STS: GetCallerIdentity.")
        status, payload = 200, _caller_identity(account, request_id)
    except SqsError as error:
        status, payload = 400, _refusal(error, request_id)
    return HttpResponse(payload.encode(), {"Content-Type": "text/xml", "x-amzn-RequestId": request_id}, status)


def _caller_identity(account: str, request_id: str) -> str:
    return (
        f'<GetCallerIdentityResponse xmlns="{NAMESPACE}"><GetCallerIdentityResult>'
        f"<Arn>arn:aws:iam::{account}:root</Arn><UserId>{account}</UserId><Account>{account}</Account>"
        f"</GetCallerIdentityResult><ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata>"
        "</GetCallerIdentityResponse>"
    )


def _refusal(error: SqsError, request_id: str) -> str:
    return (
        f'<ErrorResponse xmlns="{NAMESPACE}"><Error><Type>Sender</Type><Code>{error.kind.query_code}</Code>'
        f"<Message>{escape(str(error))}</Message></Error>"
        f"<RequestId>{request_id}</RequestId></ErrorResponse>"
    )
