"""A real Prometheus reads all managers, and answers the query of deploy/keda/ as it would for KEDA."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from urllib.error import HTTPError, URLError

import pytest
import yaml

from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.ports import LOOPBACK
from tests.drills.test_monitoring import WITHIN_S, Monitoring, configuration
from tests.integration.tasks.client import Queue, entry
from tests.waiting import wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("prometheus"), reason="Prometheus is missing: apt-get install prometheus"),
]
SCALED = yaml.safe_load((Path(__file__).parents[2] / "deploy/keda/scaled-object.yaml").read_text("utf-8"))
QUERY = SCALED["spec"]["triggers"][0]["metadata"]["query"]


@pytest.fixture
def watched(tmp_path: Path) -> Iterator[tuple[LocalCluster, Monitoring]]:
    with LocalCluster(tmp_path / "cluster", port=0) as cluster, (tmp_path / "prometheus.log").open("wb") as log:
        made, settings = Monitoring(), configuration(cluster, 0)
        (tmp_path / "prometheus.yml").write_text(
            json.dumps({key: settings[key] for key in ("global", "scrape_configs")})
        )
        command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        listen = f"--web.listen-address={LOOPBACK}:{made.prometheus}"
        with subprocess.Popen([*command, listen], cwd=tmp_path, stdout=log, stderr=log) as process:
            try:
                yield cluster, made
            finally:
                process.terminate()


def test_only_work_that_can_be_done_starts_workers(watched):
    cluster, monitoring = watched

    def values(query):
        with suppress(URLError):
            try:
                return [float(series["value"][1]) for series in monitoring.query(query)]
            except HTTPError as error:
                error.close()
        return []

    def expect(queue, figure, held):
        """A figure of 0 proves nothing until Prometheus has seen the whole backlog."""
        query = QUERY.replace("billing", queue.name)
        query += f' and sum(shadowq_queue_messages{{queue="{queue.name}"}}) == {held}'
        wait_for(lambda: values(query) == [figure], WITHIN_S, f"{queue.name} has the figure {figure}")

    def filled(name, groups=("",) * 10, **attributes):
        queue = Queue(sqs, name=name, **attributes)
        assert not queue.send_batch(*(entry(str(place), group) for place, group in enumerate(groups)))
        return queue

    with closing(make_client(cluster.endpoints["us-east-1"])) as sqs:
        billing, rated = filled("billing"), filled("rated", MaxRate="3/hour")
        limited, sharded = filled("limited", MaxInFlight=4), filled("sharded", "abcdefghij", Shards=2)
        tenants = filled("tenants", "aaaaabbbbb", MaxRatePerGroup="2/hour")
        ordered = [
            filled(f"fifo{seconds}", "aaaaabbbbc", fifo=True, StatusRetentionSeconds=seconds) for seconds in ("", 60)
        ]
        later = Queue(sqs, name="later", StatusRetentionSeconds=60)
        assert not later.send_batch(entry("a", name="a", delay_seconds=3_600), entry("b", after="a"))
        for queue, figure in (billing, 10), (rated, 3), (limited, 4), (sharded, 10), (tenants, 4):
            expect(queue, figure, 10)
        expect(later, 0, 2)
        for queue in ordered:
            expect(queue, 3, 10)

        (running,) = billing.receive(1)
        billing.set(Paused=True)
        expect(billing, 1, 10)
        billing.delete(running)
        for queue, count in (rated, 3), (tenants, 4):
            for message in queue.wait_for(count):
                queue.delete(message)
        for queue, held in (billing, 9), (rated, 7), (tenants, 6):
            expect(queue, 0, held)
        billing.set(Paused=False)
        expect(billing, 9, 9)

        (series,) = monitoring.query('shadowq_queue_runnable_messages{queue="billing"}')
        cluster.kill(f"manager-{series['metric']['region']}")
        others = f'shadowq_queue_runnable_messages{{queue="billing",region!="{series["metric"]["region"]}"}}'
        wait_for(lambda: values(others) == [9], WITHIN_S, "another manager reports the queue")
        assert values(QUERY) == [9]
