"""What a host checks before its files are replaced. tests/deployment/ has the checks that need machines."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from shadowq_tools.production import host_checks
from shadowq_tools.production.authority import Authority
from shadowq_tools.production.files import write
from shadowq_tools.production.package import packed_checks
from shadowq_tools.production.rendering import TEMPLATES

KEYS = {"A": "a" * 40, "B": "b" * 40, "#": "# the key of the live cluster, made in January"}


@pytest.fixture(autouse=True)
def _host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for authority, certificate in host_checks.AUTHORITIES.items():
        Authority(Path("etc", authority), renews=False).certify(Path("etc", certificate), "q1", 1)


@pytest.fixture
def verdict(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    def check() -> str:
        monkeypatch.setattr(sys, "argv", ["checks.pyz", "installed", "data"])
        status, printed = host_checks.main(), capsys.readouterr().out
        assert not any(key in printed for key in KEYS.values())
        return {0: "accepted", 1: "refused: ", 3: "ask: "}[status] + printed

    return check


@pytest.mark.parametrize(
    ("names", "old", "new", "expected"),
    [
        ("secret encryption node-key", "A", "AB", "accepted"),
        ("secret encryption node-key", "AB", "BA", "accepted"),
        ("secret encryption node-key", "A", "B", "refused: its data belongs with another"),
        ("secret encryption", "A", "BA", "as the last line first"),
        ("node-key", "A", "BA", "accepted"),
        ("secret", "BA", "B", "accepted"),
        ("encryption node-key", "BA", "B", "ask: data may still need"),
        ("encryption node-key", "#A", "#B", "belongs with another"),
        ("encryption node-key", "A", "#A", "accepted"),
        ("encryption", "#A", "#BA", "as the last line first"),
        ("node-key", "#A", "A", "accepted"),
        # Release 0.3 may have encrypted with the comment, and a secret's file has no comments.
        ("encryption", "#A", "A", "ask: data may still need"),
        ("secret", "A", "#A", "as the last line first"),
    ],
)
def test_a_rotation_skips_no_step(verdict, names: str, old: str, new: str, expected: str) -> None:
    for name in names.split():
        write(Path("installed", name), "\r\n".join(KEYS[key] + " " for key in old).encode("utf-8-sig"))
        write(Path("etc", name), "".join(KEYS[key] + "\n" for key in new))
        assert expected in verdict()
        Path("installed", name).unlink()


@pytest.mark.parametrize("name", ["secret", "encryption", "node-key", "ca.crt", "node.toml"])
def test_an_installed_file_that_cannot_be_read_is_named_and_kept(verdict, name: str) -> None:
    write(Path("installed", name), "damaged")
    assert verdict().startswith("refused: ")
    assert f"installed/{name}" in verdict()


@pytest.mark.parametrize("place", ["etc", "installed"])
def test_a_file_that_a_setting_names_must_exist(verdict, place: str) -> None:
    write(Path("etc/manager.toml"), 'tls-cert = "installed/my \\"own\\".crt"\n')
    write(Path("etc/node.toml"), 'data = "/elsewhere"\n')
    assert 'my "own".crt: add that file' in verdict()
    write(Path(place, 'my "own".crt'), "")
    assert verdict() == "accepted"


@pytest.mark.parametrize(("ca", "certificate"), host_checks.AUTHORITIES.items())
def test_a_host_takes_only_certificates_that_it_trusts(verdict, ca: str, certificate: str) -> None:
    installed = Path("installed", ca)
    Authority(installed, renews=False)
    assert f"installed/{ca} does not trust the new {certificate}" in verdict()
    write(installed, installed.read_bytes() + Path("etc", ca).read_bytes())
    assert verdict() == "accepted"


def test_an_expired_certificate_is_refused(verdict) -> None:
    Authority(Path("etc/ca.crt"), renews=True).certify(Path("etc/host.crt"), "q1", 0)
    assert "run shadowq init --renew" in verdict()


@pytest.mark.parametrize(
    ("name", "installed", "expected"),
    [
        ("etcd.yaml", "election-timeout: 2000\ninitial-cluster: other", "accepted"),
        ("etcd.yaml", "auto-compaction-retention: 5h", "lose: auto-compaction-retention."),
        ("manager.toml", "# Mine.\nlease-ttl-s=9  # As before.\netcd = 'other'", "accepted"),
        ("manager.toml", "heal-after-s = 1", "accepted"),
        ("manager.toml", "  lease-ttl-s = 8\n'heal-after-s' = 2", "lose: lease-ttl-s heal-after-s."),
        ("node.toml", "region='rome'", "has data of the region rome"),
    ],
)
def test_only_an_edit_that_would_be_lost_is_refused(verdict, name: str, installed: str, expected: str) -> None:
    write(Path("etc/etcd.yaml"), (TEMPLATES / "etcd.yaml").read_text())
    write(Path("etc/manager.toml"), "lease-ttl-s = 9")
    write(Path("etc/node.toml"), 'region = "paris"')
    write(Path("installed/applied/manager.toml"), "heal-after-s = 1")
    write(Path("installed", name), installed)
    assert expected in verdict()


@pytest.mark.parametrize(
    ("key", "place", "expected"),
    [(KEYS["A"] + "\r\n", "/a", "accepted"), (KEYS["B"], "/b", "accepted"), (KEYS["B"], "/a", "put that key back")],
)
def test_the_key_of_the_backups_changes_only_with_their_place(verdict, key: str, place: str, expected: str) -> None:
    for folder, values in (("installed-backups", (KEYS["A"], "/a")), ("backups", (key, place))):
        write(Path(folder, "backup.key"), values[0])
        write(Path(folder, "place"), values[1])
    assert expected in verdict()


@pytest.mark.skipif(sys.platform != "linux", reason="hosts run Linux")
@pytest.mark.parametrize(("is_rewritten", "expected"), [("true", ""), ("false", "data may still need a key")])
def test_the_installer_asks_the_cluster_before_a_key_goes(is_rewritten: str, expected: str) -> None:
    write(Path("checks.pyz"), packed_checks())
    write(Path("installed/node-key"), "{B}\n{A}".format_map(KEYS))
    write(Path("etc/node-key"), KEYS["B"])
    write(Path("data/node/log"), "")
    stand_ins = 'step() { :; }; fail() { echo "$*"; exit; }; answer=false; admin() { $answer; }; sleep() { answer=$2; }'
    script = f'ETC=installed DATA=data; {stand_ins.replace("$2", is_rewritten)}; source "$0"; check_files "$1"'
    shell = ["bash", "-euo", "pipefail", "-c", script, TEMPLATES / "checks.sh", sys.prefix]
    assert subprocess.check_output(shell, text=True).partition(" that")[0] == expected


@pytest.mark.skipif(sys.platform != "linux", reason="hosts run Linux")
@pytest.mark.parametrize(
    ("wheel", "installed", "answer", "running", "expected"),
    [
        ("0.7.0", 5, 5, "manager", "cannot run beside it"),
        ("0.7.0", 6, 5, "manager", "cannot run beside it"),
        ("0.7.0", 5, None, "node@2", "cannot run beside it"),
        ("0.7.0", 5, None, "etcd", ""),
        ("0.7.0", 6, 6, "manager", ""),
        ("0.7.0", 7, None, "node@2", ""),
        ("0.6.0.dev0", 5, 5, "manager", ""),
        ("0.5.0.dev0", 5, 5, "manager", "a --package of 0.6.0 or newer"),
    ],
)
def test_no_release_is_installed_beside_a_cluster_that_is_too_old(
    wheel: str, installed: int, answer: int | None, running: str, expected: str
) -> None:
    write(Path("opt/bin/python"), f"#!/bin/sh\necho {installed}")
    Path("opt/bin/python").chmod(0o700)
    write(Path("checks.sh"), (TEMPLATES / "checks.sh").read_text().replace("/opt/shadowq", "opt"))
    admin = f"""echo '{{"version": {answer}, "newest": {installed}}}'""" if answer else "false"
    script = f"""
        source checks.sh; WHEEL=shadowq-{wheel}-py3-none-any.whl HOST=q1 HOSTS='q1 q2' UNITS=(etcd manager node@2)
        declare -A PORT=([etcd]=etcd [manager]=manager [node@2]=node@2)
        fail() {{ echo "$*"; exit; }}; admin() {{ {admin}; }}; listens() {{ [ $2 = {running} ]; }}; check_release"""
    said = subprocess.check_output(["bash", "-euo", "pipefail", "-c", script], text=True)
    assert expected in said if expected else not said
    assert ("upgrade --finish" in said and "./on.sh $host" in said) == ("beside" in expected)
