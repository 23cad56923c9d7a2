"""deploy/balancers/ in front of real managers. The tests change only addresses, paths and users in the files."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import socketserver
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import aiohttp
import boto3
import grpc
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError, ReadTimeoutError

from shadowq import Client, NewTask, Task, Worker, watch_token
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.ports import free_ports
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.busy_managers import REFUSALS, busy_managers
from tests.certificates import certify, make_authority
from tests.deployment.conftest import make_certificate
from tests.waiting import until, wait_for

pytestmark = pytest.mark.long

FILES = Path(__file__).parents[2] / "deploy" / "balancers"
KEY, SECRET = "BALANCED", "balanced-secret-0123456789"
SQS, GRPC, WEBSOCKET, READY, HEALTH = 9324, 9724, 9824, 9425, 9426
FRONT_ENDS = {SQS: "client", GRPC: "grpc", WEBSOCKET: "websocket"}
WAIT_S = 60


def program(name: str) -> str:
    found = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    return found or pytest.skip(f"{name} is not installed: as root, make test-balancers installs it")


@contextlib.contextmanager
def running(command: list[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("ab") as file, subprocess.Popen(command, stdout=file, stderr=file, process_group=0) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            print(log.read_text()[-3000:])


def command_for(kind: str, text: str, files: Path, folder: Path) -> list[str]:
    """Writes the balancer's configuration into ``folder``."""
    text = text.replace("/etc/shadowq", str(files)).replace("/var/log/nginx", str(folder))
    path = folder / "configuration"
    if kind == "haproxy":
        path.write_text(re.sub(r"(user|group) haproxy", "", text))
        return [program(kind), "-f", str(path)]
    temporary = "".join(f"{one}_temp_path {one};" for one in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    path.write_text(f"daemon off; pid pid; events {{}} http {{ access_log off; {temporary}\n{text} }}")
    return [program(kind), "-p", str(folder), "-e", "stderr", "-c", str(path)]


def shipped(kind: str) -> str:
    return next(FILES.glob(f"{kind}.*")).read_text()


def for_plain_managers(text: str) -> str:
    """Return a balancer's file without TLS to the managers, for stand-ins that have none."""
    return re.sub(r"default-server ssl .*", "", re.sub(r"(http|grpc)s://", r"\1://", text))


class BehindBalancer(Commands):
    """``ports``: for each manager, its own port for each port of the files."""

    def __init__(self, files: Path) -> None:
        tls = [f"--tls-cert={files / 'managers/tls.crt'}", f"--tls-key={files / 'managers/tls.key'}"]
        super().__init__(["--require-auth", "--behind-tls-proxy", *tls, f"--keys-file={files / 'keys.json'}"])
        self.ports: dict[str, dict[int, int]] = {}

    def manager(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        taken = [*self.ports.values(), *(one.ports for one in state.members.values())]
        (free,) = free_ports(1, frozenset(port for ports in taken for port in ports.values()))
        ports = self.ports.setdefault(member.name, {READY: free})
        ports.update({port: member.ports[name] for port, name in FRONT_ENDS.items()})
        return [*super().manager(state, member, data_dir), f"--health-listen=127.0.0.1:{ports[READY]}"]


class Balancer:
    def __init__(self, kind: str, files: Path, folder: Path, managers: dict[str, dict[int, int]]) -> None:
        self.kind, self.files, self.folder, self.managers = kind, files, folder, managers
        own = (HEALTH, *FRONT_ENDS)
        self.ports = dict(zip(own, free_ports(len(own)), strict=True))
        self.log = folder / "shadowq.log"

    @contextlib.contextmanager
    def run(self, *, sticky: bool = False, change: Callable[[str], str] = str) -> Iterator[None]:
        def manager(found: re.Match[str]) -> str:
            ports = list(self.managers.values())[int(found[1]) - 1]
            check = f" port {ports[READY]}" if (self.kind, int(found[2])) == ("haproxy", SQS) else ""
            return f"127.0.0.1:{ports[int(found[2])]}{check}"

        text = re.sub(r"192\.0\.2\.(\d):(\d+)", manager, change(shipped(self.kind)))
        text = re.sub(r"(bind|listen) \S*?(\d{4})", lambda one: f"{one[1]} 127.0.0.1:{self.ports[int(one[2])]}", text)
        text = text.replace("# sticky: ", "") if sticky else text
        with running(command_for(self.kind, text, self.files, self.folder), self.log):
            wait_for(lambda: accepts(self.ports[HEALTH]), WAIT_S, f"{self.kind} listens")
            yield

    def sqs(self, secret: str = SECRET, read_timeout: float = WAIT_S) -> Any:
        """A client that repeats nothing."""
        client = boto3.session.Session(KEY, secret, region_name="us-east-1").client(
            "sqs",
            endpoint_url=f"https://127.0.0.1:{self.ports[SQS]}",
            verify=str(self.files / "ca.pem"),
            config=Config(retries={"max_attempts": 0}, read_timeout=read_timeout),
        )
        return contextlib.closing(client)

    def served(self) -> list[str]:
        """The manager that has answered each successful SQS request, by the balancer's log."""
        names = {f"manager-{number}": name for number, name in enumerate(self.managers, 1)}
        names |= {str(ports[SQS]): name for name, ports in self.managers.items()}
        pattern = r"sqs/(\S+) \S+ 200 " if self.kind == "haproxy" else r":(\d+) 200 \S+ POST /\n"
        return [names[found] for found in re.findall(pattern, self.log.read_text())]


def accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("balancers")
    make_authority(folder)
    certify(folder, "own")
    (folder / "balancer.pem").write_text((folder / "own.pem").read_text() + (folder / "own.key").read_text())
    (folder / "managers").mkdir()
    make_certificate(folder / "managers", "DNS:managers.shadowq.internal")
    shutil.copy(folder / "managers/ca.crt", folder)
    key = {"access_key_id": KEY, "user": "test", "secret": SECRET, "grants": [{"actions": ["*"], "queues": ["*"]}]}
    (folder / "keys.json").write_text(json.dumps([key]))
    return folder


@pytest.fixture(scope="module")
def commands(files: Path) -> BehindBalancer:
    return BehindBalancer(files)


@pytest.fixture(scope="module")
def cluster(files: Path, commands: BehindBalancer) -> Iterator[LocalCluster]:
    with LocalCluster(files / "cluster", port=0, commands=commands, streams=True) as started:
        yield started


@pytest.fixture(params=["haproxy", "nginx"])
def balancer(request: Any, files: Path, tmp_path: Path, cluster: LocalCluster, commands: BehindBalancer) -> Balancer:
    for name in commands.ports:
        cluster.launch(name)
    cluster.wait_ready()
    return Balancer(request.param, files, tmp_path, commands.ports)


@pytest.mark.parametrize("kind", ["haproxy", "nginx"])
def test_a_busy_manager_gets_each_call_once_and_is_not_ejected(kind: str, files: Path, tmp_path: Path) -> None:
    with busy_managers(3) as managers:
        ports = {one.url: dict.fromkeys((READY, *FRONT_ENDS), one.server_port) for one in managers}
        managers[0].statuses, refused = [*REFUSALS] * 6, 0
        with (balancer := Balancer(kind, files, tmp_path, ports)).run(change=for_plain_managers), balancer.sqs() as sqs:
            for number in range(36):
                managers[0].wait_s = 8 if number < len(managers) else 0
                try:
                    sqs.send_message(QueueUrl="q", MessageBody="x")
                except ClientError:
                    refused += 1
    assert (refused, [one.calls for one in managers]) == (12, [12, 12, 12])


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("kind", ["haproxy", "nginx"])
def test_a_send_without_an_answer_is_not_repeated(kind: str, method: str, files: Path, tmp_path: Path) -> None:
    target, seen = "/0/q%2Dx//?Action=SendMessage&MessageBody=a%20b", []

    class HangsUp(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            line, headers = self.rfile.readline().decode(), http.client.parse_headers(self.rfile)
            if "/readyz" in line:
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
            elif line:
                seen.append((*line.split()[:2], headers["Host"]))

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), HangsUp) as manager, contextlib.ExitStack() as stack:
        threading.Thread(target=manager.serve_forever, args=[0.01]).start()
        stack.callback(manager.shutdown)
        ports = dict.fromkeys("abc", dict.fromkeys((READY, *FRONT_ENDS), manager.server_address[1]))
        stack.enter_context((balancer := Balancer(kind, files, tmp_path, ports)).run(change=for_plain_managers))
        host, tls = f"127.0.0.1:{balancer.ports[SQS]}", ssl.create_default_context(cafile=files / "ca.pem")
        client = stack.enter_context(contextlib.closing(http.client.HTTPSConnection(host, context=tls)))
        client.request(method, target)
        assert client.getresponse().status == 502
    assert seen == [(method, target, host)]


@pytest.mark.parametrize("wrong", [("managers.shadowq.internal", "other.example.org"), ("ca.crt", "ca.pem")])
def test_no_call_reaches_a_manager_with_another_certificate(balancer: Balancer, wrong: tuple[str, str]) -> None:
    refused = pytest.raises(ClientError, match=r"\(50[23]\)")
    with balancer.run(change=lambda text: text.replace(*wrong)), balancer.sqs() as sqs, refused:
        sqs.list_queues()


def test_signatures_large_messages_and_long_polls(balancer: Balancer) -> None:
    with balancer.run(), balancer.sqs() as sqs, ThreadPoolExecutor() as background:
        url, idle = (sqs.create_queue(QueueName=f"{balancer.kind}-{name}")["QueueUrl"] for name in ("large", "idle"))
        assert url.startswith(sqs.meta.endpoint_url)
        whole_poll = background.submit(sqs.receive_message, QueueUrl=idle, WaitTimeSeconds=20)
        with balancer.sqs("wrong") as stranger, pytest.raises(ClientError, match="SignatureDoesNotMatch"):
            stranger.list_queues()
        with balancer.sqs(read_timeout=1) as impatient, pytest.raises(ReadTimeoutError):
            impatient.receive_message(QueueUrl=url, WaitTimeSeconds=20, VisibilityTimeout=600)
        body = "ü" * 2**19
        sqs.send_message(QueueUrl=url, MessageBody=body, DelaySeconds=5)
        assert "Messages" not in whole_poll.result()
        assert sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"][0]["Body"] == body


@pytest.mark.parametrize("sticky", [False, True], ids=["round-robin", "sticky"])
def test_no_later_call_fails_when_a_manager_dies(balancer: Balancer, cluster: LocalCluster, sticky: bool) -> None:
    with balancer.run(sticky=sticky), balancer.sqs() as sqs:
        url, calls = sqs.create_queue(QueueName=f"{balancer.kind}-{sticky}")["QueueUrl"], 1

        def managers_in_use() -> set[str]:
            nonlocal calls
            for _ in range(9):
                sqs.send_message(QueueUrl=url, MessageBody="x")
                calls += 1
            wait_for(lambda: len(balancer.served()) == calls, WAIT_S, "all calls are logged")
            return set(balancer.served()[-9:])

        before = managers_in_use()
        assert len(before) == (1 if sticky else 3)
        cluster.kill(min(before))
        wait_for(lambda: len(managers_in_use()) == (1 if sticky else 2), WAIT_S, "the others take over")
        if balancer.kind == "haproxy":
            wait_for(lambda: "is DOWN" in balancer.log.read_text(), WAIT_S, "the health check fails")
        cluster.restart(min(before))
        wait_for(lambda: managers_in_use() == before, WAIT_S, "the manager is used again")
        counts = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["ApproximateNumberOfMessages"])["Attributes"]
        assert counts == {"ApproximateNumberOfMessages": str(calls - 1)}


