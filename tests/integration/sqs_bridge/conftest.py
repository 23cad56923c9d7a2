from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.kafka.site import Bridge
from tests.integration.sqs_bridge.servers import WAIT_S, Server, Sqs
from tests.waiting import wait_for


@pytest.fixture(autouse=True)
def credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only ones that boto3 can find."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    path = tmp_path / "credentials"
    path.write_text("[default]\naws_access_key_id = FIRSTKEY\naws_secret_access_key = x\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(path))
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("BOTO_CONFIG", os.devnull)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    return path


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("cluster"), regions=["a", "b", "c"], port=0, encrypts=True) as cluster:
        wait_for(cluster.is_upgraded, WAIT_S)
        yield cluster


@pytest.fixture
def here(cluster: LocalCluster) -> Sqs:
    return Sqs(cluster.endpoints["a"])


@pytest.fixture(scope="module")
def shared_moto() -> Iterator[Server]:
    with closing(Server("moto")) as server:
        yield server


@pytest.fixture
def moto(shared_moto: Server) -> Server:
    shared_moto.faults()
    return shared_moto


@pytest.fixture
def shadowq(tmp_path: Path) -> Iterator[Server]:
    with closing(Server("shadowq", tmp_path / "second")) as server:
        server.call("ListQueues")
        yield server


@pytest.fixture
def bridge(cluster: LocalCluster, tmp_path: Path) -> Iterator[Callable[[str], Bridge]]:
    started: list[Bridge] = []

    def start(options: str) -> Bridge:
        arguments = ["--data", str(cluster.data_dir), "--visibility-timeout", "6", *options.split()]
        started.append(Bridge(arguments, tmp_path / f"bridge-{len(started)}.log", ""))
        return started[-1]

    yield start
    for one in started:
        one.kill()
        print(one.log.read_text()[-2000:], end="")
