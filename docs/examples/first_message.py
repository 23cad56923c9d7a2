"""Sends a message to a cluster of ``shadowq init``, as an application would: python first_message.py DIR"""

import json
import subprocess
import sys
from pathlib import Path

import boto3

folder = Path(sys.argv[1]).resolve()
host, *_ = json.loads((folder / "cluster.json").read_text())["hosts"].values()

key_file = folder / "shop.json"
if not key_file.exists():
    shadowq, context = Path(sys.executable).with_name("shadowq"), folder.name.removeprefix("shadowq-")
    create = [shadowq, "keys", "create", "shop", "--allow", "*:orders*", "--json", "--context", context]
    key_file.write_bytes(subprocess.check_output(create))
    key_file.chmod(0o600)
key = json.loads(key_file.read_text())

sqs = boto3.client(
    "sqs",
    endpoint_url=f"https://{host}:9324",
    verify=str(folder / "ca.crt"),
    region_name="us-east-1",
    aws_access_key_id=key["AccessKeyId"],
    aws_secret_access_key=key["SecretAccessKey"],
)
queue = sqs.create_queue(QueueName="orders")["QueueUrl"]
print("sent", sqs.send_message(QueueUrl=queue, MessageBody="it works")["MessageId"], "to", queue)
