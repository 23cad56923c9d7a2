"""The files of ``shadowq init``. tests/deployment/ and tests/drills/test_disasters.py run them."""

from __future__ import annotations

import json
import re
import shutil
import socket
import subprocess
import tomllib
import zipfile
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from shadowq.protocol.errors import ConfigError
from shadowq_tools import cli
from shadowq_tools.cli.context_file import load_contexts
from shadowq_tools.production import authority
from shadowq_tools.production.colleagues import Handover

HOSTS = ["a=q1.test", "b=q2.test", "c=10.0.0.3"]
LIVE = Path("shadowq-live")
FIRST = LIVE / "hosts/q1.test"


@pytest.fixture(autouse=True)
def _workstation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve(host: str) -> str:
        if host.endswith(".invalid"):
            raise socket.gaierror
        return f"10.0.0.{host[1]}" if host.endswith(".test") else host

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(socket, "gethostbyname", resolve)


def files() -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in Path().rglob("*") if file.is_file()}


def init(*arguments: str) -> set[str]:
    """The names of the files that existed, and have changed. A first run declines backups, unless it names a place."""
    before, choice = files(), ["--no-backups"] * (not (LIVE / "cluster.json").exists())
    has_place = any(word.startswith("--backups") for word in arguments)
    assert cli.main(["init", str(LIVE), *arguments, *([] if has_place else choice)]) == 0
    return {file.name for file, _ in before.items() - files().items()}


def refusal(capsys: pytest.CaptureFixture[str], *arguments: str, folder: object = LIVE) -> str:
    before = files()
    assert cli.main(["init", str(folder), *arguments]) == 1
    assert files() == before
    (line,) = capsys.readouterr().err.splitlines()
    return line


def wheel(version: str) -> str:
    with zipfile.ZipFile(name := f"shadowq-{version}-py3-none-any.whl", "w") as archive:
        archive.writestr("shadowq/constraints.txt", f"msgspec=={version}")
        archive.writestr(f"shadowq-{version}.dist-info/METADATA", "Provides-Extra: s3\n")
    return name


def test_later_runs_change_only_what_they_are_asked_to() -> None:
    init(*HOSTS, "--package", wheel("1"), "--extras=s3", "--alerts=http://pager.test", "--days=30")
    assert init() == set()
    assert init("--renew", "--days=30") == {"host.crt", "host-console.crt", "etcd.crt", "me.crt", "prometheus.crt"}
    changed = init("d=q4.test", "e=q5.test", *HOSTS)
    assert {Path(name).suffix for name in changed} == {".toml", ".yaml", ".yml", ".env", ".json", ".crt"}
    assert {place.parent.name for place in LIVE.glob("hosts/*/monitoring")} == {"q1.test", "q2.test"}
    init("--package", wheel("2"))
    assert [file.name for file in FIRST.glob("*.whl")] == [wheel("2")]
    assert (FIRST / "constraints.txt").read_text() == "msgspec==2"


def test_a_name_that_is_used_again_gets_no_stale_monitoring() -> None:
    init(*HOSTS, "--alerts=http://pager.test")
    init("a=q4.test", "b=q2.test", "c=10.0.0.3")
    init("a=q4.test", "b=q2.test", "c=q1.test")
    assert (FIRST / "monitoring/prometheus.yml").read_text() == (LIVE / "monitoring/prometheus.yml").read_text()


def test_files_are_private_and_each_authority_vouches_only_for_its_own() -> None:
    init(*HOSTS, "--alerts=http://pager.test")
    assert not [file for file in (LIVE, *LIVE.rglob("*")) if file.stat().st_mode & 0o077 and file.name != "hosts"]
    assert not list(LIVE.glob("hosts/**/*ca.key"))
    for ca, name, is_valid in (("ca", "host", True), ("etcd-ca", "etcd", True), ("etcd-ca", "host", False)):
        verify = f"openssl verify -x509_strict -verify_hostname q1.test -CAfile {ca}.crt {name}.crt"
        assert (subprocess.call(verify.split(), cwd=FIRST / "etc") == 0) == is_valid


