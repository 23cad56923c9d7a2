import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError

from tests.waiting import wait_for

DENY = json.dumps(
    {"Statement": [{"Effect": "Deny", "Principal": "*", "Action": "sqs:ReceiveMessage", "Resource": "*"}]}
)


def test_without_authentication_it_returns_no_message(server, connect):
    sqs = connect(server)
    url = sqs.create_queue(QueueName="orders")["QueueUrl"]
    driver, began, has_message = server.manager.queues.driver, [], threading.Event()
    receive = driver.receive

    async def waiting(*given, **options):
        began.append(True)
        await asyncio.to_thread(has_message.wait, 60)
        return await receive(*given, **options)

    driver.receive = waiting
    with ThreadPoolExecutor() as pool:
        poll = pool.submit(sqs.receive_message, QueueUrl=url, WaitTimeSeconds=8)
        wait_for(lambda: began, 60)
        sqs.set_queue_attributes(QueueUrl=url, Attributes={"Policy": DENY})
        sqs.send_message(QueueUrl=url, MessageBody="secret")
        has_message.set()
        with pytest.raises(ClientError, match="AccessDenied"):
            poll.result()
    sqs.set_queue_attributes(QueueUrl=url, Attributes={"Policy": ""})
    assert sqs.receive_message(QueueUrl=url)["Messages"][0]["Body"] == "secret"
