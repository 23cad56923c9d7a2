"""TLS between real processes, and new certificates and secrets while they run."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPSConnection
from itertools import product
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from shadowq.net.certificates import client_tls, server_tls
from shadowq.net.cluster_secret import ClusterSecret
from shadowq_tools import cli
from shadowq_tools.local_cluster.ports import free_run
from shadowq_tools.production.authority import Authority
from tests.backups import Place, shadowq
from tests.certificates import certify, make_authority
from tests.etcd_server import EmbeddedEtcd
from tests.waiting import wait_for

pytestmark = [
    pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed: it makes the certificates"),
]
WAIT_S = 30.0
until = partial(wait_for, within_s=WAIT_S)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tls")
    make_authority(directory)
    for name in ("node", "manager", "endpoint"):
        certify(directory, name)
    (directory / "secret").write_text(secrets.token_hex(16))
    return directory


class Cluster:
    """etcd, a node and a manager, with mutual TLS on their links and an HTTPS endpoint for clients."""

    def __init__(self, files: Path, data: Path) -> None:
        self.files, self.data = files, data
        self.client_port, self.link_port, self.node_port = (free_run(1) for _ in range(3))
        self.etcd = EmbeddedEtcd(data / "etcd")
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        asyncio.run(self.etcd.start())
        tls = {"ca": self.files / "ca.pem"}
        node = {
            "node": "n1",
            "region": "here",
            "cluster": "tls",
            "data": self.data / "node",
            "listen": f"127.0.0.1:{self.node_port}",
            "secret-file": self.files / "secret",
            "tls-cert": self.files / "node.pem",
            "tls-key": self.files / "node.key",
            "tls-ca": tls["ca"],
            "tls-client-ca": tls["ca"],
        }
        manager = {
            "name": "m1",
            "region": "here",
            "cluster": "tls",
            "listen": f"127.0.0.1:{self.client_port}",
            "link-listen": f"127.0.0.1:{self.link_port}",
            "etcd": self.etcd.endpoint,
            "nodes": f"127.0.0.1:{self.node_port}",
            "secret-file": self.files / "secret",
            "link-tls-cert": self.files / "manager.pem",
            "link-tls-key": self.files / "manager.key",
            "link-tls-ca": tls["ca"],
            "tls-cert": self.files / "endpoint.pem",
            "tls-key": self.files / "endpoint.key",
        }
        self._spawn("node", ["-m", "shadow_nodes"], node)
        self.manager_options = manager
        self.spawn_manager("manager")

    def spawn_manager(self, process: str, **others: object) -> None:
        """``others``: options that differ from the first manager's."""
        self._spawn(process, ["-m", "distribution_manager", "manager"], self.manager_options | others)

    def log(self, name: str) -> str:
        return (self.data / f"{name}.log").read_text()

    def reload(self, setting: str) -> None:
        """Sends SIGHUP to all processes, and waits until each has loaded the setting's files again."""
        text = f"{setting}: reloaded"
        before = {name: self.log(name).count(text) for name in self.processes}
        for process in self.processes.values():
            process.send_signal(signal.SIGHUP)
        until(lambda: all(self.log(name).count(text) > count for name, count in before.items()))

    def _spawn(self, name: str, program: list[str], options: dict[str, object]) -> None:
        arguments = [part for key, value in options.items() for part in (f"--{key}", str(value))]
        log = (self.data / f"{name}.log").open("wb")
        with log:
            self.processes[name] = subprocess.Popen([sys.executable, *program, *arguments], stdout=log, stderr=log)

    def stop(self) -> None:
        for process in reversed(self.processes.values()):
            process.terminate()
            process.wait(WAIT_S)
        asyncio.run(self.etcd.stop())

    def sqs(self) -> Any:
        return boto3.client(
            "sqs",
            endpoint_url=f"https://127.0.0.1:{self.client_port}",
            region_name="us-east-1",
            aws_access_key_id="x",
            aws_secret_access_key="x",
            verify=str(self.files / "ca.pem"),
            config=Config(retries={"max_attempts": 0}),
        )

    def shown_certificate(self, port: int = 0) -> bytes:
        """By the endpoint for clients, or at another port."""
        context = ssl.create_default_context(cafile=self.files / "ca.pem")
        with (
            socket.create_connection(("127.0.0.1", port or self.client_port), timeout=WAIT_S) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as secure,
        ):
            return secure.getpeercert(binary_form=True) or b""