def test_a_copy_that_has_lost_its_modes_is_private_and_runs_again() -> None:
    init(*HOSTS)
    for file in (LIVE, *LIVE.rglob("*")):
        file.chmod(0o755 if file.is_dir() else 0o644)
    assert init() == set()
    modes = [file.stat().st_mode & 0o777 for file in (LIVE, LIVE / "deploy.sh", FIRST / "etc", FIRST / "etc/secret")]
    assert modes == [0o700, 0o700, 0o700, 0o600]


def test_nodes_encrypt() -> None:
    init(*HOSTS)
    assert "encryption-key-file" in settings("node")


def test_the_context_moves_from_the_secret_to_a_token(capsys: pytest.CaptureFixture[str]) -> None:
    init(*HOSTS)
    for token, used in (("", "secret"), ("token", "me.token"), ("", "secret")):
        (LIVE / "me.token").write_text(token)
        init()
        assert load_contexts().find(load_contexts().current).secret_file == str(LIVE.resolve() / used)
    assert "context live is another cluster's" in refusal(capsys, *HOSTS, folder="live")


def test_the_operators_text_stays_text() -> None:
    text = 'https://pager.test/$(id)"}]#\\ü😀'
    LIVE.mkdir()
    (LIVE / "manager.toml").write_text("keys-file = '/keys'\r\n", encoding="utf-8-sig")
    (LIVE / "a.manager.toml").write_text(f"keys-file = '{text}'")
    init(*HOSTS, "--alerts", text)
    found = [tomllib.loads(file.read_text())["keys-file"] for file in sorted(LIVE.glob("hosts/q*/etc/manager.toml"))]
    assert found == [text, "/keys"]
    (receiver,) = yaml.safe_load((FIRST / "monitoring/alertmanager.yml").read_text())["receivers"]
    assert receiver["webhook_configs"] == [{"url": text}]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "3 to 7 hosts"),
        ("q3.test", "is not REGION=HOST"),
        ("A=q3.test", "two hosts are in 'A'"),
        ("c=Q1.test.", "q1.test is in two regions"),
        ("c=10.0.0.1", "are both 10.0.0.1"),
        ("c=q3.invalid", "does not resolve"),
        ("q3.test=c", "is not a region"),
        *((f"c={host}", "not a DNS name") for host in ("q3:22", "$(id)", "..", "-v", "::1", "10.0.3")),
        *((f"c={user}@q3.test", "not a user's name") for user in ("-oX=y", "$(id)", "a;b")),
        *((f"c=q3.test --backups {place}", "neither s3://") for place in ("here", "/a%n", "s3://", "https://b")),
        ("c=q3.test", "--backups PLACE, or decline them with --no-backups"),
        ("c=q3.test --backups=", "--backups is empty"),
        ("c=q3.test --no-backups --place-region a", "--place-region: give --backups"),
        ("c=q3.test --backups /mnt/b --place-region a,b", "the name of its region"),
        ("c=q3.test --processes 9", "1 to 8"),
        ("c=q3.test --s3-credentials x", "requires --backups s3://"),
        ("c=q3.test --backups s3://b --s3-credentials missing", "No such file"),
        ("c=q3.test --alerts pager", "webhook's URL"),
        ("c=q3.test --days 99999999", "1 to 7300"),
        ("c=q3.test --package .", "neither a clone"),
        ("c=q3.test --package shadowq-1-py3-none-any.whl --extras s4", "'s4' is unknown"),
    ],
)
def test_a_mistake_writes_nothing(arguments: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    wheel("1")
    assert message in refusal(capsys, *HOSTS[:2], *arguments.split())


def test_a_wrong_directory_or_a_partial_list_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    init(*HOSTS)
    assert "list all of them" in refusal(capsys, "d=q4.test")
    assert "directory first" in refusal(capsys, *HOSTS, folder="d=q4.test")
    assert "has other files" in refusal(capsys, *HOSTS, folder=".")


@pytest.mark.parametrize("name", ["secret", "encryption", "node-key", "ca.key", "etcd-ca.crt", "backup.key"])
def test_a_lost_secret_is_not_replaced(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    init(*HOSTS, "--backups=/mnt/backups")
    (LIVE / name).write_text("")
    assert "restore it" in refusal(capsys, "--renew")
    (LIVE / name).unlink()
    assert f"{name} is missing" in refusal(capsys, "--renew")
    shutil.rmtree(LIVE / "hosts")
    assert f"{name} is missing" in refusal(capsys, "--renew")


def test_wrong_settings_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    init(*HOSTS)
    for line, message in (
        ("grpc_listen = ''", "did you mean grpc-listen"),
        ("grpc-listen = 9724", "is not host:port"),
        ("log-level = 'debug.'", "is not one of debug"),
        ("lease-ttl-s = 1", "is not within"),
        ("require-auth = false", "sets require-auth itself"),
    ):
        (LIVE / "c.manager.toml").write_text(line)
        assert message in refusal(capsys)
    file = LIVE / "c.manager.toml"
    for name in ("d.manager.toml", "manager.c.toml", "Nodes.toml", "node.toml.txt"):
        file = file.rename(LIVE / name)
        assert f"{name} applies to no host" in refusal(capsys)


@pytest.mark.parametrize("name", ["secret", "encryption", "node-key"])
def test_a_secret_that_a_service_would_refuse_reaches_no_host(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    init(*HOSTS)
    (LIVE / name).write_text("short\n" + (LIVE / name).read_text())
    assert str(LIVE / name) in refusal(capsys)


def settings(name: str = "manager") -> dict[str, object]:
    return tomllib.loads((FIRST / f"etc/{name}.toml").read_text())


def variable(file: Path, name: str) -> str:
    return subprocess.check_output(["bash", "-c", f'source "$0"; printf %s "${name}"', file], text=True)


def as_of_release_0_4() -> None:
    cluster = json.loads((LIVE / "cluster.json").read_text())
    (LIVE / "cluster.json").write_text(json.dumps({key: cluster[key] for key in ("hosts", "wheel", "extras", "days")}))


@pytest.mark.parametrize(
    ("name", "text", "arguments", "message"),
    [
        ("secret", "a" * 32 + "\n# made in January 2027", "", "cannot have comments"),
        ("backup.key", "# made in January 2027\n" + "a" * 32, "", "cannot have comments"),
        ("manager.toml", 'grpc-listen = "0.0.0.0:9724"', "--no-grpc", "have grpc-listen: remove"),
        ("b.manager.toml", "share-port = false", "--processes=2", "remove share-port"),
        *(
            ("s3-credentials", text, "", "must have the line [default]")
            for text in ("", "id,secret\na,b", "[live]\nregion = a", '[default]\nregion = "a"', "[default]\na = b # c")
        ),
    ],
)
def test_an_edit_that_would_mislead_is_refused(capsys, name: str, text: str, arguments: str, message: str) -> None:
    init(*HOSTS, "--backups=s3://bucket/live/")
    assert (FIRST / "backups/place").read_text() == "s3://bucket/live\n"
    (LIVE / name).write_text(text)
    assert message in refusal(capsys, *arguments.split())


def test_lost_options_do_not_turn_backups_off(capsys) -> None:
    init(*HOSTS, "--backups=s3://bucket/live")
    (LIVE / "cluster.json").unlink()
    assert "cluster.json is missing" in refusal(capsys, *HOSTS)


def test_users_are_remembered_and_the_hosts_of_an_old_directory_keep_root() -> None:
    init("a=Ann@example.org@Q1.test", *HOSTS[1:])
    init(*HOSTS)
    assert variable(LIVE / "cluster.env", "LOGINS") == "Ann@example.org@q1.test q2.test 10.0.0.3"
    as_of_release_0_4()
    init("a=q4.test", "b=admin@q2.test", HOSTS[2])
    assert variable(LIVE / "cluster.env", "LOGINS") == "root@q4.test admin@q2.test root@10.0.0.3"
    init("a=q4.test", "b=q5.test", HOSTS[2], "d=q6.test")
    assert variable(LIVE / "cluster.env", "LOGINS") == "root@q4.test admin@q5.test root@10.0.0.3 root@q6.test"


def test_only_a_new_cluster_opens_ports_unasked() -> None:
    def listeners() -> set[str]:
        return settings().keys() & {"console-listen", "grpc-listen"}

    init(*HOSTS)
    assert listeners() == {"console-listen", "grpc-listen"}
    as_of_release_0_4()
    init(*HOSTS)
    assert listeners() == set()
    init("--grpc")
    init()
    assert listeners() == {"grpc-listen"}
    (LIVE / "manager.toml").write_text('grpc-listen = "0.0.0.0:1234"')
    init()
    assert "https://q1.test:1234,https://q2.test:1234" in variable(LIVE / "cluster.env", "PLACES")


def test_browsers_get_a_certificate_that_safari_accepts() -> None:
    init(*HOSTS, "--days=3000")
    host, console = (
        x509.load_pem_x509_certificate((FIRST / f"etc/{n}.crt").read_bytes()) for n in ("host", "host-console")
    )
    assert [(one.not_valid_after_utc - one.not_valid_before_utc).days for one in (host, console)] == [3000, 824]


def ends(name: str = "host.crt") -> list[datetime]:
    """Of the present hosts' certificates, in their order."""
    hosts = json.loads((LIVE / "cluster.json").read_text())["hosts"].values()
    found = (x509.load_pem_x509_certificate((LIVE / "hosts" / host / "etc" / name).read_bytes()) for host in hosts)
    return [one.not_valid_after_utc for one in found]


def days_left(name: str = "host.crt") -> list[int]:
    return [round((end - datetime.now(UTC)) / timedelta(1)) for end in ends(name)]


def is_valid_in(years: int, ca: Path, certificate: Path) -> bool:
    then = datetime.now(UTC) + timedelta(366 * years)
    command = ["openssl", "verify", "-x509_strict", "-attime", str(int(then.timestamp())), "-CAfile", ca, certificate]
    return subprocess.call(command) == 0


def test_only_the_consoles_certificate_ends_within_five_years() -> None:
    init(*HOSTS, "--backups=/mnt/backups", "--alerts=http://pager.test")
    Handover(LIVE / "ann", str(LIVE / "ca.crt")).write("ann", "token", "q1.test:9424")
    issued = {file: LIVE / ("etcd-ca.crt" if "etcd" in file.name else "ca.crt") for file in LIVE.rglob("*.crt")}
    assert {file.name for file, ca in issued.items() if not is_valid_in(5, ca, file)} == {"host-console.crt"}
    assert days_left() == days_left("etcd.crt") == [3650, 3620, 3590]
    assert ends("ca.crt")[0].year == ends("etcd-ca.crt")[0].year == 9999


def test_regions_end_apart_after_a_change_of_hosts_and_with_few_days(capsys) -> None:
    init(*HOSTS)
    init("d=q4.test", *HOSTS)
    assert days_left() == [3650, 3620, 3590, 3560]
    assert not capsys.readouterr().err
    init("d=q5.test", *HOSTS, "--days=1")
    assert re.search('q4.test keeps valid keys.*"Cut off an old host"', capsys.readouterr().err)
    assert all(earlier - later > timedelta(hours=1) for earlier, later in pairwise(ends()))
    assert init() == set()
    init("--renew")
    assert days_left() == [3650, 3620, 3590, 3560]


@pytest.mark.parametrize(("chosen", "days"), [(365, [3650, 3620, 3590]), (7300, [7300, 7270, 7240])])
def test_an_older_directory_is_renewed_once_and_its_authorities_outlast_that(chosen, days, monkeypatch) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr(authority, "NO_END", datetime.now(UTC) + timedelta(1000))
        init(*HOSTS, "--days=365")
    shutil.copy(LIVE / "ca.crt", "of-a-client.crt")
    as_of_release_0_4()
    (LIVE / "cluster.json").write_text((LIVE / "cluster.json").read_text().replace("365", str(chosen)))
    assert not [name for name in init() if name.endswith(".key")]
    assert days_left() == days_left("etcd.crt") == days
    assert is_valid_in(5, FIRST / "etc/ca.crt", FIRST / "etc/host.crt")
    assert is_valid_in(5, FIRST / "etc/etcd-ca.crt", FIRST / "etc/etcd.crt")
    assert is_valid_in(0, Path("of-a-client.crt"), FIRST / "etc/host.crt")
    assert init() == set()


def test_credentials_that_expire_are_refused(capsys) -> None:
    Path("mine").write_text("[default]\naws_access_key_id = ASIA\naws_session_token = abc")
    assert "has a session token" in refusal(capsys, *HOSTS, "--backups=s3://bucket", "--s3-credentials=mine")


def test_an_expired_certificate_of_the_operator_is_named_with_its_remedy(capsys) -> None:
    init(*HOSTS)
    authority.Authority(LIVE / "ca.crt", renews=True).certify(LIVE / "me.crt", "operator", -0.001)
    tls = [f"--tls-{kind}={LIVE / name}" for kind, name in (("ca", "ca.crt"), ("cert", "me.crt"), ("key", "me.key"))]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert cli.main(["doctor", f"--manager=127.0.0.1:{closed.getsockname()[1]}", *tls]) == 1
    assert re.search(r"me.crt \(--tls-cert\) has expired: .* shadowq init DIR --renew", capsys.readouterr().err)


def test_further_processes_change_no_running_one_and_share_only_what_they_can(capsys) -> None:
    LIVE.mkdir()
    (LIVE / "manager.toml").write_text('health-listen = "0.0.0.0:9425"')
    init(*HOSTS)
    assert init("--processes=2") == {"cluster.json", "cluster.env", "host.env", "prometheus.yml", "contexts.json"}
    assert dict(settings().items() - settings("manager@2").items()).keys() == {
        *("name", "link-listen", "advertise-link", "console-listen", "health-listen")
    }
    assert dict(settings("node@2").items() - settings("node").items()) == {
        "node": "node-a.2",
        "data": "/var/lib/shadowq/node@2",
        "listen": "0.0.0.0:9532",
        "advertise": "q1.test:9532",
    }
    assert "/node@%i.toml --data /var/lib/shadowq/node@%i\n" in (FIRST / "shadowq-node@.service").read_text()
    (LIVE / "b.node.toml").write_text('store = "postgresql://me@db.test/queues"')
    assert "cannot share the database" in refusal(capsys)
    (LIVE / "b.node.toml").unlink()
    init("--processes=1")
    assert not list(LIVE.glob("hosts/*/etc/*@*"))


def test_backups_are_turned_on_and_off_and_keep_their_key() -> None:
    init(*HOSTS, "--package", wheel("0.5.0"))
    Path("mine").write_text("[default]\r\nregion = a", encoding="utf-8-sig")
    init("--backups=s3://bucket/live", "--s3-credentials=mine")
    assert (FIRST / "backups/s3-credentials").read_text() == "[default]\nregion = a"
    assert (variable(FIRST / "host.env", "EXTRAS"), settings()["backup-age-max-s"]) == ("s3", 3600)
    assert len({file.read_text() for file in LIVE.glob("hosts/*/*.timer")}) == 3
    assert "backup.key" not in init("--no-backups") | init("--backups=/mnt/backups") | init("--no-backups")
    assert "backup-age-max-s" not in settings()


def test_a_cluster_that_has_never_chosen_is_maintained_and_must_choose_at_its_upgrade(capsys) -> None:
    init(*HOSTS, "--package", wheel("0.4.0"))
    as_of_release_0_4()
    assert not init("--renew") & {"secret", "encryption", "node-key", "ca.key"}
    assert "decline them with --no-backups" in refusal(capsys, "--package", wheel("0.6.0"))
    init("--package", wheel("0.6.0"), "--no-backups")
    init("--package", wheel("0.6.1"))


def test_a_copy_from_before_backups_began_cannot_stop_them() -> None:
    init(*HOSTS, "--no-backups")
    assert variable(FIRST / "host.env", "BACKUPS_STOPPED") == ""
    init("--backups=/mnt/backups")
    init("--no-backups")
    assert variable(FIRST / "host.env", "BACKUPS_STOPPED") == "yes"


def test_the_region_of_a_place_reaches_the_rounds_and_no_other_place() -> None:
    def regions() -> list[str]:
        script = (FIRST / "shadowq-backups").read_text().replace("/etc/shadowq-backups", str(FIRST / "backups"))
        script = script.replace('"${as_user[@]}" /opt/shadowq/bin/shadowq', "echo")
        printed = (subprocess.check_output(["bash", "-c", script, "", one], text=True) for one in ("run", "create"))
        return re.findall(r"--place-region (\S+)", "".join(printed))

    init(*HOSTS, "--backups=s3://bucket/live", "--place-region=b")
    init("--backups=s3://bucket/live/")
    assert regions() == ["b", "b"]
    init("--backups=s3://other/live")
    assert regions() == []


def test_a_round_waits_for_its_mount_and_runs_if_that_fails() -> None:
    init(*HOSTS, "--backups=/mnt/our-backups//live")
    for unit, mounts in (
        (FIRST / "shadowq-autobackup.service", r"mnt.mount mnt-our\x2dbackups.mount mnt-our\x2dbackups-live.mount"),
        (Path(__file__).parents[4] / "deploy/systemd/shadowq-backup.service", r"var-lib-shadowq\x2dbackups.mount"),
    ):
        settings = re.findall(r"^(\w+)=(.*)", unit.read_text(), re.MULTILINE)
        assert {(name, f"network-online.target {mounts}") for name in ("Wants", "After")} <= set(settings)
        assert not dict(settings).keys() & {"Requires", "RequiresMountsFor", "StateDirectory"}


def test_a_colleagues_certificate_serves_no_port_and_replaces_no_file() -> None:
    init(*HOSTS)
    for folder, ca, message in ((LIVE, LIVE / "ca.crt", "is not empty"), ("ann", FIRST / "etc/ca.crt", "the CA's key")):
        with pytest.raises(ConfigError, match=message):
            Handover(Path(folder), str(ca))
    Handover(Path("ann"), str(LIVE / "ca.crt")).write("q1.test", "token", "q1.test:9424")
    for purpose, is_valid in (("sslclient", True), ("sslserver", False)):
        verify = f"openssl verify -x509_strict -purpose {purpose} -CAfile ca.crt me.crt"
        assert (subprocess.call(verify.split(), cwd="ann") == 0) == is_valid


@pytest.mark.parametrize(
    ("ssh", "message"),
    [
        ("echo 'use the account admin'; exit 142", 'logging in failed: it answers "use the account admin". Make ssh'),
        ("exit 255", "logging in failed: Make ssh admin@q1.test work"),
        ("echo Welcome", "logging in failed: the login scripts of admin@q1.test print text"),
        ("case $* in *sudo*) echo sudo: not found; exit 127; esac", "becoming root failed: sudo: not found. Allow"),
        ("case $* in *date*) echo 1000; esac", "the check failed: its clock differs"),
        ("case $* in *date*) date +%s;; *tar*) exit 2; esac", "copying the files failed: "),
        ("case $* in *date*) date +%s;; *tar*) cat >/dev/null;; *check*) exit 255; esac", "the step check failed: "),
    ],
)
def test_a_failure_of_ssh_names_the_host_and_the_step(ssh: str, message: str) -> None:
    init("a=admin@q1.test", *HOSTS[1:])
    Path("ssh").write_text(f"#!/bin/sh\n{ssh}\n")
    Path("ssh").chmod(0o700)
    command = ["bash", "-c", "PATH=$PWD:$PATH shadowq-live/deploy.sh"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, start_new_session=True)
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1].startswith(f"q1.test: {message}")
