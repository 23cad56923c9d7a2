"""Lets a relay (shadowq/outbox/relay.py) call the SQS endpoint, for workers that know no other."""

from base64 import b64decode, b64encode

from shadowq.contrib.sqs_client import SqsClient
from shadowq.outbox.binding import Sender
from shadowq.outbox.call_targets import CallTarget


def sender(managers: SqsClient) -> Sender:
    return lambda data: b64decode(managers.call("Relay", Data=b64encode(data).decode()).get("Data", ""))


def call_target(managers: SqsClient, *, is_second: bool = False) -> CallTarget:
    return CallTarget("sqs", frozenset(managers.address.hosts), sender(managers), is_second)