@pytest.fixture(scope="module")
def cluster(files: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(files, tmp_path_factory.mktemp("data"))
    cluster.start()
    yield cluster
    cluster.stop()


def test_a_message_goes_from_client_to_node_over_tls(cluster: Cluster) -> None:
    sqs = cluster.sqs()
    urls: list[str] = []

    def created() -> bool:
        try:
            urls.append(sqs.create_queue(QueueName="q", Attributes={"ShadowFactor": "0"})["QueueUrl"])
        except BotoCoreError, ClientError:
            return False
        return True

    until(created)
    assert urls[0].startswith(f"https://127.0.0.1:{cluster.client_port}/")
    sqs.send_message(QueueUrl=urls[0], MessageBody="x")
    (message,) = sqs.receive_message(QueueUrl=urls[0], WaitTimeSeconds=5)["Messages"]
    assert message["Body"] == "x"


def test_an_administrator_backs_up_and_restores_over_tls(cluster: Cluster, files: Path, tmp_path: Path) -> None:
    test_a_message_goes_from_client_to_node_over_tls(cluster)
    sqs, body = cluster.sqs(), secrets.token_hex(512 * 1024)
    sqs.send_message(QueueUrl=sqs.create_queue(QueueName="large")["QueueUrl"], MessageBody=body)
    tls = ("--tls-ca", files / "ca.pem", "--tls-cert", files / "manager.pem", "--tls-key", files / "manager.key")
    managers = ("--manager", f"127.0.0.1:{cluster.link_port}", *tls, "--secret-file")
    for role in ("operate", "administer"):
        added = shadowq("operators", "add", role, "--role", role, *managers, files / "secret")
        (tmp_path / role).write_text(added["token"])
    allowed, refused = (Place(tmp_path, *managers, tmp_path / role) for role in ("administer", "operate"))
    assert "this needs administer" in refused.backup("create", status=1)
    allowed.backup("create")
    assert "this needs administer" in refused.restore("--suffix=2", status=1)
    allowed.restore("--queue", "large", "--as", "copy")
    (message,) = sqs.receive_message(QueueUrl=sqs.get_queue_url(QueueName="copy")["QueueUrl"])["Messages"]
    assert message["Body"] == body


def ask(port: int, scheme: str, tls: ssl.SSLContext | None, secret: str = "") -> int:
    """The status of a request to a node or manager, which refuses it. Raises OSError if there is no answer."""
    headers = ClusterSecret(secret).headers if secret else {}
    request = urllib.request.Request(f"{scheme}://127.0.0.1:{port}/link", headers=headers)
    with pytest.raises(urllib.error.HTTPError) as refused:
        urllib.request.urlopen(request, context=tls)
    with refused.value as error:
        return error.code


def test_nodes_and_managers_require_a_certificate_and_the_secret(cluster: Cluster, files: Path) -> None:
    """A connection needs a certificate. A link needs the cluster's secret as well."""
    test_a_message_goes_from_client_to_node_over_tls(cluster)
    ca = str(files / "ca.pem")
    known = client_tls(ca, str(files / "manager.pem"), str(files / "manager.key"))
    for port in (cluster.node_port, cluster.link_port):
        for scheme, tls in (("http", None), ("https", client_tls(ca))):
            with pytest.raises(OSError):  # noqa: PT011 - TLS ends a connection in many ways
                ask(port, scheme, tls)
        assert ask(port, "https", known) == 401
        assert ask(port, "https", known, "a-wrong-secret-of-some-length") == 401
        # 400: the secret is accepted, but the request does not ask for a WebSocket
        assert ask(port, "https", known, (files / "secret").read_text()) == 400


def test_a_removed_operators_certificate_opens_no_page(cluster: Cluster, files: Path, tmp_path: Path) -> None:
    def statuses(certificate: Path, secret: str = "") -> list[int]:
        tls = client_tls(str(files / "ca.pem"), str(certificate), str(certificate.with_suffix(".key")))
        found = []
        for port, page in product((cluster.link_port, cluster.node_port), ("/metrics", "/healthz", "/readyz")):
            with closing(HTTPSConnection("127.0.0.1", port, timeout=WAIT_S, context=tls)) as connection:
                connection.request("GET", page, headers=ClusterSecret(secret).headers if secret else {})
                found.append(connection.getresponse().status)
        return found

    test_a_message_goes_from_client_to_node_over_tls(cluster)
    tls = ("--tls-ca", files / "ca.pem", "--tls-cert", files / "manager.pem", "--tls-key", files / "manager.key")
    managers = ("--manager", f"127.0.0.1:{cluster.link_port}", *tls, "--secret-file", files / "secret")
    added = shadowq("operators", "add", "eve", "--files", tmp_path, *managers)
    eve, token = Path(added["files"], "me.crt"), (tmp_path / "me.token").read_text().strip()
    until(lambda: statuses(files / "manager.pem") == [200] * 6)
    assert statuses(eve, token) == [200] * 3 + [401] * 3
    shadowq("operators", "remove", "eve", *managers)
    assert statuses(eve, token) == statuses(eve) == [401] * 6


def test_doctor_names_the_remedy_for_a_managers_expired_certificate(tmp_path: Path, capsys) -> None:
    def serve() -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection, suppress(ssl.SSLError, ConnectionError):
                    tls.wrap_socket(connection, server_side=True).close()

    Authority(tmp_path / "ca.crt", renews=False).certify(tmp_path / "host.crt", "127.0.0.1", -0.001)
    tls = server_tls(str(tmp_path / "host.crt"), str(tmp_path / "host.key"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        place = f"--manager=127.0.0.1:{listener.getsockname()[1]}"
        assert cli.main(["doctor", place, f"--tls-ca={tmp_path / 'ca.crt'}", "--connect-timeout-s=30"]) == 1
        listener.shutdown(socket.SHUT_RDWR)
    assert (
        "has expired: renew it; in a cluster of shadowq init, run shadowq init DIR --renew" in capsys.readouterr().err
    )


def log(cluster: Cluster, files: Path, **options: Path) -> subprocess.CompletedProcess[str]:
    tls = [part for name, file in options.items() for part in (f"--tls-{name}", str(file))]
    where = ["--manager", f"127.0.0.1:{cluster.link_port}", "--secret-file", str(files / "secret"), *tls]
    command = [sys.executable, "-m", "distribution_manager", "log", "q", *where]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)


def test_the_log_is_read_over_tls(cluster: Cluster, files: Path) -> None:
    test_a_message_goes_from_client_to_node_over_tls(cluster)
    ca, cert, key = files / "ca.pem", files / "manager.pem", files / "manager.key"
    read = log(cluster, files, ca=ca, cert=cert, key=key)
    assert read.returncode == 0, read.stderr
    assert " send " in read.stdout
    for options, why in (
        ({"ca": files / "endpoint.pem", "cert": cert, "key": key}, "CERTIFICATE_VERIFY_FAILED"),
        ({"cert": cert, "key": key}, "--tls-cert needs --tls-ca"),
        ({"ca": ca, "cert": cert}, "--tls-cert requires --tls-key"),
        ({"ca": files / "nosuch"}, "cannot be used"),
    ):
        refused = log(cluster, files, **options)
        assert (refused.returncode, refused.stderr.count("\n")) == (1, 1), refused.stderr
        assert why in refused.stderr


@pytest.mark.parametrize("signalled", [True, False], ids=["SIGHUP", "file change"])
def test_a_certificate_is_replaced_while_serving(cluster: Cluster, files: Path, signalled: bool) -> None:
    until(lambda: _accepts(cluster))
    before = cluster.shown_certificate()
    certify(files, "endpoint")
    if signalled:
        cluster.processes["manager"].send_signal(signal.SIGHUP)
    until(lambda: cluster.shown_certificate() != before)
    after = cluster.shown_certificate()

    # an incomplete new key changes nothing
    (files / "endpoint.key").write_text("-----BEGIN PRIVATE KEY-----\n")
    cluster.processes["manager"].send_signal(signal.SIGHUP)
    until(lambda: "tls-cert: reload failed, using nothing new from it" in cluster.log("manager"))
    assert cluster.shown_certificate() == after
    certify(files, "endpoint")
    until(lambda: cluster.shown_certificate() != after)
    cluster.sqs().list_queues()


class Clients:
    """Sends and receives in a thread, with a new connection for each message."""

    def __init__(self, sqs: Any) -> None:
        self.messages = 0
        self.error: Exception | None = None
        self._sqs = sqs
        self._url = sqs.get_queue_url(QueueName="q")["QueueUrl"]
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Clients:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join(WAIT_S)

    def _run(self) -> None:
        try:
            while not self._stopping.is_set():
                self._sqs.send_message(QueueUrl=self._url, MessageBody=str(self.messages))
                (message,) = self._sqs.receive_message(QueueUrl=self._url, WaitTimeSeconds=5)["Messages"]
                assert message["Body"] == str(self.messages)
                self._sqs.delete_message(QueueUrl=self._url, ReceiptHandle=message["ReceiptHandle"])
                self._sqs.close()
                self.messages += 1
        except Exception as error:
            self.error = error

    def go_on(self) -> None:
        """Returns when further messages have passed."""
        seen = self.messages
        until(lambda: self.error is not None or self.messages > seen + 1)
        assert self.error is None


def test_secret_and_certificates_are_rotated_without_a_failed_call_or_a_broken_link(
    cluster: Cluster, files: Path
) -> None:
    test_a_message_goes_from_client_to_node_over_tls(cluster)
    cluster.sqs().purge_queue(QueueUrl=cluster.sqs().get_queue_url(QueueName="q")["QueueUrl"])
    old, new = (files / "secret").read_text(), secrets.token_hex(16)
    ports = (cluster.client_port, cluster.link_port, cluster.node_port)
    before = [cluster.shown_certificate(port) for port in ports]
    links = cluster.log("manager").count("link to ")
    with Clients(cluster.sqs()) as clients:
        for text in (f"{old}\n{new}\n", f"{new}\n{old}\n", f"{new}\n"):
            (files / "secret.new").write_text(text)
            (files / "secret.new").replace(files / "secret")
            cluster.reload("secret-file")
            clients.go_on()
        for name in ("endpoint", "manager", "node"):
            certify(files, name)
        cluster.reload("tls-cert")
        clients.go_on()
        assert all(cluster.shown_certificate(port) != shown for port, shown in zip(ports, before, strict=True))
        assert cluster.log("manager").count("link to ") == links, "none went down or up"

        # new links use the new ones
        known = client_tls(*(str(files / name) for name in ("ca.pem", "manager.pem", "manager.key")))
        for port in (cluster.link_port, cluster.node_port):
            assert ask(port, "https", known, old) == 401
        client_port, link_port = free_run(1), free_run(1)
        addresses = {"listen": f"127.0.0.1:{client_port}", "link-listen": f"127.0.0.1:{link_port}"}
        cluster.spawn_manager("second", name="m2", **addresses)
        until(lambda: "link to m2 is up" in cluster.log("manager"))
        until(lambda: all(f"link to {peer} is up" in cluster.log("second") for peer in ("m1", "n1")))
        clients.go_on()


def _accepts(cluster: Cluster) -> bool:
    try:
        cluster.shown_certificate()
    except OSError:
        return False
    return True
