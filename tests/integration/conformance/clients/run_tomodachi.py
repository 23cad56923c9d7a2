"""A service for ``tomodachi run``. It makes its topics and queues, subscribes, publishes, and prints what arrives."""

import json
import os

import tomodachi

ENDPOINT, PREFIX = os.environ["AWS_ENDPOINT_URL"], os.environ["PREFIX"]
EXPECTED = 3


class Service(tomodachi.Service):
    name = "orders"
    options = tomodachi.Options(
        aws_sns_sqs=tomodachi.Options.AWSSNSSQS(region_name="us-east-1", topic_prefix=PREFIX, queue_name_prefix=PREFIX),
        aws_endpoint_urls=tomodachi.Options.AWSEndpointURLs(sns=ENDPOINT, sqs=ENDPOINT),
    )

    def __init__(self):
        self.arrived = []

    async def _started_service(self):
        for kind in ("small", "large"):
            await tomodachi.aws_sns_sqs_publish(self, kind, topic="placed", message_attributes={"kinds": [kind]})

    @tomodachi.aws_sns_sqs("placed", queue_name="large", filter_policy={"kinds": ["large"]})
    async def large(self, message):
        for step in ("paid", "sent"):
            await tomodachi.aws_sns_sqs_publish(self, step, topic="steps", group_id="order", deduplication_id=step)
        self.note(message)

    @tomodachi.aws_sns_sqs("steps", queue_name="steps.fifo", fifo=True)
    async def step(self, message):
        self.note(message)

    def note(self, message):
        self.arrived.append(message)
        if len(self.arrived) == EXPECTED:
            print("arrived:", json.dumps(self.arrived))
            tomodachi.exit()
