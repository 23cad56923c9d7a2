"""The learned forecast in a real manager."""

from __future__ import annotations

import re
import sys
import time
from contextlib import closing
from itertools import cycle
from pathlib import Path

import pytest

from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests.waiting import wait_for


@pytest.mark.long
@pytest.mark.skipif(sys.version_info >= (3, 15), reason="onnxruntime has no build for Python 3.15")
def test_a_noisy_queue_chooses_the_learned_forecast(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usual = Commands.manager
    settings = ["--learned-forecast", "--promotion-window-s=1", "--promotion-horizon-s=3"]
    monkeypatch.setattr(Commands, "manager", lambda *arguments: [*usual(*arguments), *settings])
    with LocalCluster(tmp_path, regions=["a"], port=0) as cluster, closing(make_client(cluster.endpoints["a"])) as sqs:
        busy, _ = (sqs.create_queue(QueueName=name)["QueueUrl"] for name in ("busy", "idle"))
        sizes = cycle([10, 2, 7, 1, 9, 4, 3])

        def page_with_the_choice() -> str:
            entries = [{"Id": str(place), "MessageBody": "x"} for place in range(next(sizes))]
            sqs.send_message_batch(QueueUrl=busy, Entries=entries)
            time.sleep(0.9)
            page = cluster.admin.get_bytes("/metrics").decode()
            return page if 'shadowq_forecast_queues{model="learned"} 1' in page else ""

        page = wait_for(page_with_the_choice, 120)
    ((queue, peak),) = re.findall(r'shadowq_queue_message_rate_forecast{queue="(.*)"} (.*)', page)
    assert queue == "busy"
    assert 0 < float(peak) < 30
