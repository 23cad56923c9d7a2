"""``shadowq pause`` and ``shadowq unpause`` on real processes, through a failover and a restart of everything."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import boto3
import pytest

from distribution_manager.core.etcd.records import token_digest
from shadowq.admin import routes
from shadowq.client.admin import ClusterError
from shadowq_tools.cli.program import main
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests import faults
from tests.integration.conformance.conftest import make_client
from tests.integration.tasks.client import Queue, bodies
from tests.waiting import wait_for


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("pause"), port=0) as running:
        yield running


@pytest.fixture(scope="module")
def clients(cluster):
    with ExitStack() as stack:
        urls = cluster.endpoints.values()
        yield [stack.enter_context(closing(make_client(boto3.session.Session(), url))) for url in urls]


@pytest.fixture
def shadowq(cluster, capsys):
    """Runs a command. Returns its output, or its error."""

    def run(*arguments):
        local = [] if "--manager" in arguments else ["--data", str(cluster.data_dir)]
        failed = main([*map(str, arguments), *local])
        out, err = capsys.readouterr()
        return err if failed else json.loads(out) if "--json" in arguments else out

    return run


def received(sqs, queue):
    url = sqs.get_queue_url(QueueName=queue.name)["QueueUrl"]
    return sqs.receive_message(QueueUrl=url, VisibilityTimeout=0).get("Messages", [])


def test_no_receive_that_starts_after_the_acknowledgement_gets_a_message(clients, shadowq):
    queue, ended, got_s = Queue(clients[0], Shards=3), threading.Event(), []
    for number in range(20):
        queue.send(str(number))

    def consume(sqs):
        while not ended.is_set():
            began_s = time.monotonic()
            if received(sqs, queue):
                got_s.append(began_s)

    with ThreadPoolExecutor() as pool:
        consumers = [pool.submit(consume, sqs) for sqs in clients]
        try:
            for _ in range(5):
                got_s.clear()
                wait_for(lambda: len(got_s) > 5, 30, "messages")
                assert shadowq("pause", queue.name, "--json")["pause"]
                paused_s = time.monotonic()
                assert [received(sqs, queue) for sqs in 3 * clients] == 9 * [[]]
                assert max(got_s) < paused_s
                assert shadowq("unpause", queue.name, "--json")["pause"] is None
        finally:
            ended.set()
        for consumer in consumers:
            consumer.result()


def test_a_pause_names_its_author_and_stays_text(cluster, clients, shadowq, tmp_path):
    queue, manager = Queue(clients[0]), next(iter(cluster.addresses("link").values()))
    for name, role in (("otto", "operate"), ("rita", "read")):
        cluster.admin.add_operator(name, {"role": role, "token_sha256": token_digest(f"sqop_{5 * name}")})
        (tmp_path / name).write_text(f"sqop_{5 * name}")
    command = ["pause", queue.name, "--for", "1h", "--reason", "bad\nrelease \u202e", "--manager", manager]
    assert "this needs operate" in shadowq(*command, "--secret-file", tmp_path / "rita")
    first, second = shadowq(*command, "--secret-file", tmp_path / "otto").splitlines()
    assert first.startswith(f"{queue.name} is paused by operator otto since 20")
    assert (first.endswith(": bad\\nrelease \\u202e"), second) == (True, f"To resume it: shadowq unpause {queue.name}")
    assert 3599 <= int(queue.get("PausedUntil")) - int(queue.get("PausedAt")) <= 3601
    assert "at most 5 per second" in shadowq("unpause", queue.name, "--max-rate", 5)
    lifted = shadowq("unpause", queue.name, "--max-rate", 0)
    assert lifted == f"{queue.name} delivers messages\nIts MaxRate was 5.\n"
    assert "configure version 2, paused until 20" in shadowq("log", queue.name)
    lines = cluster.admin.read_log(queue.name, {})
    changes = [(one["key"], one["settings"]["pause"]) for one in lines if one.get("operation") == "configure"]
    by_operators = [(key, pause and pause["reason"]) for key, pause in changes if key]
    assert by_operators[:2] == [("operator otto", "bad\nrelease \u202e"), ("a holder of the cluster's secret", None)]


@pytest.mark.parametrize("kind", [{}, {"fifo": True}, {"Shards": 3}], ids=str)
def test_sends_bring_no_waiting_receive_into_the_log(cluster, clients, kind):
    queue = Queue(clients[0], Paused=True, **kind)
    with ThreadPoolExecutor() as pool:
        waiting = [pool.submit(queue.receive, 1, 20) for _ in range(3)]
        for number in range(30):
            queue.send(str(number), str(number) if "fifo" in kind else "")
        logs = [cluster.admin.read_log(queue.name, {"shard": str(shard)}) for shard in range(kind.get("Shards", 1))]
        receives = sum(line.get("operation") == "receive" for log in logs for line in log)
        queue.set(Paused=False)
        assert [len(one.result()) for one in waiting] == [1, 1, 1]
    assert receives <= 3 * len(logs)  # a receive's first attempt may go into the log


def test_a_late_repeat_undoes_nothing(cluster, clients):
    queue = Queue(clients[0])
    pause, unpause = (route({"queue": queue.name, "job": "one"}) for route in (routes.PAUSE, routes.UNPAUSE))
    assert [bool(cluster.admin.call(one)["pause"]) for one in (pause, unpause, pause)] == [True, False, False]


def test_mistakes_are_refused_and_change_nothing(cluster, clients, shadowq):
    queue = Queue(clients[0], Shards=2, Paused=True)
    assert "there is no queue 'missing'" in shadowq("pause", "missing")
    assert "in the future" in shadowq("pause", queue.name, "--until", "2020-01-01T00:00:00Z")
    assert "one shard" in shadowq("unpause", queue.name, "--max-rate", 5)
    assert cluster.admin.call(routes.SET_MAX_RATE({"queue": queue.name, "max_rate": 0}))["pause"]
    with pytest.raises(ClusterError, match="either until or seconds"):
        cluster.admin.call(routes.PAUSE({"queue": queue.name, "until": "1", "seconds": 1}))
    assert queue.get("Paused") == "true"


@pytest.mark.slow
def test_a_pause_survives_a_failover_a_restart_and_new_shards(cluster, clients, shadowq):
    queue = Queue(clients[0])
    shadowq("pause", queue.name)
    shadowq("shards", queue.name, "--set", 3)
    for number in range(30):
        queue.send(str(number))
    owner = cluster.admin.call(routes.STATUS({"queue": queue.name}))["queues"][0]["owner"]
    cluster.kill(owner)
    survivors = [sqs for region, sqs in zip(cluster.endpoints, clients, strict=True) if region not in owner]
    assert [received(sqs, queue) for sqs in survivors] == [[], []]
    cluster.kill(*(name for name in cluster.state.members if name != owner))
    faults.start_everything(cluster)
    assert [received(sqs, queue) for sqs in clients] == [[], [], []]

    def alarms():
        pages = (manager.get_bytes("/metrics").decode() for manager in cluster.admin.each().values())
        return "".join(pages).count(f'shadowq_queue_paused_retention_ratio{{queue="{queue.name}"')

    wait_for(lambda: alarms() == 3, 30, "a series for each shard")
    shadowq("unpause", queue.name)
    messages = queue.wait_for(30)
    assert sorted(map(int, bodies(messages))) == list(range(30))
    assert {one["Attributes"]["ApproximateReceiveCount"] for one in messages} == {"1"}
    wait_for(lambda: alarms() == 0, 30, "the end of the series")
