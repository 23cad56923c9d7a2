"""tomodachi, a framework for services that talk through SNS and SQS."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.integration.conformance.conftest import Bench

from .conftest import HERE, Clients, run

pytestmark = pytest.mark.timeout(900)


@pytest.mark.long
def test_a_service_subscribes_and_publishes(clients: Clients, endpoint: str, tmp_path: Path) -> None:
    python, environment = clients.python("tomodachi")
    environment |= {"AWS_ENDPOINT_URL": endpoint, "PREFIX": f"{next(Bench.names)}-"}
    shutil.copy(HERE / "run_tomodachi.py", tmp_path / "orders.py")
    output = run([*python, "-m", "tomodachi", "run", "--production", "orders.py"], environment, tmp_path)
    arrived = json.loads(output.partition("arrived:")[2].splitlines()[0])
    arrived.remove("large")
    assert arrived == ["paid", "sent"]
