"""Nodes keep their stores in PostgreSQL, which fails under load. Afterwards every message is checked.

The drills of other files run on PostgreSQL by ``make test-postgresql``.
"""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest

from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.processes import ProcessState, spawn
from tests import faults
from tests.drills import test_full_disk as full_disk
from tests.drills.test_doctor import Diagnose, diagnose
from tests.drills.test_failover import DURING_S, drill
from tests.drills.test_restored_disks import NODES
from tests.postgres_server import PASSWORD, NodeOptions, PostgresServer, options_for
from tests.small_disks import DISK_BYTES
from tests.waiting import wait_for

__all__ = ["diagnose"]

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

A, B, C = NODES


def cluster_on(server: PostgresServer, path: Path, *more: str) -> tuple[LocalCluster, dict[str, str]]:
    """With the database of each node."""
    databases = {node: server.new_database() for node in NODES}
    commands = NodeOptions({node: [*options_for(server.location(name)), *more] for node, name in databases.items()})
    return LocalCluster(path / "cluster", port=0, commands=commands), databases


def incarnation(cluster: LocalCluster, node: str) -> str:
    return str(cluster.client(node).get("/healthz")["incarnation"])


def wait_until_voting(cluster: LocalCluster, queue: str) -> None:
    """Until a node with a new incarnation is a member of the drill's replica sets again."""

    def votes(name: str) -> bool:
        status = faults.queue_status(cluster, name)
        return [one["state"] for one in status["replicas"]] == ["up"] * 3 and status["shards"][0]["version"] > 1

    wait_for(lambda: votes(queue) and votes(f"{queue}.fifo"), 90)


def test_sql_shows_the_messages_and_nothing_shows_the_password(postgres: PostgresServer, tmp_path: Path) -> None:
    cluster, databases = cluster_on(postgres, tmp_path, "--log-level=debug")
    with cluster, closing(make_client(cluster.endpoints["us-east-1"])) as client:
        url, purged = (client.create_queue(QueueName=name)["QueueUrl"] for name in ("orders", "purged"))
        client.send_message(QueueUrl=purged, MessageBody="purged")
        client.purge_queue(QueueUrl=purged)
        ids = [
            client.send_message(QueueUrl=url, MessageBody=body, DelaySeconds=delay_s)["MessageId"]
            for body, delay_s in (("deleted", 0), ("taken", 0), ("wäiting", 0), ("later", 900))
        ]
        deleted, taken = client.receive_message(
            QueueUrl=url, MaxNumberOfMessages=2, VisibilityTimeout=900, AttributeNames=["All"]
        )["Messages"]
        client.delete_message(QueueUrl=url, ReceiptHandle=deleted["ReceiptHandle"])
        expected = [
            ("orders", ids[1], "taken", "in flight", 1),
            ("orders", ids[2], "wäiting", "visible", 0),
            ("orders", ids[3], "later", "delayed", 0),
        ]
        sql = "SELECT queue, message_id::text, body, state, receive_count FROM shadowq.jobs ORDER BY key"
        wait_for(lambda: all(postgres.sql(sql, name) == expected for name in databases.values()), 30)
        ((sent_at,),) = postgres.sql("SELECT sent_at FROM shadowq.jobs WHERE body = 'taken'", databases[A])
        assert round(sent_at.timestamp() * 1000) == int(taken["Attributes"]["SentTimestamp"])
        for node in NODES:
            files = [cluster.log_path(node), *(Path(f"/proc/{cluster.pids[node]}/{f}") for f in ("cmdline", "environ"))]
            pages = [cluster.client(node).get_bytes(path) for path in ("/healthz", "/metrics")]
            assert PASSWORD[-16:].encode() not in b"".join([*map(Path.read_bytes, files), *pages])


@pytest.mark.parametrize("standby_is", ["synchronous", "behind"])
def test_the_database_fails_over_under_load(primary: PostgresServer, tmp_path: Path, standby_is: str) -> None:
    """A is on PostgreSQL. In the end B is killed, so that every call needs A."""
    database = primary.new_database()
    with PostgresServer(primary) as standby:
        commands = NodeOptions({A: options_for(primary.location(database, standby))})

        def with_everything(queue: str) -> tuple[()]:
            primary.wait_for_standby()
            cluster.admin.promote(queue, "us-east-1")
            before = cluster.pids[A], incarnation(cluster, A)
            primary.crash()
            time.sleep(DURING_S)
            standby.promote()
            wait_for(lambda: "no data lost" in cluster.log_path(A).read_text(), 30)
            assert (cluster.pids[A], incarnation(cluster, A)) == before
            cluster.kill(B)
            return ()

        def lacking(queue: str) -> None:
            """Only B has the last messages. If A voted, A and C would be a quorum without them."""
            before = incarnation(cluster, A)
            standby.fall_behind()
            cluster.kill(C)
            time.sleep(DURING_S / 2)
            cluster.kill(B, *(name for name in cluster.names if name.startswith("manager")))
            primary.crash()
            standby.promote()
            wait_for(lambda: cluster.state_of(A) is ProcessState.STOPPED, 30)
            assert "the database lacks the last" in cluster.log_path(A).read_text()
            cluster.restart(A)
            assert incarnation(cluster, A) != before, "no manager runs that could have told it"
            for name in set(cluster.names) - {B}:
                cluster.launch(name)
            time.sleep(3 * DURING_S)
            faults.start_everything(cluster)
            wait_until_voting(cluster, queue)
            cluster.kill(B)

        with LocalCluster(tmp_path / "cluster", port=0, commands=commands) as cluster:
            drill(cluster, "failover", lacking if standby_is == "behind" else with_everything, tmp_path)
        assert PASSWORD[-16:] not in cluster.log_path(A).read_text()


