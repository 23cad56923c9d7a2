"""The proxy's settings, also as the unit and the sidecar example give them."""

from __future__ import annotations

import re
import shlex
import shutil
import socket
import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import pytest
import yaml

from shadowq.protocol.errors import ConfigError
from shadowq.settings import read_settings, variable_name
from shadowq_tools.cli.program import build_parser
from shadowq_tools.proxy.config import LISTEN_DEFAULT, ProxyConfig
from shadowq_tools.proxy.server import STOP_S_MAX, run_proxy

ROOT = Path(__file__).parents[4]
UNIT = ROOT / "deploy/systemd/shadowq-proxy.service"


def config_of(*arguments: str, **variables: str) -> ProxyConfig:
    return read_settings(ProxyConfig, vars(build_parser().parse_args(arguments)), variables)


def test_endpoints_keep_their_order() -> None:
    config = config_of("proxy", "--endpoints", "https://b/, http://[::1]:1,https://b")
    assert config.endpoints == ("https://b", "http://[::1]:1")
    assert config.listen.is_loopback


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("", "endpoints: is required"),
        ("--endpoints ,", "at least one URL"),
        ("--endpoints q1:9324", "is not a URL"),
        ("--endpoints 'http://a b'", "is not a URL"),
        ("--endpoints http://q1/sqs", "must not have a path"),
        ("--endpoints http://key:secret@q1", "^endpoints: a URL must not contain credentials"),
        (f"--endpoints http://{LISTEN_DEFAULT}", "the proxy's own address"),
        ("--endpoints http://q1 --tls-ca ca.pem", "no endpoint uses TLS"),
        ("--endpoints https://q1 --tls-ca missing.pem", "tls-ca: missing.pem cannot be used"),
    ],
)
def test_wrong_settings_are_explained(arguments: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        config_of("proxy", *shlex.split(arguments)).tls()


async def test_a_port_in_use_is_explained() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        config = config_of("proxy", "--endpoints", f"https://127.0.0.1:{port}", "--listen", "127.0.0.1:0")
        with pytest.raises(ConfigError, match=f"health-listen: 127.0.0.1:{port} cannot be used"):
            await run_proxy(ProxyConfig(**vars(config) | {"health_listen": config.listen._replace(port=port)}))


def test_the_unit_starts_the_proxy(tmp_path: Path) -> None:
    unit = dict(re.findall(r"^(\w+)=(.*)", UNIT.read_text(), re.MULTILINE))
    file = tmp_path / "proxy.toml"
    file.write_text('endpoints = ["https://q1:9324", "https://q2:9324"]')
    _, *arguments = shlex.split(unit["ExecStart"].replace("/etc/shadowq", str(tmp_path)))
    assert config_of(*arguments).endpoints == ("https://q1:9324", "https://q2:9324")
    assert float(unit["TimeoutStopSec"]) > STOP_S_MAX


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text().replace("/opt/shadowq/bin/shadowq", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", copy], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert UNIT.name not in done.stderr


def test_the_sidecar_serves_its_application() -> None:
    pod = yaml.safe_load((ROOT / "deploy/sidecar/deployment.yaml").read_text())["spec"]["template"]["spec"]
    (sidecar,), (application,) = pod["initContainers"], pod["containers"]
    ours, theirs = ({one["name"]: one["value"] for one in container["env"]} for container in (sidecar, application))
    assert set(ours) <= {variable_name(setting.name) for setting in fields(ProxyConfig)}
    config = config_of(*sidecar["args"], **ours)
    assert config.listen.is_loopback
    assert theirs["AWS_ENDPOINT_URL_SQS"] == f"http://{config.listen}"
    assert {sidecar[probe]["httpGet"]["port"] for probe in ("startupProbe", "livenessProbe")} == {
        config.health_listen.port
    }
    assert str(config.tls_ca.parent) == sidecar["volumeMounts"][0]["mountPath"]
    assert pod["terminationGracePeriodSeconds"] > STOP_S_MAX