async def test_streams_go_on_at_another_manager(balancer: Balancer, cluster: LocalCluster) -> None:
    """Each manager dies in turn, so each stream loses its own."""
    queue, authority, runs = f"{balancer.kind}-streams", balancer.files / "ca.pem", []
    app, release, connections = Worker(concurrency=50), asyncio.Event(), asyncio.Queue[None]()

    @app.task(queue)
    async def handle(task: Task) -> str:
        if task.name == "long":
            runs.append(task.name)
            await release.wait()
        return "r" * 8_000

    async def web_page() -> str:
        url = f"wss://127.0.0.1:{balancer.ports[WEBSOCKET]}/v1/queues/{queue}?task=long"
        protocols = ["shadowq.v1", watch_token((KEY, SECRET), queue, ["long"])]
        tls = ssl.create_default_context(cafile=authority)
        async with aiohttp.ClientSession() as session:
            while True:
                with contextlib.suppress(aiohttp.ClientError):
                    async with session.ws_connect(url, protocols=protocols, ssl=tls) as watch:
                        connections.put_nowait(None)
                        async for message in watch:
                            if message.type is aiohttp.WSMsgType.TEXT and "result" in message.json():
                                return message.json()["result"]
                await asyncio.sleep(0.2)

    with balancer.run():
        client = Client(f"127.0.0.1:{balancer.ports[GRPC]}", key=(KEY, SECRET), ca_file=authority)
        async with asyncio.timeout(4 * WAIT_S), client, asyncio.TaskGroup() as group:
            await client.create_queue(queue, StatusRetentionSeconds=600)
            await client.submit(queue, "x" * 1_000_000, name="long")
            group.create_task(app.run(client))
            page, watched = group.create_task(web_page()), group.create_task(client.wait(queue, "long"))
            await connections.get()
            await until(lambda: runs)
            for name in balancer.managers:
                cluster.kill(name)
                *_, last = await client.submit_many(queue, [NewTask("x") for _ in range(150)])
                assert (await client.wait(queue, last)).state == "done"
                await asyncio.to_thread(cluster.restart, name)
            release.set()
            assert await page == (await watched).result == "r" * 8_000
            assert (runs, watched.result().attempts) == (["long"], 1)
            assert not connections.empty(), "the page has never lost its manager"
            app.stop()


