"""Mutual TLS, and passwords whose tokens expire."""

from __future__ import annotations

import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from distribution_manager.coordination import etcd_failover
from distribution_manager.coordination.etcd3_protobuf import etcd3, etcdrpc
from distribution_manager.coordination.interface import CoordinationUnavailable
from distribution_manager.core.etcd.transactions import Put, Transaction
from shadowq.protocol.errors import RejectedError
from tests.etcd_server import WAIT_S

if TYPE_CHECKING:
    from .conftest import Bench
else:
    Bench = Any

pytestmark = pytest.mark.slow

PUT = Transaction([], [Put("key", b"value", leased=True)])


def openssl(folder: Path, *arguments: str) -> None:
    subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)


def make_certificates(folder: Path) -> None:
    """``ca`` signs ``server`` (for the name etcd.test), ``client`` and ``renewed``. ``stranger`` is self-signed."""
    if not shutil.which("openssl"):
        pytest.skip("openssl is not installed")
    new_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2"]
    for name in ("ca", "stranger"):
        openssl(
            folder, "req", "-x509", *new_key, "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.pem"
        )
    (folder / "names").write_text("subjectAltName=DNS:etcd.test\n")
    for name in ("server", "client", "renewed"):
        openssl(folder, "req", *new_key[:-2], "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.csr")
        sign = [
            "x509",
            "-req",
            "-in",
            f"{name}.csr",
            "-CA",
            "ca.pem",
            "-CAkey",
            "ca.key",
            "-CAcreateserial",
            "-days",
            "2",
        ]
        openssl(folder, *sign, "-extfile", "names", "-out", f"{name}.pem")


async def test_mutual_tls(bench: Bench) -> None:
    folder = bench.folder
    make_certificates(folder)
    etcd = bench.etcd(
        client_scheme="https",
        arguments=[
            f"--cert-file={folder}/server.pem",
            f"--key-file={folder}/server.key",
            f"--trusted-ca-file={folder}/ca.pem",
            "--client-cert-auth",
        ],
    )
    await etcd.start()
    tls = {
        "ca": folder / "ca.pem",
        "cert": folder / "client.pem",
        "key": folder / "client.key",
        "server_name": "etcd.test",
    }
    good = await bench.connect(etcd.endpoint, **tls)
    follower = await bench.follow(good)
    await good.transact(PUT)
    await follower.same_as(good)
    # new connections read the files again, and the watch goes on without a gap
    for pair, accepted in (("stranger", False), ("renewed", True)):
        for suffix in ("pem", "key"):
            shutil.copy(folder / f"{pair}.{suffix}", folder / f"client.{suffix}")
        good.connections.renew()
        if accepted:
            await good.transact(PUT)
        else:
            with bench.hasty(good), pytest.raises(CoordinationUnavailable):
                await good.transact(PUT)
    await follower.same_as(good)
    assert follower.snapshots == 1
    # the certificate must be for this name, although DNS turns it into an IP address
    dns = await bench.dns()
    dns.a("etcd.test", "127.0.0.1")
    dns.a("other.test", "127.0.0.1")
    by_name = {**tls, "server_name": "", "nameservers": (dns.address,)}
    named = await bench.connect(f"etcd.test:{etcd.client_port}", **by_name)
    await named.transact(PUT)
    misnamed = await bench.connect(f"other.test:{etcd.client_port}", call_timeout_s=0.5, **by_name)
    with pytest.raises(CoordinationUnavailable):
        await misnamed.transact(PUT)
    wrong_settings: list[dict[str, Any]] = [
        tls | {"cert": folder / "stranger.pem", "key": folder / "stranger.key"},
        tls | {"ca": folder / "stranger.pem"},
        tls | {"server_name": "other.test"},
        {},
    ]
    for wrong in wrong_settings:
        stranger = await bench.connect(etcd.endpoint, call_timeout_s=0.5, **wrong)
        with pytest.raises(CoordinationUnavailable):
            await stranger.transact(PUT)
        await stranger.close()


