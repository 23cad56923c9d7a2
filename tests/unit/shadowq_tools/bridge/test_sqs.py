from __future__ import annotations

import math
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from unittest.mock import Mock

import pytest
from botocore.exceptions import ClientError
from prometheus_client import REGISTRY

from shadowq.protocol.limits import MIB
from shadowq.protocol.transfers import STORED, Message
from shadowq_tools.bridge.sqs.endpoint import CredentialsError, Endpoint, region_of
from shadowq_tools.bridge.sqs.ends import UnreachableError
from shadowq_tools.bridge.sqs.route import Route, Rules
from shadowq_tools.bridge.sqs.target_failover import FAILBACK_S, FAILOVER_S, Target, choose
from shadowq_tools.cli.program import build_parser
from shadowq_tools.migration.draining import HELD_BYTES_MAX, drain
from shadowq_tools.migration.plan import Found, Move
from tests.waiting import wait_for


@pytest.mark.parametrize(
    ("host", "region"),
    [
        ("sqs.eu-west-1.amazonaws.com", "eu-west-1"),
        ("sqs-fips.us-gov-west-1.amazonaws.com", "us-gov-west-1"),
        ("sqs.cn-north-1.amazonaws.com.cn", "cn-north-1"),
        ("sqs.us-east-2.api.aws", "us-east-2"),
        ("ap-south-1.queue.amazonaws.com", "ap-south-1"),
        ("vpce-0a-b1-us-east-1a.sqs.us-east-1.vpce.amazonaws.com", "us-east-1"),
        ("my-queue-1.example.org:9324", None),
    ],
)
def test_the_region_of_a_host(host: str, region: str | None) -> None:
    assert region_of(f"https://{host}") == region


def test_a_refusal_of_sts_names_the_endpoint_and_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = {"Error": {"Code": "AccessDenied", "Message": "no such role"}, "ResponseMetadata": {"HTTPStatusCode": 403}}
    monkeypatch.setattr("boto3.Session", Mock(side_effect=ClientError(answer, "AssumeRoleWithWebIdentity")))
    with pytest.raises(CredentialsError, match=r"for the-endpoint: .*\(no such role\): check the role"):
        Endpoint("the-endpoint").call("ListQueues")


def test_a_target_is_left_after_lasting_failures_and_used_again_after_a_while() -> None:
    first, second = targets = [Target(None), Target(None)]
    first.failed(-FAILOVER_S - 1, -FAILOVER_S - 1)
    first.stored(1)
    first.failed(-FAILOVER_S, -FAILOVER_S)
    assert choose(targets) is first
    first.failed(-1, 0)
    first.probed(0, FAILBACK_S - 1)
    assert choose(targets) is second
    first.probed(0, FAILBACK_S)
    assert choose(targets) is first


@pytest.mark.parametrize(("began_s", "is_down"), [(25, False), (2, True)], ids=["unrelated", "a silent retry"])
def test_two_errors_far_apart(began_s: int, is_down: bool) -> None:
    target = Target(None)
    target.failed(0, 0)
    target.probed(0, 10)
    target.failed(began_s, 25)
    assert target.is_down == is_down
    target.failed(50, 50)
    assert target.is_down == is_down


def test_the_lag_of_an_unreachable_source_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shadowq_tools.bridge.sqs.route.LAG_AGE_S_MAX", 0.2)
    monkeypatch.setattr("shadowq_tools.bridge.sqs.route.PROBE_INTERVAL_S", 0.01)
    source, stop, labels = Mock(), Event(), {"direction": "in", "topic": "unreachable", "queue": "q"}
    source.depth.return_value = 7
    with ThreadPoolExecutor() as threads:
        threads.submit(Route(source, [source], tuple(labels.values()), Rules(30), stop).measure)
        try:
            for error, expected in ((None, 7.0), (UnreachableError(), math.nan), (None, 7.0)):
                source.depth.side_effect = error
                shown = pytest.approx(expected, nan_ok=True)
                wait_for(lambda shown=shown: REGISTRY.get_sample_value("shadowq_bridge_lag", labels) == shown, 60)
        finally:
            stop.set()


def test_the_queues_of_a_migration_share_a_bound_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Targets are silent until the first progress report."""
    monkeypatch.setattr("signal.signal", lambda *_: None)
    batch, held, peaks, reported = [Message(str(n), str(n), "x" * MIB) for n in range(10)], [], [], Event()

    class Queue:
        name = "large"
        next_batch = list

        def __init__(self) -> None:
            self._batches, self._depth = iter([batch]), len(batch)

        def depth(self) -> int:
            return self._depth

        def receive(self, _visibility_s: int, wait_s: int) -> list[Message]:
            held.extend(messages := next(self._batches, []))
            peaks.append(len(held) * MIB)
            time.sleep(0 if messages else wait_s / 100)
            return messages

        def send(self, _source: str, messages: list[Message]) -> list[object]:
            reported.wait()
            return [STORED] * len(messages)

        def delete(self, receipts: list[str]) -> None:
            del held[: len(receipts)]
            self._depth -= len(receipts)

    drains = drain([(Queue(), Queue()) for _ in range(40)], 120, 0, lambda _: reported.set())
    assert [one.moved for one in drains] == [10] * 40
    assert max(peaks) <= HELD_BYTES_MAX


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("eu-west-1:123:q.fifo", "us-east-1:000:q.fifo"),
        ("eu-*:123:q", "us-east-1:000:q"),
        ("eu-west-?:1*:q*", "us-east-1:000:q*"),
        ("*:*:${aws:username}", "us-east-1:000:${aws:username}"),
        ("eu-west-1:*", "us-east-1:000:*"),
        ("eu-*", "us-east-1:000:*"),
        ("ap-*:123:q", None),
        ("eu-*:456:q", None),
        ("eu-west-1:123", None),
    ],
)
def test_arns_that_match_the_old_region_and_account_are_translated(old: str, new: str | None) -> None:
    ends = [Found(None, {"QueueArn": f"arn:aws:sqs:{place}:q"}, {}) for place in ("eu-west-1:123", "us-east-1:000")]
    assert Move("q", *ends, ()).translated(f'["arn:aws:sqs:{old}"]') == f'["arn:aws:sqs:{new or old}"]'


@pytest.mark.parametrize("route", ["q", "http://h/1/q", "q=http://h/1/q", "http://h=q", "http://h:99999/q=q", "h/q=q"])
def test_a_malformed_route_gets_one_line(route: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        build_parser().parse_args(["bridge", "--from-sqs", route])
    (line,) = capsys.readouterr().err.splitlines()
    assert " is not " in line
