"""Compares a publish to a topic with a send to each of its queues, in three regions that are 40 ms apart.

Needs root on Linux, and takes about three minutes. The targets: a publish takes one round trip, a waiting consumer has
its copy within three, and a fan-out to ten queues takes no more CPU time than ten sends. The exit status is 1 if a call
fails, or a copy is missing or repeated. It does not depend on the targets. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import hmac
import itertools
import multiprocessing
import random
import re
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

import uvloop

from benchmarks.fleet.clients import Dialer, _RegionalClient
from benchmarks.fleet.clusters import ShadowQ
from benchmarks.fleet.testbed import NICENESS, ROUND_TRIP_MS, new_network
from benchmarks.fleet.workload import BATCH, BODY_BYTES
from benchmarks.harness.command_line import exit_status, hardware, positive, print_head, print_row, processes_for
from benchmarks.harness.measuring import Timings, cpu_seconds
from benchmarks.harness.network import REGIONS, die_with_parent, raise_priority
from benchmarks.harness.network_cluster import NotYet, wait_until
from shadowq.protocol.topics import TOPIC_PREFIX

HOME, AWAY, THIRD = REGIONS
"""The topics are in the first region. Publishers call from the first two in turn."""
PUBLISH, SEND = WAYS = "publish", "send"
CONSUMERS = 4
"""Each queue has so many, so that one of them waits while the others are answered."""
CONNECTIONS = 100
"""Each region has so many for sends and deletes, and a fifth as many for publishes."""
WARM_UP_S = 1.0
SETTLE_S = 0.3
"""A round ends this long after its last delete. So it pays for the entry which says that its copies were delivered."""
DRAIN_S_MAX = 30.0
_NUMBER = re.compile(r"#(\d+)#")


class Queue(NamedTuple):
    name: str
    home: str
    consumed_in: str


class Topic(NamedTuple):
    name: str
    queues: list[Queue]


PLACES = (HOME, HOME), (AWAY, AWAY), (THIRD, THIRD), (THIRD, AWAY)
TIMED = Topic("timed", [Queue(f"timed-{home}-{consumed_in}", home, consumed_in) for home, consumed_in in PLACES])
"""This topic has a queue in each region, and one whose consumers are in another region."""
WIDE = Topic("wide", [Queue(f"wide-{number}", home, home) for number, home in enumerate((REGIONS * 4)[:10])])


@dataclass
class Round:
    """Times are in seconds from the start of a call, by the caller's region and the queue."""

    acknowledged: dict[tuple[str, Queue], list[float]] = field(default_factory=lambda: defaultdict(list))
    received: dict[tuple[str, Queue], list[float]] = field(default_factory=lambda: defaultdict(list))
    cpu_ms: dict[str, float] = field(default_factory=dict)
    """What the managers and the nodes have used for each fan-out."""
    cores: float = 0.0


Rounds = Mapping[str, list[Round]]
"""The rounds of each way, in pairs that have the same arrivals."""


class SnsClient(_RegionalClient):
    """It speaks the Query protocol, as SDKs do with SNS. botocore's signer would add its own time to each publish."""

    async def ask(self, action: str, parameters: Mapping[str, str]) -> str:
        form = urlencode({"Action": action, "Version": "2010-03-31", **parameters})
        return (await self.call_encoded(action, form.encode())).decode()

    def _signed_head(self, operation: str, body: bytes) -> bytes:
        signer, now = self._dialer.credentials.signer, time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        kind = "application/x-www-form-urlencoded; charset=utf-8"
        headers = {"content-type": kind, "host": f"{self.host}:{self.port}", "x-amz-date": now}
        names, scope = ";".join(headers), f"{now[:8]}/{signer.region}/sns/aws4_request"
        signed = "".join(f"{name}:{value}\n" for name, value in headers.items())
        request = f"POST\n/\n\n{signed}\n{names}\n{hashlib.sha256(body).hexdigest()}"
        text = f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        digest = f"AWS4{signer.secret}".encode()
        for part in (*scope.split("/"), text):
            digest = hmac.digest(digest, part.encode(), "sha256")
        fields = f"Credential={signer.key}/{scope}, SignedHeaders={names}, Signature={digest.hex()}"
        headers["authorization"] = f"AWS4-HMAC-SHA256 {fields}"
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"POST / HTTP/1.1\r\n{lines}{self._head_end}".encode()


