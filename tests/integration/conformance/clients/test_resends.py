"""The Go, Ruby, PHP and C++ clients lose an answer to each call: ``make test-resends``.

Each program of resends/ opens a connection with GetQueueAttributes. It sends a message, receives one, prints both ids,
and sets the visibility timeout to 1 s and then to 600 s.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from tests.integration.conformance.conftest import OWNER_REGION, Bench
from tests.integration.conformance.lost_answers import Resends, losing_first_copies

from .conftest import HERE, Clients, run

SOURCES = HERE / "resends"
CPP_SDK = HERE.parents[3] / ".aws-sdk-cpp"
GO_PATH = Path("/usr/share/gocode")
pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def need(program: str, folder: Path, library: str) -> None:
    if shutil.which(program) is None or not any(folder.glob(library)):
        pytest.skip(f"{program} or its AWS library is missing: run make test-resends")


@pytest.fixture(scope="module", params=["cpp", "go", "php async_aws", "php libcurl", "ruby legacy", "ruby standard"])
def program(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    language, *options = request.param.split()
    built = str(tmp_path_factory.mktemp("client") / language)
    match language:
        case "cpp":
            need("g++", CPP_SDK, "include/aws/sqs")
            paths = [f"-I{CPP_SDK}/include", f"-L{CPP_SDK}/lib", f"-Wl,-rpath,{CPP_SDK}/lib"]
            libraries = ["-laws-cpp-sdk-sqs", "-laws-cpp-sdk-core", "-laws-crt-cpp"]
            run(["g++", "-std=c++17", "-o", built, "client.cpp", *paths, *libraries], os.environ, SOURCES)
        case "go":
            need("go", GO_PATH, "src/github.com/aws/aws-sdk-go-v2")
            environment = os.environ | {"GO111MODULE": "off", "GOPATH": str(GO_PATH)}
            run(["go", "build", "-o", built, "client.go"], environment, SOURCES)
        case "php":
            need("php", Path("/usr/share/php"), "AsyncAws/Sqs")
            return ["php", f"{options[0]}.php"]
        case "ruby":
            need("ruby", Path("/usr/share/rubygems-integration/all/gems"), "aws-sdk-core-*")
            return ["ruby", "client.rb", *options]
    return [built]


@pytest.mark.parametrize("keeps_alive", [True, False], ids=["kept alive", "new connections"])
@pytest.mark.parametrize("shards", [1, 3])
def test_resends_count_once_if_they_have_an_id(
    program: list[str], keeps_alive: bool, shards: int, clients: Clients, benches: dict[str, Bench]
) -> None:
    bench = benches["json"]
    url = bench.queue(VisibilityTimeout=600, Shards=shards)
    resends = Resends(bench.cluster.endpoints[OWNER_REGION], bench.endpoint)
    with losing_first_copies(resends, keeps_alive=keeps_alive) as endpoint:
        sent, received = run([*program, endpoint, url], clients.environment(), SOURCES).split()
    assert len(resends.lost) == 4
    has_ids = all("-sdk-invocation-id" in " ".join(headers) for headers in resends.lost.values())
    assert has_ids == ("async_aws.php" not in program)
    if has_ids:
        assert sent == received
        resends.repeat(list(resends.lost)[:-1])
    assert not bench.sqs.receive_message(QueueUrl=url, WaitTimeSeconds=2).get("Messages")
    assert bench.attributes(url)["ApproximateNumberOfMessagesNotVisible"] == ("1" if has_ids else "2")