@pytest.fixture
def hosts() -> Iterator[dict[str, list[str]]]:
    """Network namespaces on one bridge: how to run a command in each. "site" has the managers' addresses."""
    ip = program("ip")
    names = {host: f"shadowq-{os.getpid()}-{host}" for host in ("site", "haproxy", "nginx")}

    def configure(host: str, *lines: str) -> None:
        subprocess.run([ip, "-n", names[host], "-batch", "-"], input="\n".join(lines), text=True, check=True)

    with contextlib.ExitStack() as stack:
        for host, name in names.items():
            if subprocess.run([ip, "netns", "add", name], check=False).returncode:
                pytest.skip("network namespaces need root")
            stack.callback(subprocess.run, [ip, "netns", "delete", name], check=True)
            configure(host, "link set lo up")
        configure("site", "link add lan up type bridge", *(f"address add 192.0.2.{n}/24 dev lan" for n in (1, 2, 3)))
        for number, host in enumerate(("haproxy", "nginx"), 11):
            configure("site", f"link add {host} up master lan type veth peer name eth0 netns {names[host]}")
            configure(host, f"address add 192.0.2.{number}/24 dev eth0", "link set eth0 up")
        yield {host: [ip, "netns", "exec", name] for host, name in names.items()}


def test_the_standby_takes_the_virtual_address(hosts: dict[str, list[str]], files: Path, tmp_path: Path) -> None:
    """One machine has HAProxy and one nginx, so both files are tried. ``shadowq dev`` is the managers."""

    def output(host: str, *command: str) -> str:
        return subprocess.run([*hosts[host], *command], capture_output=True, text=True, check=False).stdout

    def serving() -> str:
        request = "https://192.0.2.100:9324/?Action=CreateQueue&QueueName=q"
        answer = output("site", program("curl"), "--insecure", "--noproxy", "*", "--max-time", "2", request)
        holders = [host for host in balancers if "192.0.2.100" in output(host, program("ip"), "address")]
        return holders[0] if "<QueueUrl>" in answer and len(holders) == 1 else ""

    with contextlib.ExitStack() as stack:

        def start(host: str, *command: str) -> subprocess.Popen[bytes]:
            return stack.enter_context(running([*hosts[host], *command], tmp_path / f"{host}.log"))

        start("site", sys.executable, "-m", "shadowq_dev", "--listen", f"0.0.0.0:{SQS}")
        balancers = {}
        for kind in ("haproxy", "nginx"):
            (folder := tmp_path / kind).mkdir()
            text = for_plain_managers(shipped(kind))
            text = text.replace(f"port {READY}", f"port {SQS}").replace("/readyz", "/health")
            balancers[kind] = start(kind, *command_for(kind, text, files, folder))
            paths = (f"--use-file={FILES}/keepalived.conf", f"--pid={folder}/main", f"--vrrp_pid={folder}/vrrp")
            start(kind, program("keepalived"), "--dont-fork", "--log-console", "--vrrp", *paths)
        active = wait_for(serving, WAIT_S, "one machine has the address")
        (standby,) = balancers.keys() - {active}
        os.killpg(balancers[active].pid, signal.SIGSTOP)
        wait_for(lambda: serving() == standby, WAIT_S, "the address leaves a frozen balancer")
        os.killpg(balancers[active].pid, signal.SIGCONT)
        output("site", program("ip"), "link", "set", standby, "down")
        wait_for(lambda: serving() == active, WAIT_S, "the address leaves a machine that is cut off")


async def test_a_stranger_cannot_make_managers_look_dead(balancer: Balancer) -> None:
    """A manager resets a stream that is not gRPC."""
    address, authority = f"127.0.0.1:{balancer.ports[GRPC]}", balancer.files / "ca.pem"
    curl = [program("curl"), "--http2", "--noproxy", "*", "--cacert", str(authority), f"https://{address}/"]
    with balancer.run():
        for _ in balancer.managers:
            await (await asyncio.create_subprocess_exec(*curl)).wait()
        async with grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(authority.read_bytes())) as channel:
            assert await channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=WAIT_S)