async def create(dialer: Dialer, topic: Topic, *, raw: bool) -> str:
    """Creates the topic with its queues and subscriptions, and returns its ARN. It may be repeated."""

    async def subscribe(queue: Queue) -> None:
        async with _RegionalClient(dialer, queue.home, 1) as sqs:
            await sqs.create_queue(queue.name, PreferredPrimaryRegion=queue.home, VisibilityTimeout="600")
            await sqs.receive(queue.name)  # A queue gets its owner when it is first used.
            found = await sqs.call("GetQueueAttributes", {"QueueUrl": queue.name, "AttributeNames": ["QueueArn"]})
        delivery = {"Attributes.entry.1.key": "RawMessageDelivery", "Attributes.entry.1.value": str(raw).lower()}
        target = {"TopicArn": arn, "Protocol": "sqs", "Endpoint": found["Attributes"]["QueueArn"]}
        await sns.ask("Subscribe", target | delivery)

    async with SnsClient(dialer, HOME, len(topic.queues)) as sns:
        place = {"Tags.member.1.Key": "shadowq:preferred-primary-region", "Tags.member.1.Value": HOME}
        (arn,) = re.findall("<TopicArn>(.+)</TopicArn>", await sns.ask("CreateTopic", {"Name": topic.name} | place))
        await asyncio.gather(*map(subscribe, topic.queues))
    return arn


def require_homes(cluster: ShadowQ) -> None:
    """Raises NotYet unless every topic and queue has its owner and its primary in its own region."""
    found = {one["name"]: (one["owner"], one["primary"]) for one in cluster.queues()}
    for topic in TIMED, WIDE:
        for name, home in (TOPIC_PREFIX + topic.name, HOME), *(queue[:2] for queue in topic.queues):
            if found[name] != (f"manager-{home}", f"node-{home}"):
                raise NotYet(f"{name} belongs in {home}, but has {found[name]}")


