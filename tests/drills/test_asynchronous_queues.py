"""An asynchronous queue in real processes: a planned stop loses nothing, and the metric counts what a kill loses."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.distances import link_name
from shadowq_tools.local_cluster.latency_relay import RelayedLink
from shadowq_tools.local_cluster.relayed_cluster import RelayedCluster
from tests.backups import Place, shadowq
from tests.distant_regions import links_on_a_line
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

PLACES_MS = {"home": 0, "b": 80, "c": 90}
LINKS = links_on_a_line(PLACES_MS)
CUT_OFF = LINKS | {link_name("home", other): RelayedLink(round_trip_ms=3_600_000) for other in "bc"}
ATTEMPTS_MAX = 5


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RelayedCluster]:
    with RelayedCluster(tmp_path_factory.mktemp("async"), LINKS, regions=PLACES_MS) as running:
        wait_for(running.is_upgraded, 60)
        yield running


def send_through(cluster: RelayedCluster, name: str, event: Callable[[], object]) -> list[str]:
    """Sends to a new queue at home until ``event`` makes a send fail. Returns the acknowledged bodies."""
    tags = {"shadowq:acknowledge": "first", "shadowq:preferred-primary-region": "home", "shadowq:shadow-factor": "2"}
    patient = make_client(cluster.endpoints["home"])
    url = patient.create_queue(QueueName=name, tags=tags)["QueueUrl"]
    patient.send_message(QueueUrl=url, MessageBody="first")
    sqs, acknowledged = (
        make_client(cluster.endpoints["home"], read_timeout=5, retries={"total_max_attempts": 1}),
        ["first"],
    )
    with ThreadPoolExecutor() as pool, suppress(BotoCoreError, ClientError):
        for number in count():
            sqs.send_message(QueueUrl=url, MessageBody=str(number))
            acknowledged.append(str(number))
            if number == 10:
                happened = pool.submit(event)
    happened.result()
    return acknowledged


def receive_all(cluster: RelayedCluster, name: str) -> set[str]:
    sqs, bodies = make_client(cluster.endpoints["b"]), []
    url = sqs.get_queue_url(QueueName=name)["QueueUrl"]
    while messages := sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, VisibilityTimeout=3_600).get(
        "Messages"
    ):
        bodies += [message["Body"] for message in messages]
    assert len(bodies) == len(set(bodies))
    return set(bodies)


def counted(cluster: RelayedCluster) -> float:
    pages = b"".join(cluster.client(f"node-{region}").get_bytes("/metrics") for region in PLACES_MS).decode()
    return sum(map(float, re.findall(r"^shadowq_node_messages_lost_total (\S+)", pages, re.MULTILINE)))


def test_a_planned_stop_and_a_backup_lose_nothing(cluster: RelayedCluster, tmp_path: Path) -> None:
    acknowledged = send_through(cluster, "planned", lambda: cluster.restart("manager-home"))
    place = Place(tmp_path, "--data", cluster.data_dir)
    place.backup("create")
    place.restore("--suffix", "2")
    assert receive_all(cluster, "planned2") == receive_all(cluster, "planned") >= set(acknowledged)
    assert counted(cluster) == 0
    for more, value in (((), "first"), (("--acknowledge", "majority"), "majority")):
        assert shadowq("shards", "planned2", *more, "--data", cluster.data_dir)["attributes"]["Acknowledge"] == value


def lose_home(cluster: RelayedCluster, name: str) -> int:
    """Returns how many acknowledged messages are lost."""
    acknowledged = send_through(cluster, name, lambda: cluster.set_links(CUT_OFF))
    cluster.kill("manager-home", "node-home")
    cluster.set_links(LINKS)
    lost = set(acknowledged) - receive_all(cluster, name)
    assert lost == set(acknowledged[len(acknowledged) - len(lost) :]), "only the last ones"
    print(f"{len(lost)} of {len(acknowledged)} acknowledged messages are lost")
    cluster.restart("node-home")
    cluster.restart("manager-home")
    return len(lost)


def test_the_metric_equals_what_the_loss_of_a_region_loses(cluster: RelayedCluster) -> None:
    """On a busy machine the owner may be waiting for the majority when it is cut off. Then the test tries again."""
    lost = next(filter(None, (lose_home(cluster, f"killed{attempt}") for attempt in range(ATTEMPTS_MAX))))
    assert wait_for(lambda: counted(cluster), 60) == lost
    wait_for(lambda: re.search(rf"killed\d has lost {lost} messages", cluster.log_path("node-home").read_text()), 60)
