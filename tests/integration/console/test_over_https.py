"""The console as a deployment serves it, with the acts that leave a cluster changed for good."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from distribution_manager.core.etcd.records import token_digest
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.deployment.conftest import make_certificate
from tests.integration.console.test_in_a_browser import held
from tests.integration.console.visitor import HOME, PLACES_MS, Visitor, for_each, token
from tests.integration.tasks.client import Queue
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


class WithHttps(Commands):
    def manager(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        return [part.replace("http://", "https://") for part in super().manager(state, member, data_dir)]


@pytest.fixture(scope="module")
def cluster(browser: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("https")
    make_certificate(folder, "IP:127.0.0.1")
    commands = WithHttps([f"--console-tls-cert={folder}/tls.crt", f"--console-tls-key={folder}/tls.key"])
    with LocalCluster(folder / "data", regions=PLACES_MS, port=0, streams=True, commands=commands) as cluster:
        cluster.admin.add_operator("ada", {"role": "administer", "token_sha256": token_digest(token("administer"))})
        yield cluster


@pytest.fixture
def you(browser: Any, cluster: LocalCluster, request: pytest.FixtureRequest) -> Iterator[Visitor]:
    consoles = {region: url.replace("http://", "https://") for region, url in cluster.state.consoles.items()}
    with closing(browser.new_context(ignore_https_errors=True)) as context:
        visitor = Visitor(context.new_page(), consoles, request.config.getoption("--screenshots"))
        yield visitor
        assert visitor.wrong == []


def test_an_act_is_stopped_and_the_page_s_own_node_is_evacuated_and_forgotten(
    you: Visitor, cluster: LocalCluster, sqs: Any
) -> None:
    queue, other = (Queue(sqs, ShadowFactor=1, PreferredPrimaryRegion=HOME) for _ in range(2))
    batches = [[f"{n:03}{m}" for m in range(10)] for n in range(1_000)]
    sent = [body for batch in batches for body in batch]
    for_each(cluster.endpoints[HOME], batches, lambda client, batch: client.send_batch(queue.url, batch))
    you.sign_in(at=f"queues/{queue.name}")
    assert [cookie["secure"] for cookie in you.page.context.cookies()] == [True]
    you.click("Move")
    you.fill({"To queue": other.name}, "Count them")
    you.find("button", "Move 10,000 messages").wait_for()

    def hold_back_answers_after_the_first_move(route: Any) -> None:
        answer = route.fetch(headers={"Authorization": route.request.headers["authorization"]})
        if answer.json()["done"]:
            you.click("Stop")
        route.fulfill(response=answer)

    you.page.route(lambda url: "act=move" in url, hold_back_answers_after_the_first_move)
    you.click("Move 10,000 messages")
    you.see(r"The move in \w+ has (stopped|ended) after (at least )?[1-9]")
    you.page.unroute_all(behavior="wait")
    left = held(cluster, queue.name)
    you.see(f" after (at least )?{len(sent) - len(left):,} messages")
    you.click("Dismiss")

    you.go("regions")
    you.click(f"Drain: {HOME}")
    you.fill({"What leaves": "evacuate"}, "Evacuate")
    you.see(f"{HOME} is drained.*Safe to stop and forget")
    you.click("Start a drain")
    you.fill({"Node or region": HOME}, "Drain")
    you.see("is being evacuated, which includes a drain")
    you.click("Cancel")
    you.find("button", f"End evacuation: {HOME}").wait_for()
    you.examine("evacuated")
    cluster.kill(f"node-{HOME}", f"manager-{HOME}")
    you.go("nodes")
    you.see("Forget")
    you.click(f"Forget: node-{HOME}")
    you.click("Forget")
    you.see("All regions are up")
    you.go("moves")
    you.see("Nothing is being drained")
    assert held(cluster, queue.name) == left
    wait_for(lambda: sorted(left + held(cluster, other.name)) == sent, 60)
    you.click("Sign out")
    you.see("Operator token")