class Load:
    """The publishers and consumers of one topic. A failed call ends the run."""

    def __init__(self, dialer: Dialer, topic: Topic, arn: str, pids: Mapping[str, int]) -> None:
        self._dialer, self._topic, self._arn, self._pids = dialer, topic, arn, pids
        self._sqs = {region: _RegionalClient(dialer, region, CONNECTIONS) for region in REGIONS}
        self._sns = {region: SnsClient(dialer, region, CONNECTIONS // 5) for region in (HOME, AWAY)}
        self._numbers = itertools.count()
        self._awaited: dict[tuple[int, Queue], asyncio.Future[tuple[float, str]]] = {}
        """Each copy that is under way gets the time of its arrival, and its receipt handle."""

    async def compare(self, rates: Sequence[float], rounds: int, seconds: float) -> dict[float, Rounds]:
        """The ways take turns in the order A B, B A, so that a drift of the machine favours neither."""
        found: dict[float, Rounds] = {rate: {way: [] for way in WAYS} for rate in rates}
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            for client in (*self._sqs.values(), *self._sns.values()):
                await stack.enter_async_context(client)
            consumers = [tasks.create_task(self._consume(queue)) for queue in self._topic.queues * CONSUMERS]
            for way in WAYS:
                await self._round(way, arrivals(max(rates), WARM_UP_S, seed=0))
            for number, rate in itertools.product(range(rounds), rates):
                for way in reversed(WAYS) if number % 2 else WAYS:
                    found[rate][way].append(await self._round(way, arrivals(rate, seconds, seed=number)))
            for consumer in consumers:
                consumer.cancel()
        return found

    async def _round(self, way: str, arrivals_s: Sequence[float]) -> Round:
        result, began_s, before = Round(), time.perf_counter(), self._cpu_seconds()
        try:
            async with asyncio.timeout(arrivals_s[-1] + DRAIN_S_MAX), asyncio.TaskGroup() as tasks:
                for due_s, region in zip(arrivals_s, itertools.cycle(self._sns)):
                    await asyncio.sleep(began_s + due_s - time.perf_counter())
                    tasks.create_task(self._fan_out(way, region, result))
        except TimeoutError as error:
            raise RuntimeError(f"a round is not over in time, and {len(self._awaited)} copies are missing") from error
        await asyncio.sleep(SETTLE_S)
        used = {kind: seconds - before[kind] for kind, seconds in self._cpu_seconds().items()}
        result.cpu_ms = {kind: 1000 * seconds / len(arrivals_s) for kind, seconds in used.items()}
        result.cores = sum(used.values()) / (time.perf_counter() - began_s)
        return result

    async def _fan_out(self, way: str, region: str, result: Round) -> None:
        """Brings one message to every queue, and deletes each copy when a consumer has it."""
        number, queues, began_s = next(self._numbers), self._topic.queues, time.perf_counter()
        body = f"#{number}#".ljust(BODY_BYTES, "x")

        async def publish() -> None:
            await self._sns[region].ask("Publish", {"TopicArn": self._arn, "Message": body})
            for queue in queues:
                result.acknowledged[region, queue].append(time.perf_counter() - began_s)

        async def send(queue: Queue) -> None:
            await self._sqs[region].send(queue.name, body)
            result.acknowledged[region, queue].append(time.perf_counter() - began_s)

        async def finish(queue: Queue) -> None:
            received_s, handle = await copies[queue]
            result.received[region, queue].append(received_s - began_s)
            await self._sqs[queue.consumed_in].delete(queue.name, handle)

        copies = {queue: asyncio.get_running_loop().create_future() for queue in queues}
        self._awaited |= {(number, queue): copy for queue, copy in copies.items()}
        await asyncio.gather(*([publish()] if way == PUBLISH else map(send, queues)), *map(finish, queues))

    async def _consume(self, queue: Queue) -> None:
        async with _RegionalClient(self._dialer, queue.consumed_in, 1) as client:
            while True:
                for message in await client.receive(queue.name, BATCH, wait_s=20):
                    (number,) = _NUMBER.findall(message["Body"])
                    if (copy := self._awaited.pop((int(number), queue), None)) is None:
                        raise RuntimeError(f"{queue.name} has delivered message {number} twice")
                    copy.set_result((time.perf_counter(), message["ReceiptHandle"]))

    def _cpu_seconds(self) -> dict[str, float]:
        pids = self._pids.items()
        return {kind: sum(cpu_seconds(pid) for name, pid in pids if kind in name) for kind in ("manager", "node")}


def arrivals(rate: float, seconds: float, seed: int) -> list[float]:
    """Returns random times, equally many in each round. Each publisher gets one at least."""
    chance = random.Random(seed)
    return sorted(chance.uniform(0, seconds) for _ in range(max(2, round(rate * seconds))))


def quantiles(samples: Sequence[Sequence[float]]) -> str:
    timings = Timings(list(itertools.chain(*samples)))
    median_ms = timings.quantile_ms(0.5)
    return f"{median_ms:.0f} / {timings.quantile_ms(0.95):.0f} ({median_ms / ROUND_TRIP_MS:.1f})"


def print_times(found: Mapping[float, Rounds]) -> None:
    legend = "Milliseconds from the start of the call: median / p95 (the median in round trips)."
    print(f"\nUntil the acknowledgement. The topic and the send's queue are in {HOME}. {legend}\n")
    print_head("a second", "called in", *WAYS)
    for (rate, rounds), region in itertools.product(found.items(), (HOME, AWAY)):
        cells = (quantiles([one.acknowledged[region, TIMED.queues[0]] for one in rounds[way]]) for way in WAYS)
        print_row(f"{rate:g}", region, *cells)
    print(f"\nUntil a waiting consumer has the message. {legend}\n")
    print_head("a second", "called in", "queue in", "consumer in", *WAYS)
    for (rate, rounds), region, queue in itertools.product(found.items(), (HOME, AWAY), TIMED.queues):
        cells = (quantiles([one.received[region, queue] for one in rounds[way]]) for way in WAYS)
        print_row(f"{rate:g}", region, queue.home, queue.consumed_in, *cells)


def print_costs(found: Mapping[float, Rounds]) -> None:
    print("\nThe servers' CPU time to bring a message to ten queues, and to receive and delete it there. Medians.\n")
    print_head("a second", "way", "managers, ms", "nodes, ms", "cores", "received, ms", "of ten sends (range)")
    for rate, rounds in found.items():
        for way in WAYS:
            pairs = zip(rounds[way], rounds[SEND], strict=True)
            ratios = [sum(one.cpu_ms.values()) / sum(sends.cpu_ms.values()) for one, sends in pairs]
            print_row(
                f"{rate:g}",
                way,
                *(f"{statistics.median(one.cpu_ms[kind] for one in rounds[way]):.1f}" for kind in ("manager", "node")),
                f"{statistics.median(one.cores for one in rounds[way]):.2f}",
                quantiles([times for one in rounds[way] for times in one.received.values()]),
                f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})" if way == PUBLISH else "",
            )