def enable_passwords(port: int) -> None:
    client = etcd3.client(port=port, timeout=WAIT_S)
    stub = etcdrpc.AuthStub(client.channel)
    stub.UserAdd(etcdrpc.AuthUserAddRequest(name="root", password="secret"), WAIT_S)
    stub.RoleAdd(etcdrpc.AuthRoleAddRequest(name="root"), WAIT_S)
    stub.UserGrantRole(etcdrpc.AuthUserGrantRoleRequest(user="root", role="root"), WAIT_S)
    stub.AuthEnable(etcdrpc.AuthEnableRequest(), WAIT_S)
    client.close()


def change_password(port: int, old: str, new: str) -> None:
    client = etcd3.client(port=port, user="root", password=old, timeout=WAIT_S)
    request = etcdrpc.AuthUserChangePasswordRequest(name="root", password=new)
    etcdrpc.AuthStub(client.channel).UserChangePassword(request, WAIT_S, metadata=client.metadata)
    client.close()


async def test_passwords_and_expired_tokens(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_failover, "PROBE_INTERVAL_S", 60)  # probes would keep the token alive
    # at the default cost, bcrypt takes a busy machine longer than a call: see test_etcd_connection.py
    etcd = bench.etcd(arguments=["--auth-token-ttl=1", "--bcrypt-cost=4"])
    await etcd.start()
    enable_passwords(etcd.client_port)
    coordination = await bench.connect(etcd.endpoint, user="root", password="secret")
    follower = await bench.follow(coordination)
    await coordination.transact(PUT)
    session, errors = coordination.session, coordination.counts["errors"]
    idle_since_s = time.monotonic()
    await bench.until(lambda: time.monotonic() - idle_since_s > 2.5)  # the token expires only when it is not used
    await coordination.transact(PUT)
    assert coordination.counts["errors"] == errors + 1, "one call was refused, then there was a new token"
    # a restarted etcd knows no tokens
    etcd.kill()
    await etcd.start()
    await bench.until_serving(coordination, True)  # gRPC pauses for up to a second between attempts to connect
    await coordination.transact(PUT)
    # the new password is known here before it is set in etcd: no call fails
    coordination.connections.use_password("changed")
    await coordination.transact(PUT)
    change_password(etcd.client_port, "secret", "changed")
    await coordination.transact(PUT)
    await follower.same_as(coordination)
    assert follower.snapshots == 1
    assert coordination.session == session


@pytest.mark.parametrize("certificates", [False, True])
async def test_authentication_is_turned_on_and_off_without_a_failed_call(bench: Bench, certificates: bool) -> None:
    """With client certificates, etcd takes their name for the user of a call without a token."""
    folder, arguments, tls = bench.folder, ["--bcrypt-cost=4"], {}
    if certificates:
        make_certificates(folder)
        arguments += [f"--cert-file={folder}/server.pem", f"--key-file={folder}/server.key"]
        arguments += [f"--trusted-ca-file={folder}/ca.pem", "--client-cert-auth"]
        tls = {"ca": folder / "ca.pem", "cert": folder / "client.pem", "key": folder / "client.key"}
        tls["server_name"] = "etcd.test"
    etcd = bench.etcd(client_scheme="https" if certificates else "http", arguments=arguments)
    await etcd.start()
    root = {"user": "root", "password": "secret"}
    coordination = await bench.connect(etcd.endpoint, **root, **tls)
    follower = await bench.follow(coordination)
    await coordination.transact(PUT)
    auth = etcdrpc.AuthStub(coordination.connections.current().client.channel)
    auth.UserAdd(etcdrpc.AuthUserAddRequest(name="root", password="secret"))
    auth.RoleAdd(etcdrpc.AuthRoleAddRequest(name="root"))
    auth.UserGrantRole(etcdrpc.AuthUserGrantRoleRequest(user="root", role="root"))
    for _ in range(2):
        auth.AuthEnable(etcdrpc.AuthEnableRequest())
        await coordination.transact(PUT)
        token = auth.Authenticate(etcdrpc.AuthenticateRequest(name="root", password="secret")).token
        auth.AuthDisable(etcdrpc.AuthDisableRequest(), metadata=[("token", token)])
        revision = (await coordination.transact(PUT)).revision
    await follower.until(lambda: follower.revision == revision)
    assert (len(follower.changes), follower.snapshots, coordination.counts["sessions"]) == (5, 1, 1)


