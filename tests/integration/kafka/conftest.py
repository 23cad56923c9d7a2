from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.kafka.brokers import NOIDA, TANSU, Broker, yours_or
from tests.integration.kafka.site import Site


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("kafka"), regions=["a", "b", "c"], port=0) as cluster:
        yield cluster


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    yield from yours_or(NOIDA, tmp_path)


@pytest.fixture
def broker_with_topic_ids(tmp_path: Path) -> Iterator[Broker]:
    yield from yours_or(TANSU, tmp_path)


@pytest.fixture
def site(cluster: LocalCluster, tmp_path: Path) -> Iterator[Site]:
    site = Site(cluster, tmp_path)
    yield site
    for bridge in site.bridges:
        bridge.kill()
        print(bridge.log.read_text(), end="")
    site.sqs.close()