def generate(dialer: Dialer, cluster: ShadowQ, arns: Mapping[str, str], options: argparse.Namespace) -> None:
    """The clients have a process of their own, which does not wait for the servers' cores."""
    die_with_parent()
    raise_priority(NICENESS)
    for topic, rates, show in (TIMED, options.latency_rates, print_times), (WIDE, options.cpu_rates, print_costs):
        if rates:
            load = Load(dialer, topic, arns[topic.name], cluster.pids)
            show(uvloop.run(load.compare(rates, options.rounds, options.seconds)))


def run(options: argparse.Namespace) -> bool:
    with new_network() as network, processes_for("topics", network, options.keep) as processes:
        print(f"{hardware()}.", flush=True)
        cluster, arns = ShadowQ(processes), {}
        dialer = Dialer(network, cluster.credentials)

        def create_topics() -> None:
            cluster.create({})  # This creates the access key.
            arns.update({one.name: uvloop.run(create(dialer, one, raw=options.raw)) for one in (TIMED, WIDE)})

        for region in REGIONS:
            cluster.start(region)
        for step in cluster.require_whole, create_topics, cluster.leaders, lambda: require_homes(cluster):
            wait_until(processes, step)
        child = multiprocessing.get_context("fork").Process(target=generate, args=(dialer, cluster, arns, options))
        child.start()
        try:
            child.join()
        finally:
            child.kill()
            child.join()
        processes.check()
        require_homes(cluster)
        return child.exitcode == 0


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.topics", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--latency-rates", nargs="*", type=positive, default=[4, 50], metavar="N", help="a second (default: 4 50)")
    add("--cpu-rates", nargs="*", type=positive, default=[10, 50], metavar="N", help="a second (default: 10 50)")
    add("--rounds", type=int, choices=range(1, 101), default=6, metavar="N", help="of each way and rate (default: 6)")
    add("--seconds", type=positive, default=2.5, help="of a round (default: 2.5)")
    add("--raw", action="store_true", help="subscribe with raw delivery, instead of SNS's envelope")
    add("--keep", type=Path, metavar="DIR", help="keep the logs and the data there")
    options = parser.parse_args()
    return exit_status(lambda: run(options))


if __name__ == "__main__":
    sys.exit(main())
