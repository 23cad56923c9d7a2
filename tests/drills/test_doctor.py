"""``shadowq doctor`` names every trouble that is planted in real clusters, and nothing else.

It has nothing to say about a healthy cluster under load.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import resource
import shutil
import signal
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from shadow_nodes.core.machine.diagnostics.late_deletes import LATE_APART_MS, LATE_DELETES_MIN
from shadowq.protocol.limits import DELIVERIES_MAX
from shadowq_tools import cli
from shadowq_tools.cli.arguments import ATTENTION
from shadowq_tools.cli.monitoring.doctor_checks import BREAKS_MAX, REFUSALS_MAX
from shadowq_tools.drills.history import Recorder
from shadowq_tools.drills.workload import Workload, WorkloadConfig, make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.distances import link_name
from shadowq_tools.local_cluster.embedded_etcd import find_etcd
from shadowq_tools.local_cluster.latency_relay import RelayedLink
from shadowq_tools.local_cluster.ports import free_ports
from shadowq_tools.local_cluster.relayed_cluster import RelayedCluster
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.drills.databases import Databases
from tests.etcd_server import EmbeddedEtcd
from tests.fake_clocks import LIBRARIES, FakeClocks
from tests.integration.tasks.client import Queue, entry
from tests.releases import python_of, unpack
from tests.small_disks import small_disks
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(300)

REGIONS = ["a", "b", "c"]
WAIT_S = 60.0
OTHER_RELEASE = "9.9.9"

Found = set[tuple[str, str]]
Diagnose = Callable[[LocalCluster], Found]


@pytest.fixture
def diagnose(capsys: pytest.CaptureFixture[str]) -> Diagnose:
    """Runs the command. Returns (kind, where) of each finding."""

    def run(cluster: LocalCluster) -> Found:
        capsys.readouterr()
        exit_status = cli.main(["doctor", "--json", "--data", str(cluster.data_dir)])
        findings = json.loads(capsys.readouterr().out)["findings"]
        print(*findings, sep="\n")  # pytest shows it if the test fails
        assert exit_status == (ATTENTION if findings else 0)
        return {(finding["kind"], finding["where"]) for finding in findings}

    return run


class Patient(FakeClocks):
    """Troubles can be planted in its processes. ``other_release``: the files of a node of another release."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.certificate = path / "endpoint.pem"
        self.other_release: Path | None = None

    def certify(self, days: int) -> None:
        """Makes the certificate for clients of the manager in region c."""
        new = self.certificate.with_suffix(".new")
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", "-", "-out", "-"]
        command = ["openssl", "req", "-x509", *key, "-days", str(days), "-subj", "/CN=c"]
        new.write_bytes(subprocess.run(command, check=True, capture_output=True).stdout)
        new.replace(self.certificate)

    def manager(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        files = ["--tls-cert", str(self.certificate), "--tls-key", str(self.certificate)]
        # findings about consumers end soon, and the messages that other tests leave behind make none
        spans = ["--consumer-window-s=3", "--no-consumer-after-s=86400"]
        return [*super().manager(state, member, data_dir), *spans, *(files if member.region == "c" else [])]

    def node(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        command = super().node(state, member, data_dir)
        if self.other_release is None or member.region != "c":
            return command
        return [*python_of(self.other_release), *command[1:]]


@pytest.fixture(scope="module")
def patient(tmp_path_factory: pytest.TempPathFactory) -> Patient:
    made = Patient(tmp_path_factory.mktemp("patient"))
    made.certify(days=90)
    return made


@pytest.fixture(scope="module")
def cluster(patient: Patient) -> Iterator[LocalCluster]:
    """Its disks are in memory: those of a busy machine may be as slow as doctor says."""
    data = patient.certificate.parent / "data"
    with (
        small_disks(*(data / f"node-{region}" for region in REGIONS)),
        LocalCluster(data, regions=REGIONS, port=0, commands=patient) as cluster,
    ):
        client = make_client(cluster.endpoints["a"])
        client.create_queue(QueueName="orders")
        client.create_queue(QueueName="steps.fifo", Attributes={"FifoQueue": "true"})
        client.close()
        yield cluster


@pytest.fixture
def busy(cluster: LocalCluster, tmp_path: Path) -> Iterator[None]:
    """Clients send and receive."""
    endpoints = {region: cluster.endpoints[region] for region in ("a", "b")}
    with contextlib.closing(Recorder(tmp_path / "history.jsonl")) as recorder:
        workload = Workload(WorkloadConfig(endpoints, ("orders", "steps.fifo"), send_pause_s=0.02), recorder)
        workload.start()
        yield
        workload.stop()


@contextlib.contextmanager
def planted(cluster: LocalCluster, diagnose: Diagnose, *expected: tuple[str, str]) -> Iterator[None]:
    """Waits until exactly this is found. After the block, which heals it, waits until nothing is."""
    wait_for(lambda: diagnose(cluster) == set(expected), WAIT_S, f"{expected} and nothing else")
    yield
    wait_for(lambda: not diagnose(cluster), WAIT_S, "a healthy cluster")


@pytest.mark.slow
def test_a_healthy_cluster_under_load(cluster: LocalCluster, busy: None, diagnose: Diagnose) -> None:
    for _ in range(5):
        assert diagnose(cluster) == set()


@pytest.mark.skipif(not LIBRARIES, reason="without libfaketime: apt-get install libfaketime")
@pytest.mark.slow
def test_a_wrong_clock(cluster: LocalCluster, patient: Patient, diagnose: Diagnose) -> None:
    patient.set("node-b", -60)
    patient.set("manager-a", 5)
    with planted(cluster, diagnose, ("clock", "node-b"), ("clock", "manager-a")):
        patient.set("node-b", 0)
        patient.set("manager-a", 0)


@pytest.mark.slow
def test_a_certificate_that_ends_soon(cluster: LocalCluster, patient: Patient, diagnose: Diagnose) -> None:
    patient.certify(days=5)
    with planted(cluster, diagnose, ("certificate", "manager-c")):
        patient.certify(days=90)


@pytest.mark.slow
def test_a_broken_certificate(cluster: LocalCluster, patient: Patient, diagnose: Diagnose) -> None:
    patient.certificate.write_text("-----BEGIN CERTIFICATE-----\n")
    with planted(cluster, diagnose, ("file", "manager-c")):
        patient.certify(days=90)


@pytest.mark.slow
def test_a_full_disk(cluster: LocalCluster, diagnose: Diagnose, databases: Databases | None) -> None:
    if databases:
        pytest.skip("a node cannot see the disk of its database: test_postgresql.py fills the store instead")
    disk = cluster.data_dir / "node-b"
    filler = disk / "filler"
    filler.write_bytes(bytes(int(shutil.disk_usage(disk).free * 0.95)))
    with planted(cluster, diagnose, ("room", "node-b")):
        filler.unlink()


@pytest.mark.skipif(shutil.which("strace") is None, reason="without strace")
@pytest.mark.slow
def test_a_slow_disk(cluster: LocalCluster, busy: None, diagnose: Diagnose, databases: Databases | None) -> None:
    """strace makes every sync of one node, or of its database, take long."""
    slow = "inject=fsync,fdatasync:delay_exit=400000"
    pids = databases.of(cluster.data_dir / "node-c")[0].pids() if databases else [cluster.pids["node-c"]]
    command = ["strace", "-f", "-o", "/dev/null", "-e", slow, "-p", ",".join(map(str, pids))]
    tracer = subprocess.Popen(command, stderr=subprocess.DEVNULL)
    with planted(cluster, diagnose, ("slow-disk", "node-c")):
        tracer.send_signal(signal.SIGINT)
        tracer.wait()


def test_processes_that_are_down(cluster: LocalCluster, diagnose: Diagnose) -> None:
    cluster.kill("node-b", "manager-c")
    down = [("node", "node-b"), ("replica-away", "queues"), ("manager", "manager-c")]
    with planted(cluster, diagnose, *down):
        cluster.restart("node-b")
        cluster.restart("manager-c")


@pytest.mark.long
def test_queues_without_a_quorum(cluster: LocalCluster, diagnose: Diagnose) -> None:
    cluster.kill("node-b", "node-c")
    with planted(cluster, diagnose, ("node", "node-b"), ("node", "node-c"), ("no-quorum", "queues")):
        cluster.restart("node-b")
        cluster.restart("node-c")


@pytest.mark.slow
def test_a_message_at_which_consumers_fail(cluster: LocalCluster, diagnose: Diagnose) -> None:
    client = make_client(cluster.endpoints["a"])
    url = client.create_queue(QueueName="poisoned")["QueueUrl"]
    client.send_message(QueueUrl=url, MessageBody="1/0")
    for _ in range(DELIVERIES_MAX - 1):
        client.receive_message(QueueUrl=url, VisibilityTimeout=0, WaitTimeSeconds=5)
    (message,) = client.receive_message(QueueUrl=url, VisibilityTimeout=600, WaitTimeSeconds=5)["Messages"]
    with planted(cluster, diagnose, ("poison", "poisoned"), ("never-deleted", "poisoned")):
        client.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    client.close()


@pytest.mark.long
def test_messages_that_nobody_receives(cluster: LocalCluster, diagnose: Diagnose) -> None:
    client = make_client(cluster.endpoints["a"])
    url = client.create_queue(QueueName="starving", Attributes={"MessageRetentionPeriod": "60"})["QueueUrl"]
    client.send_message(QueueUrl=url, MessageBody="wait for me")
    with planted(cluster, diagnose, ("starving", "queues")):
        client.set_queue_attributes(QueueUrl=url, Attributes={"MessageRetentionPeriod": "3600"})
    client.close()


def test_etcd_that_is_down(cluster: LocalCluster, diagnose: Diagnose) -> None:
    cluster.kill("etcd")
    with planted(cluster, diagnose, ("etcd", "etcd")):
        cluster.restart("etcd")


@pytest.mark.long
def test_two_releases(cluster: LocalCluster, patient: Patient, tmp_path: Path, diagnose: Diagnose) -> None:
    unpack("HEAD", tmp_path)
    with (tmp_path / "shadowq" / "version.py").open("a") as file:
        file.write(f'VERSION = "{OTHER_RELEASE}"\n')
    patient.other_release = tmp_path
    cluster.restart("node-c")
    with planted(cluster, diagnose, ("releases", "cluster")):
        patient.other_release = None
        cluster.restart("node-c")


@pytest.mark.slow
def test_a_dead_link_between_two_regions_only(tmp_path: Path, diagnose: Diagnose) -> None:
    near, dead = RelayedLink(round_trip_ms=2), RelayedLink(round_trip_ms=3_600_000)
    links = {link_name(one, other): near for one in REGIONS for other in REGIONS if one < other}
    with RelayedCluster(tmp_path, links, regions=REGIONS) as cluster:
        wait_for(lambda: not diagnose(cluster), WAIT_S, "a healthy cluster")
        cluster.set_links(links | {link_name("a", "b"): dead})
        with planted(cluster, diagnose, ("link", "a - b")):
            cluster.set_links(links)


@pytest.mark.long
def test_a_lagging_replica(tmp_path: Path, diagnose: Diagnose) -> None:
    """The line to region c is too thin for what clients send: few entries, but large ones."""
    links = {link_name(one, other): RelayedLink(round_trip_ms=2) for one in REGIONS for other in REGIONS if one < other}
    thin = {link_name(region, "c"): RelayedLink(round_trip_ms=2, bytes_per_s=2_000_000) for region in ("a", "b")}
    with (
        RelayedCluster(tmp_path, links, regions=REGIONS) as cluster,
        contextlib.closing(make_client(cluster.endpoints["a"])) as client,
    ):
        wait_for(lambda: not diagnose(cluster), WAIT_S, "a healthy cluster")
        url = client.create_queue(QueueName="orders")["QueueUrl"]
        client.send_message(QueueUrl=url, MessageBody="first")
        cluster.set_links(links | thin)
        for _ in range(300):
            client.send_message(QueueUrl=url, MessageBody="x" * 200_000)
        with planted(cluster, diagnose, ("behind", "node-c")):
            cluster.set_links(links)


@contextlib.contextmanager
def with_own_etcd(path: Path, count: int, *arguments: str) -> Iterator[tuple[LocalCluster, list[EmbeddedEtcd]]]:
    """A cluster whose managers use an etcd of ``count`` members."""
    ports = free_ports(2 * count)
    peers = {f"e{number}": ports.pop() for number in range(count)}
    members = [
        EmbeddedEtcd(path / name, ports.pop(), port, name=name, cluster=peers, election_ms=1_000, arguments=arguments)
        for name, port in peers.items()
    ]
    with contextlib.ExitStack() as stack:
        for member in members:
            stack.callback(member.kill)
            asyncio.run(member.start(wait=member is members[-1]))
        commands = Commands(["--etcd", ",".join(member.endpoint for member in members)])
        yield stack.enter_context(LocalCluster(path / "data", regions=REGIONS, port=0, commands=commands)), members


@pytest.mark.long
def test_etcd_without_a_quorum(tmp_path: Path, diagnose: Diagnose) -> None:
    """The last member still answers."""
    with with_own_etcd(tmp_path, 3) as (cluster, (first, second, _)):
        first.kill()
        wait_for(lambda: diagnose(cluster) == {("etcd-member", first.endpoint)}, WAIT_S, "one member away")
        second.kill()
        with planted(cluster, diagnose, ("etcd", "etcd")):
            asyncio.run(first.start())
            asyncio.run(second.start())


@pytest.mark.long
def test_etcd_at_its_quota(tmp_path: Path, diagnose: Diagnose) -> None:
    with with_own_etcd(tmp_path, 1, "--quota-backend-bytes=4000000") as (cluster, (member,)):

        def etcdctl(*arguments: str, value: str = "") -> str:
            command = [str(find_etcd().with_name("etcdctl")), "--endpoints", member.endpoint, *arguments]
            return subprocess.run(command, input=value, capture_output=True, text=True, check=False).stdout

        wait_for(lambda: "OK" not in etcdctl("put", "junk", value="x" * 1_000_000), WAIT_S, "a full etcd")
        with planted(cluster, diagnose, ("etcd-full", "etcd")):
            revision = json.loads(etcdctl("del", "junk", "-w", "json"))["header"]["revision"]
            etcdctl("compact", "--physical", str(revision))
            etcdctl("defrag")
            etcdctl("alarm", "disarm")


@pytest.mark.long
def test_a_deleted_dead_letter_queue(cluster: LocalCluster, diagnose: Diagnose) -> None:
    with contextlib.closing(make_client(cluster.endpoints["a"])) as client:
        dead = client.create_queue(QueueName="dead")["QueueUrl"]
        arn = client.get_queue_attributes(QueueUrl=dead, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
        policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1})
        url = client.create_queue(QueueName="jobs", Attributes={"RedrivePolicy": policy})["QueueUrl"]
        assert diagnose(cluster) == set()
        client.delete_queue(QueueUrl=dead)
        with planted(cluster, diagnose, ("dead-letter-queue", "dead")):
            client.set_queue_attributes(QueueUrl=url, Attributes={"RedrivePolicy": ""})


@pytest.mark.long
def test_a_visibility_timeout_that_is_too_short(cluster: LocalCluster, diagnose: Diagnose) -> None:
    with contextlib.closing(make_client(cluster.endpoints["a"])) as client:
        queue = Queue(client, VisibilityTimeout=LATE_APART_MS // 1000)
        for _ in range(LATE_DELETES_MIN):
            queue.send("slow work")
            first, _second = queue.wait_for(2)
            queue.delete(first)
        with planted(cluster, diagnose, ("visibility-timeout", queue.name)):
            queue.set(VisibilityTimeout=60)


def metrics_of(cluster: LocalCluster) -> str:
    pages = []
    for region in REGIONS:
        port = cluster.member(f"manager-{region}").ports["link"]
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as page:
            pages.append(page.read().decode())
    return "".join(pages)


@pytest.mark.long
def test_healthy_tasks_and_a_stuck_outbox(
    cluster: LocalCluster, diagnose: Diagnose, capsys: pytest.CaptureFixture[str]
) -> None:
    with contextlib.closing(make_client(cluster.endpoints["a"])) as client:
        dead, audit = Queue(client), Queue(client)
        policy = dead.takes_dead_letters()
        jobs = Queue(client, MaxInFlight=1, StatusRetentionSeconds=60, CopyTo=audit.name, RedrivePolicy=policy)
        jobs.send_batch(*[entry("x")] * 3, entry("x", name="a", delay_seconds=86_400), entry("x", after="a"))
        jobs.wait_for(1)
        assert diagnose(cluster) == set()
        cli.main(["why", jobs.name, "--data", str(cluster.data_dir)])
        assert "2 messages cannot be received now, and the queue has MaxInFlight=1" in capsys.readouterr().out
        assert f'shadowq_queue_messages{{queue="{jobs.name}",state="blocked"}} 2' in metrics_of(cluster)

        for queue in (dead, audit):
            client.delete_queue(QueueUrl=queue.url)
        jobs.cancel("a")  # what waits for it becomes a dead letter
        stalled = f'shadowq_queue_outbox_stalled_seconds{{queue="{jobs.name}"}}'
        troubles = ("outbox", jobs.name), ("subscriber", jobs.name), ("dead-letter-queue", dead.name)
        with planted(cluster, diagnose, *troubles):
            assert float(metrics_of(cluster).partition(stalled)[2].split()[0]) > 0
            for queue in (dead, audit):
                client.create_queue(QueueName=queue.name)
        wait_for(lambda: stalled not in metrics_of(cluster), WAIT_S, "an empty outbox")


@pytest.mark.long
def test_a_crash_loop(tmp_path: Path, diagnose: Diagnose) -> None:
    """The node is up whenever doctor looks."""
    with LocalCluster(tmp_path, regions=REGIONS, port=0) as cluster:
        for _ in range(BREAKS_MAX + 1):
            wait_for(lambda: not diagnose(cluster), WAIT_S, "a healthy cluster")
            cluster.kill("node-c")
            cluster.restart("node-c")
        wait_for(lambda: diagnose(cluster) == {("unsteady", "node-c")}, WAIT_S, "the crash loop")


@pytest.mark.long
def test_a_client_that_leaks_connections(tmp_path: Path, diagnose: Diagnose) -> None:
    commands = Commands(["--connections-max", "450"])
    with LocalCluster(tmp_path, regions=REGIONS, port=0, commands=commands) as cluster, contextlib.ExitStack() as leak:
        resource.prlimit(cluster.pids["manager-b"], resource.RLIMIT_NOFILE, (500, 500))
        for _ in range(400):
            connection = http.client.HTTPConnection(cluster.endpoints["b"].removeprefix("http://"))
            leak.callback(connection.close)
            connection.request("GET", "/?Action=ListQueues")
            connection.getresponse().read()
        with planted(cluster, diagnose, ("open-files", "manager-b"), ("connections", "manager-b")):
            leak.close()


@pytest.mark.long
def test_a_wrong_secret_and_a_key_at_its_limit(
    tmp_path: Path, diagnose: Diagnose, capsys: pytest.CaptureFixture[str]
) -> None:
    key, secret, keys = "SQKA" + "A" * 16, "s" * 40, tmp_path / "keys.json"
    rights = {"grants": [{"actions": ["*"], "queues": ["*"]}], "requests_per_second": 1}
    keys.write_text(json.dumps([{"access_key_id": key, "user": "shop", "secret": secret, **rights}]))
    commands = Commands(["--require-auth", "--keys-file", str(keys)])
    with LocalCluster(tmp_path / "data", regions=REGIONS, port=0, commands=commands) as cluster:
        for used in (secret, "the former secret"):
            session, once = boto3.Session(key, used, region_name="us-east-1"), Config(retries={"max_attempts": 0})
            with contextlib.closing(session.client("sqs", endpoint_url=cluster.endpoints["b"], config=once)) as client:
                for _ in range(5 * REFUSALS_MAX):
                    with contextlib.suppress(ClientError):
                        client.create_queue(QueueName="orders")
        cli.main(["why", "orders", "--data", str(cluster.data_dir)])
        assert "a limit may add to this: RequestThrottled" in capsys.readouterr().out
        assert diagnose(cluster) == {("refused", "SignatureDoesNotMatch"), ("refused", "RequestThrottled")}
        wait_for(lambda: not diagnose(cluster), 2 * WAIT_S, "a minute without refusals")