async def test_wrong_passwords_are_refused(bench: Bench) -> None:
    etcd = bench.etcd()
    await etcd.start()
    enable_passwords(etcd.client_port)
    for wrong in ({"user": "root", "password": "other"}, {}):
        stranger = await bench.connect(etcd.endpoint, **wrong)
        with bench.hasty(stranger), pytest.raises(RejectedError):
            await stranger.transact(PUT)
        with pytest.raises(RejectedError, match="etcdserver: "):
            await stranger.get("key")
        await stranger.close()


async def test_who_is_refused_hears_what_is_missing(bench: Bench) -> None:
    etcd = bench.etcd()
    await etcd.start()
    client = etcd3.client(port=etcd.client_port, timeout=WAIT_S)
    etcdrpc.AuthStub(client.channel).UserAdd(etcdrpc.AuthUserAddRequest(name="guest", password="secret"), WAIT_S)
    client.close()
    enable_passwords(etcd.client_port)
    guest = await bench.connect(etcd.endpoint, user="guest", password="secret")
    with pytest.raises(RejectedError, match=r"user guest has to read and write all keys that begin with /shadowq/"):
        await guest.get("key")
    mistaken = await bench.connect(etcd.endpoint, user="guest", password="other")
    with pytest.raises(RejectedError, match="authentication failed"):
        await mistaken.get("key")
    assert not mistaken.healthy, "the status does not call this etcd up"


async def test_the_documented_role_is_enough_for_usage(bench: Bench) -> None:
    etcd = bench.etcd()
    await etcd.start()
    client = etcd3.client(port=etcd.client_port, timeout=WAIT_S)
    auth, keys = etcdrpc.AuthStub(client.channel), {"key": b"/shadowq/", "range_end": b"/shadowq0"}
    auth.UserAdd(etcdrpc.AuthUserAddRequest(name="manager", password="secret"), WAIT_S)
    auth.RoleAdd(etcdrpc.AuthRoleAddRequest(name="queues"), WAIT_S)
    grant = etcdrpc.AuthRoleGrantPermissionRequest(name="queues", perm={"permType": "READWRITE", **keys})
    auth.RoleGrantPermission(grant, WAIT_S)
    auth.UserGrantRole(etcdrpc.AuthUserGrantRoleRequest(user="manager", role="queues"), WAIT_S)
    client.close()
    enable_passwords(etcd.client_port)
    coordination = await bench.connect(etcd.endpoint, user="manager", password="secret")
    assert (await coordination.beside("usage").transact(PUT)).succeeded
    assert (await coordination.list_prefix("")).items == [], "managers do not hold usage in memory"
    assert await coordination.database_bytes() > 0


async def test_a_member_that_refuses_status_serves_only_with_a_leader(bench: Bench) -> None:
    """This server checks like etcd 3.5.28: first for a leader, if the call asks for one, and then the token."""
    has_leader, tokens = True, []

    def status(_: bytes, context: grpc.ServicerContext) -> None:
        metadata = dict(context.invocation_metadata())
        tokens.append(metadata.get("token"))
        if metadata.get("hasleader") and not has_leader:
            context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
        context.abort(grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")

    token = etcdrpc.AuthenticateResponse(token="mine").SerializeToString()
    handlers = [
        grpc.method_handlers_generic_handler(
            f"etcdserverpb.{service}", {name: grpc.unary_unary_rpc_method_handler(run)}
        )
        for service, name, run in (("Maintenance", "Status", status), ("Auth", "Authenticate", lambda *_: token))
    ]
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, handlers)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            coordination = await bench.connect(f"127.0.0.1:{port}", user="shadowq", password="secret")
            with pytest.raises(RejectedError, match="UNIMPLEMENTED"):
                await coordination.get("key")
            await bench.until_serving(coordination, True)
            has_leader = False
            await bench.until_serving(coordination, False)
            assert tokens[-1] == "mine"
        finally:
            server.stop(None).wait()
