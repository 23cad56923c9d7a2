"""Two releases of a shop's payments, as a typed function and as a plain boto3 consumer: ``python -m`` runs that one.

The release 2.0 looks for a key that orders do not have. Each order that is charged gets a line in the file LEDGER.
"""

import json
import os
from contextlib import suppress

import boto3

from shadowq import Backoff, Worker

app = Worker()
payments = app.queue("payments")


@payments.task(attempts=2, backoff=Backoff(0.2, 0.5))
def charge(order: dict) -> None:
    currency = order["currency_code" if os.environ["RELEASE"] == "2.0" else "currency"]
    with open(os.environ["LEDGER"], "a") as ledger:
        print(order["number"], currency, file=ledger)


@payments.task(attempts=1)
def refund(number: int) -> None:
    raise ValueError(f"order {number} was never paid")


def consume() -> None:
    sqs = boto3.client("sqs")
    url = sqs.get_queue_url(QueueName="charges")["QueueUrl"]
    while True:
        for message in sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, WaitTimeSeconds=2).get("Messages", []):
            with suppress(KeyError):
                charge(json.loads(message["Body"]))
                sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])


if __name__ == "__main__":
    consume()
