"""A cluster of real processes with its bridges, as the tests of this folder use them."""

from __future__ import annotations

import json
import secrets
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import boto3
from prometheus_client.parser import text_string_to_metric_families

from shadowq.admin import routes
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.ports import free_ports
from tests.integration.kafka.brokers import WAIT_S, Broker
from tests.waiting import wait_for


class Bridge:
    def __init__(self, arguments: list[str], log: Path, prelude: str) -> None:
        self.log = log
        self._metrics = f"127.0.0.1:{free_ports(1)[0]}"
        program = f"{prelude}\nfrom shadowq_tools.cli import main\nraise SystemExit(main())"
        command = [sys.executable, "-c", program, "bridge", "--json", "--metrics", self._metrics, *arguments]
        with log.open("w") as errors:
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors, start_new_session=True)

    def metric(self, name: str, **labels: str) -> float:
        """The sum of the series with these labels; -1 if there is none yet."""
        assert self.process.poll() is None, self.log.read_text()
        try:
            with urlopen(f"http://{self._metrics}/metrics") as page:
                lines = [
                    line for line in page.read().decode().splitlines() if line.startswith(f"shadowq_bridge_{name}")
                ]
        except OSError:
            return -1
        samples = [one for family in text_string_to_metric_families("\n".join(lines)) for one in family.samples]
        return sum([one.value for one in samples if labels.items() <= one.labels.items()] or [-1])

    def shows(self, name: str, value: float, **labels: str) -> None:
        wait_for(lambda: self.metric(name, **labels) == value, WAIT_S, f"{name} is {value}")

    def stop(self) -> list[int]:
        """How many messages each route has delivered."""
        self.process.terminate()
        printed, _ = self.process.communicate(timeout=WAIT_S)
        assert self.process.returncode == 0
        return [route["messages"] for route in json.loads(printed)]

    def kill(self) -> None:
        with self.process:
            self.process.kill()

    def failure(self) -> list[str]:
        assert self.process.wait(WAIT_S) == 1
        return self.log.read_text().splitlines()


class Site:
    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        self.cluster = cluster
        self.bridges: list[Bridge] = []
        self._folder = folder
        keys = {"aws_access_key_id": "x", "aws_secret_access_key": "x"}
        self.sqs = boto3.client("sqs", "us-east-1", endpoint_url=cluster.endpoints[cluster.regions[0]], **keys)

    def bridge(self, broker: Broker, options: str, prelude: str = "") -> Bridge:
        """``prelude``: Python code that runs in the bridge's process first."""
        arguments = ["--data", str(self.cluster.data_dir), "--brokers", broker.address, *options.split()]
        self.bridges.append(Bridge(arguments, self._folder / f"bridge-{len(self.bridges)}.log", prelude))
        return self.bridges[-1]

    def queue(self, *, fifo: bool = False, **attributes: str) -> str:
        name = secrets.token_hex(4) + ".fifo" * fifo
        self.sqs.create_queue(QueueName=name, Attributes=attributes | ({"FifoQueue": "true"} if fifo else {}))
        return name

    def url(self, queue: str) -> str:
        return self.sqs.get_queue_url(QueueName=queue)["QueueUrl"]

    def send(self, queue: str, *bodies: str) -> None:
        entries = [{"Id": str(place), "MessageBody": body} for place, body in enumerate(bodies)]
        assert not self.sqs.send_message_batch(QueueUrl=self.url(queue), Entries=entries).get("Failed")

    def state(self, queue: str) -> dict[str, Any]:
        return self.cluster.admin.get(routes.BRIDGE_QUEUE.path, {"queue": queue})

    def take(self, queue: str, count: int) -> list[dict[str, Any]]:
        """Receives and deletes so many messages."""
        url, taken = self.url(queue), []
        options = {"WaitTimeSeconds": 1, "MessageAttributeNames": ["All"], "AttributeNames": ["All"]}

        def has_all() -> bool:
            answer = self.sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=min(10, count - len(taken)), **options)
            for message in answer.get("Messages", []):
                self.sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
                taken.append(message)
            return len(taken) == count

        wait_for(has_all, WAIT_S, f"{count} messages")
        return taken

    def bodies(self, queue: str, count: int) -> list[str]:
        return [message["Body"] for message in self.take(queue, count)]
