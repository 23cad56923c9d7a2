"""Runs clients against SQS endpoints while a nemesis causes faults, and writes the history. README.md has the workload.

Model: each client makes one call at a time, and never repeats one. The nemesis runs shell commands.
Invariants: an invocation is written before its call begins. This file uses boto3, and nothing of ShadowQ.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, TextIO

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

VISIBILITY_S = 3
CALL_TIMEOUT_S = 5
FINAL_READ_S_MAX = 120
ABANDON_SHARE = 0.05
GROUPS = ("a", "b", "c")


class History:
    def __init__(self, file: TextIO) -> None:
        self._file = file
        self._lock = threading.Lock()
        self._origin = time.monotonic()
        self.numbers = itertools.count()

    def write(self, **event: Any) -> None:
        with self._lock:
            print(json.dumps({"time": time.monotonic() - self._origin, **event}), file=self._file, flush=True)


class Client:
    def __init__(self, process: int, sqs: Any, queue: str, history: History, seed: int) -> None:
        self.process, self.sqs, self.queue, self.history = process, sqs, queue, history
        self.url = sqs.get_queue_url(QueueName=queue)["QueueUrl"]
        self.random = random.Random(f"{seed}/{process}")
        self.sent = itertools.count()

    def work(self, stop: threading.Event, rate: float) -> None:
        while not stop.wait(self.random.expovariate(rate)):
            if self.random.random() < 0.5:
                self.send()
            else:
                self.consume(self.random.randint(1, 10), self.random.randint(0, 1), ABANDON_SHARE)

    def read_to_end(self) -> None:
        """Until all receives have been empty for longer than a visibility timeout."""
        began = busy = time.monotonic()
        while (now := time.monotonic()) < began + FINAL_READ_S_MAX:
            if self.consume(10, 1, 0) != 0:
                time.sleep(0.05)
                busy = time.monotonic()
            elif now > busy + VISIBILITY_S + 1:
                return

    def send(self) -> None:
        body = f"{self.process}-{next(self.sent)}"
        group = self.random.choice(GROUPS) if self.queue.endswith(".fifo") else None
        fifo = {"MessageGroupId": group, "MessageDeduplicationId": body} if group else {}
        self.call(
            "send", {"body": body, "group": group}, lambda answer: {"id": answer["MessageId"]}, MessageBody=body, **fifo
        )

    def consume(self, count: int, wait_s: int, abandon_share: float) -> int | None:
        """How many messages came. None after an error."""
        answer = self.call(
            "receive",
            {"visibility": VISIBILITY_S},
            lambda answer: [{"id": one["MessageId"], "body": one["Body"]} for one in answer.get("Messages", [])],
            MaxNumberOfMessages=count,
            VisibilityTimeout=VISIBILITY_S,
            WaitTimeSeconds=wait_s,
        )
        if answer is None:
            return None
        for message in answer.get("Messages", []):
            if self.random.random() >= abandon_share:
                self.call("delete", {"body": message["Body"]}, lambda _: None, ReceiptHandle=message["ReceiptHandle"])
        return len(answer.get("Messages", []))

    def call(self, f: str, value: Any, result: Callable[[Any], Any], **request: Any) -> Any:
        """The server's answer. None after an error."""
        names = {"op": next(self.history.numbers), "process": self.process, "f": f, "queue": self.queue}
        self.history.write(type="invoke", **names, value=value)
        try:
            answer = getattr(self.sqs, f"{f}_message")(QueueUrl=self.url, **request)
        except (BotoCoreError, ClientError) as error:
            refused = isinstance(error, ClientError) and error.response["ResponseMetadata"]["HTTPStatusCode"] < 500
            refused |= "(RequestThrottled)" in str(error)
            self.history.write(type="fail" if refused else "info", **names, error=str(error))
            return None
        self.history.write(type="ok", **names, value=result(answer))
        return answer


