"""What a machine asks of AWS, read from its boot script; and whether policies allow it. moto checks no role.

A call needs its own action, and those that the service makes in the caller's name. Sources: "Permissions for the KMS
key" and "Troubleshoot replication" in Secrets Manager's user guide; "Key management" in that of SQS.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from tests.deployment.conftest import ROOT

ACCOUNT = "123456789012"
GET, PUT, REPORT = "secretsmanager:GetSecretValue", "secretsmanager:PutSecretValue", "cloudwatch:PutMetricData"
BY_THE_SERVICE = {GET: ["kms:Decrypt"], PUT: ["kms:GenerateDataKey", "kms:Decrypt", "kms:Encrypt"], REPORT: []}
BRIDGE = {
    "from": ["sqs:GetQueueAttributes", "sqs:ReceiveMessage", "sqs:DeleteMessage", "sqs:ChangeMessageVisibility"],
    "to": ["sqs:GetQueueAttributes", "sqs:SendMessage"],
}


class Need(NamedTuple):
    action: str
    resource: str
    context: dict[str, str]


def command_actions(script: str) -> set[str]:
    calls = re.findall(r"\baws ([a-z0-9]+) ([a-z-]+)", script)
    return {f"{service}:{command.title().replace('-', '')}" for service, command in calls}


def backup_actions() -> set[str]:
    source = (ROOT / "shadowq_tools/backup/bucket.py").read_text()
    calls = re.findall(r'_client\.(?:get_paginator\(")?(\w+)[("]', source)
    return {"s3:ListBucket" if call == "list_objects_v2" else f"s3:{call.title().replace('_', '')}" for call in calls}


def needs(script: str, keys: dict[str, str]) -> Iterator[Need]:
    """``script``: with Terraform's settings. ``keys``: the ARN of each region's KMS key."""
    assert command_actions(script) == BY_THE_SERVICE.keys(), "a new call: say here what it needs"
    given = dict(re.findall(r"^([A-Z_]+)='([^']*)'", script, re.MULTILINE))
    own, home = given["REGION"], given["HOME_REGION"]

    def arn(region: str, name: str) -> str:
        return f"arn:aws:secretsmanager:{region}:{ACCOUNT}:secret:{given['CLUSTER']}/{name}-AbCdEf"

    def with_key(action: str, region: str, secret: str) -> Iterator[Need]:
        via = {"kms:ViaService": f"secretsmanager.{region}.amazonaws.com", "kms:EncryptionContext:SecretARN": secret}
        return (Need(implied, keys[region], via) for implied in BY_THE_SERVICE[action])

    secrets = re.findall(r"(?:^ *|\$\(|\|\| )secret ([a-z-]+)( \w)?", script, re.MULTILINE)
    assert secrets
    for secret in filter(None, [*(arn(own, name) for name, _ in secrets), given.get("DATABASE_SECRET")]):
        yield Need(GET, secret, {})
        yield from with_key(GET, own, secret)
    for name in (name for name, maker in secrets if maker):
        yield Need(PUT, arn(home, name), {})
        for region in keys:
            yield from with_key(PUT, region, arn(region, name))
    for namespace in re.findall(r"--namespace (\w+)", script):
        yield Need(REPORT, "*", {"cloudwatch:namespace": namespace})
    if place := given.get("BACKUP_PLACE", "").replace("s3://", "arn:aws:s3:::"):
        if given["BACKUP_KEY"]:
            yield Need(GET, given["BACKUP_KEY"], {})
        for action in backup_actions():
            yield Need(action, place.partition("/")[0] if action == "s3:ListBucket" else f"{place}/object", {})
    for way, route in re.findall(r"--(from|to)-sqs (\S+)", given.get("BRIDGE_ROUTES", "")):
        for queue in re.findall(r"sqs\.([\w-]+)\.amazonaws\.com/(\d+)/([\w.-]+)", route):
            yield from (Need(action, ":".join(["arn:aws:sqs", *queue]), {}) for action in BRIDGE[way])


def allowed(statements: Iterable[dict[str, Any]], need: Need) -> bool:
    return {one["Effect"] for one in statements if _applies(one, need)} == {"Allow"}


def _applies(statement: dict[str, Any], need: Need) -> bool:
    context = need.context | {"aws:CurrentTime": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"}
    operators = {"StringLike": _like, "StringEquals": str.__eq__, "DateLessThan": str.__lt__}
    holds = all(
        key in context and operators[operator](context[key], wanted)
        for operator, conditions in statement.get("Condition", {}).items()
        for key, wanted in conditions.items()
    )
    return holds and _like(need.action, statement["Action"]) and _like(need.resource, statement["Resource"])


def _like(value: str, patterns: str | list[str]) -> bool:
    return any(fnmatchcase(value, pattern) for pattern in ([patterns] if isinstance(patterns, str) else patterns))