def test_all_databases_and_processes_crash_at_once(primary: PostgresServer, tmp_path: Path) -> None:
    cluster, _ = cluster_on(primary, tmp_path)

    def fault(queue: str) -> None:
        primary.crash()
        faults.kill_everything(cluster)
        primary.start()

    with cluster:
        drill(cluster, "power", fault, tmp_path)


def test_a_damaged_store_is_filled_again(postgres: PostgresServer, tmp_path: Path) -> None:
    cluster, databases = cluster_on(postgres, tmp_path)

    def fault(queue: str) -> tuple[()]:
        node = faults.primary_of(cluster, queue)
        cluster.kill(node)
        postgres.sql("UPDATE shadowq.shards SET record = record || 'x'::bytea", databases[node])
        cluster.restart(node)
        assert "the store was damaged and is replaced" in cluster.log_path(node).read_text()
        wait_until_voting(cluster, queue)
        return ()

    with cluster:
        drill(cluster, "damaged", fault, tmp_path)


def test_a_full_store_refuses_sends_until_messages_are_deleted(
    postgres: PostgresServer, tmp_path: Path, diagnose: Diagnose
) -> None:
    cluster, _ = cluster_on(postgres, tmp_path, f"--store-bytes-max={DISK_BYTES}")
    with cluster, closing(make_client(cluster.endpoints["eu-west-1"], retries={"total_max_attempts": 1})) as client:
        url, before = client.create_queue(QueueName="full")["QueueUrl"], cluster.pids
        sent, why = full_disk.send_until_refused(client, url, 0)
        assert why.startswith("ServiceUnavailable: The queue cannot grow now"), why

        def stays_full() -> bool:
            """At first, nodes make room by trimming their logs."""
            sent.extend(full_disk.send_until_refused(client, url, len(sent))[0])
            return "room" in dict(diagnose(cluster))

        wait_for(stays_full, 120, "doctor names the full stores")
        assert sorted(full_disk.take(client, url, full_disk.SENDS_MAX)) == sent
        full_disk.wait_for_room(cluster, NODES)
        full_disk.send(client, url)
        assert cluster.pids == before


def test_doctor_names_regions_that_share_a_server(
    postgres: PostgresServer, primary: PostgresServer, tmp_path: Path, diagnose: Diagnose
) -> None:
    servers = {A: postgres, B: postgres, C: primary}
    options = {node: options_for(server.location(server.new_database())) for node, server in servers.items()}
    options[B] = [option.replace("127.0.0.1", "localhost") for option in options[B]]
    with LocalCluster(tmp_path, port=0, commands=NodeOptions(options)) as cluster:
        wait_for(lambda: diagnose(cluster) == {("shared-database", "eu-west-1 - us-east-1")}, 60)


def test_nodes_move_to_postgresql_and_back_under_load(postgres: PostgresServer, tmp_path: Path) -> None:
    """All of them, so that no replica is left that could make up for a loss."""
    commands = NodeOptions({})
    options = {node: options_for(postgres.location(postgres.new_database())) for node in NODES}

    def fault(queue: str) -> tuple[()]:
        for way in ("to-postgresql", "to-embedded"):
            for node in NODES:
                before = incarnation(cluster, node)
                cluster.kill(node)
                commands.options[node] = [*options[node], "--move-store", way]
                command = commands.node(cluster.state, cluster.member(node), cluster.data_dir)
                assert spawn(command, cluster.log_path(node), die_with_parent=True).wait() == 0
                commands.options[node] = options[node] if way == "to-postgresql" else []
                cluster.restart(node)
                time.sleep(DURING_S)
                assert incarnation(cluster, node) == before
        return ()

    with LocalCluster(tmp_path / "cluster", port=0, commands=commands) as cluster:
        drill(cluster, "moved", fault, tmp_path)
