"""The checks of install.sh that only compare files. tests/deployment/test_production.py has the others."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from shadowq_tools.production.authority import Authority
from shadowq_tools.production.files import write
from shadowq_tools.production.rendering import TEMPLATES

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="hosts run Linux")


def refusal(folder: Path, command: str) -> str:
    script = f'LC_ALL=C ETC=installed DATA=data HOST=q1; fail() {{ echo "$*"; exit; }}; source "$0"; {command}'
    shell = ["bash", "-euo", "pipefail", "-c", script, str(TEMPLATES / "checks.sh")]
    return subprocess.check_output(shell, cwd=folder, text=True) or "accepted"


@pytest.mark.parametrize(
    ("name", "old", "new", "is_rewritten", "expected"),
    [
        ("secret", "a", "a\nb", False, "accepted"),
        ("secret", "a\nb", "b\na", False, "accepted"),
        ("secret", "b\na", "b", False, "accepted"),
        ("secret", "\ufeffa \r\n", "\na\n", False, "accepted"),
        ("secret", "a", "ab", True, "belongs with another"),
        ("secret", "a#1", "a#2", True, "belongs with another"),
        ("secret", "a", "b\na", True, "as the last line first"),
        ("encryption", "a", "b\na", True, "as the last line first"),
        ("encryption", "b\na", "b", False, "may still need"),
        ("node-key", "# old\na", "b\na", False, "accepted"),
        ("node-key", "# old\na", "# new\nb", True, "belongs with another"),
        ("node-key", "a", "b\n# a", True, "belongs with another"),
        ("node-key", "b\na", "b", False, "may still need"),
        ("node-key", "b\na", "b", True, "accepted"),
    ],
)
def test_a_rotation_skips_no_step(
    tmp_path: Path, *, name: str, old: str, new: str, is_rewritten: bool, expected: str
) -> None:
    write(tmp_path / "installed" / name, old)
    write(tmp_path / "etc" / name, new)
    after_reload = f"answer=false; admin() {{ $answer; }}; sleep() {{ answer={str(is_rewritten).lower()}; }}"
    assert expected in refusal(tmp_path, f"{after_reload}; check_rotation {name}")


@pytest.mark.parametrize("place", ["etc", "installed"])
def test_a_file_that_a_setting_names_must_exist(tmp_path: Path, place: str) -> None:
    write(tmp_path / "etc/manager.toml", 'tls-cert = "installed/my own.crt"\n')
    write(tmp_path / "etc/node.toml", 'data = "/elsewhere"\n')
    assert "my own.crt: add that file to hosts/q1/etc" in refusal(tmp_path, "check_named_files")
    write(tmp_path / place / "my own.crt", "")
    assert refusal(tmp_path, "check_named_files") == "accepted"


@pytest.mark.parametrize(("ca", "certificate"), [("ca.crt", "host.crt"), ("etcd-ca.crt", "etcd.crt")])
def test_a_host_takes_only_certificates_that_it_trusts(tmp_path: Path, ca: str, certificate: str) -> None:
    def verdict() -> str:
        return refusal(tmp_path, "SECRETS=; check_identity")

    write(tmp_path / "installed/secret", "a")
    Authority(tmp_path / "etc" / ca, 1, renews=False).certify(tmp_path / "etc" / certificate, "q1")
    assert verdict() == "accepted"
    installed = tmp_path / "installed" / ca
    Authority(installed, 1, renews=False)
    assert f"installed/{ca} does not trust the new {certificate}" in verdict()
    write(installed, installed.read_bytes() + (tmp_path / "etc" / ca).read_bytes())
    assert verdict() == "accepted"


@pytest.mark.parametrize(("retention", "expected"), [("1h", "accepted"), ("5h", "lose: auto-compaction-retention")])
def test_a_setting_of_the_former_guide_is_no_local_edit(tmp_path: Path, retention: str, expected: str) -> None:
    write(tmp_path / "etc/etcd.yaml", (TEMPLATES / "etcd.yaml").read_text())
    write(tmp_path / "installed/etcd.yaml", f"election-timeout: 2000\nauto-compaction-retention: {retention}\n")
    assert expected in refusal(tmp_path, "LISTS=^join APPLIED=none; check_local_edits")