def nemesis(options: argparse.Namespace, history: History, stop: threading.Event) -> None:
    """Each fault once, in random order, and so on until the time is over. Every fault is healed, also after Ctrl-C."""

    def shell(command: str) -> None:
        with suppress(OSError):  # a full disk, or a closed terminal
            history.write(type="info", process="nemesis", value=command)
            print(f"nemesis: {command}", file=sys.stderr)
        subprocess.run(command, shell=True, check=True, stdout=subprocess.DEVNULL, start_new_session=True)

    chance, end = random.Random(options.seed), time.monotonic() + options.seconds
    waiting: list[list[str]] = []
    while time.monotonic() < end and not stop.wait(options.interval * chance.uniform(0.5, 1.5)):
        if waiting := waiting or chance.sample(options.fault, len(options.fault)):
            cause, heal = waiting.pop()
            try:
                shell(cause)
                stop.wait(options.interval * chance.uniform(0.5, 1.5))
            finally:
                shell(heal)


def run(options: argparse.Namespace, cleanup: ExitStack) -> None:
    history = History(cleanup.enter_context(options.history.open("w", encoding="utf-8")))
    config = Config(connect_timeout=CALL_TIMEOUT_S, read_timeout=CALL_TIMEOUT_S, retries={"total_max_attempts": 1})
    servers = [boto3.client("sqs", endpoint_url=url, config=config) for url in options.endpoint]
    name = f"jepsen-{uuid.uuid4().hex[:8]}"
    queues = {name: {}, f"{name}.fifo": {"FifoQueue": "true"}}
    for queue, attributes in queues.items():
        url = servers[0].create_queue(QueueName=queue, Attributes=attributes)["QueueUrl"]
        cleanup.callback(servers[0].delete_queue, QueueUrl=url)
    places = itertools.product(range(options.clients), servers, queues)
    clients = [Client(process, sqs, queue, history, options.seed) for process, (_, sqs, queue) in enumerate(places)]
    stop = threading.Event()
    with ThreadPoolExecutor(len(clients) + 1) as pool:
        working = [pool.submit(client.work, stop, options.rate) for client in clients]
        try:
            pool.submit(nemesis, options, history, stop).result()  # no signal interrupts another thread
        finally:
            stop.set()
        for work in working:
            work.result()
        list(pool.map(Client.read_to_end, clients[: len(queues)]))


def main() -> None:
    parser = argparse.ArgumentParser(description="Writes a history for check.py. Credentials are found as by boto3.")
    parser.add_argument("history", type=Path, help="the file to write")
    parser.add_argument("--endpoint", action="append", required=True, metavar="URL", help="may be repeated")
    parser.add_argument(
        "--fault",
        action="append",
        nargs=2,
        default=[],
        metavar=("CAUSE", "HEAL"),
        help="shell commands; may be repeated",
    )
    parser.add_argument("--seconds", type=float, default=60, help="how long faults are caused (default: 60)")
    parser.add_argument("--interval", type=float, default=4, help="mean seconds of a fault, and of a calm (default: 4)")
    parser.add_argument("--clients", type=int, default=2, help="for each endpoint and queue (default: 2)")
    parser.add_argument("--rate", type=float, default=10, help="rounds per second of each client (default: 10)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="repeats choices, not timing")
    options = parser.parse_args()
    if min(options.seconds, options.interval, options.clients, options.rate) <= 0:
        parser.error("--seconds, --interval, --clients and --rate must be above 0")
    print(f"seed {options.seed}", file=sys.stderr)
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # nohup
            signal.signal(number, signal.default_int_handler)
    try:
        with ExitStack() as cleanup:
            run(options, cleanup)
    except (OSError, ValueError, BotoCoreError, ClientError, subprocess.CalledProcessError, KeyboardInterrupt) as error:
        sys.exit(f"the test did not finish: {str(error) or 'interrupted'}")


if __name__ == "__main__":
    main()
