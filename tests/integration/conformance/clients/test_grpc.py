"""The example worker, with gRPC's implementation in JavaScript."""

from __future__ import annotations

import shutil

import pytest

from tests.integration.conformance.clients.conftest import HERE, Clients, run
from tests.integration.workers.guarded import ADMIN, guarded_cluster


@pytest.mark.slow
def test_the_javascript_worker(clients: Clients, tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = clients.javascript()
    for path in ("docs/examples/grpc/worker.mjs", "shadowq/v1/tasks.proto"):
        shutil.copy(HERE.parents[3] / path, folder)
    environment = clients.environment({"AWS_ACCESS_KEY_ID": ADMIN[0], "AWS_SECRET_ACCESS_KEY": ADMIN[1]})
    with guarded_cluster(tmp_path_factory.mktemp("grpc")) as cluster:
        assert run(["node", "worker.mjs", *cluster.addresses("grpc").values()], environment, folder).endswith(
            "DONE HELLO\n"
        )
