"""The directory of a cluster. docs/init.md lists its files.

Model: the top level has the sources: cluster.json, secrets, authorities, the wheel and the operator's own settings.
Apart from their keys and certificates, the directories in hosts/ are derived from these on every run.
Invariant: a secret is created only if no run has finished, and no host has been given one of that name.
"""

from __future__ import annotations

import json
import secrets
import shlex
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec

from distribution_manager.access.secret_encryption import SecretCipher
from shadow_nodes.storage.record_cipher import RecordCipher
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.protocol.errors import ConfigError
from shadowq.text.text_files import read_json, read_key_bytes
from shadowq_tools.production.authority import Authority
from shadowq_tools.production.files import write
from shadowq_tools.production.package import Package
from shadowq_tools.production.rendering import TEMPLATES, check_settings_names, host_settings, render

SECRETS: Final = {"secret": ClusterSecret.read, "encryption": SecretCipher.read, "node-key": RecordCipher.read}
"""By file name: how the services read it."""
AUTHORITIES: Final = ("ca.crt", "etcd-ca.crt")
"""etcd has its own. Otherwise any operator's certificate could write to etcd, regardless of role."""
SCRIPTS: Final = ("install.sh", "checks.sh", "etcd-member.sh")
UNITS: Final = ("shadowq-etcd.service", "shadowq-manager.service", "shadowq-node.service")
MONITORS: Final = 2
"""So that either can report the other's failure."""


class Cluster(msgspec.Struct, frozen=True):
    """What one run remembers for the next. ``hosts``: by region. ``days``: how long new certificates last."""

    hosts: dict[str, str] = {}
    wheel: str = ""
    extras: list[str] = []
    days: int = 365


def read_cluster(folder: Path) -> Cluster:
    """Raises OSError, TextFileError."""
    file = folder / "cluster.json"
    return read_json(file, Cluster) if file.exists() else Cluster()


def write_cluster(folder: Path, cluster: Cluster, package: Package | None, *, alerts: str, renew: bool) -> datetime:
    """Returns when the first certificate expires. Raises ConfigError, OSError, TextFileError."""
    check_settings_names(folder, cluster.hosts)
    settings = {
        host: host_settings(folder, cluster.hosts, region, cluster.wheel) for region, host in cluster.hosts.items()
    }
    _create_secrets(folder)
    _check_secrets(folder)
    links, etcd = (Authority(folder / name, cluster.days, renews=renew) for name in AUTHORITIES)
    ends = [links.certify(folder / "me.crt", "operator")]
    ends.append(links.certify(folder / "monitoring/prometheus.crt", "prometheus"))
    _write_monitoring(folder, cluster, alerts)
    for host, files in settings.items():
        etc = folder / "hosts" / host / "etc"
        ends += [links.certify(etc / "host.crt", host), etcd.certify(etc / "etcd.crt", host)]
        for name, text in files.items():
            write(etc / name, text)
        for name in (*SECRETS, *AUTHORITIES):
            write(etc / name, read_key_bytes(folder / name))
        _write_installer(etc.parent, cluster, package)
    if package:
        write(folder / package.name, package.wheel)
    write(folder / ".gitignore", "*\n")
    write(folder / "cluster.json", msgspec.json.format(msgspec.json.encode(cluster)) + b"\n")
    write(folder / "cluster.env", _variables(HOSTS=" ".join(cluster.hosts.values())))
    _copy(TEMPLATES, folder, "deploy.sh")
    return min(ends)


def _create_secrets(folder: Path) -> None:
    for name in (*SECRETS, *AUTHORITIES):
        if (folder / name).exists():
            if not read_key_bytes(folder / name).strip():
                raise ConfigError(f"{folder / name} is empty: restore it from your copy")
        elif copy := next(folder.glob(f"hosts/*/etc/{name}"), None):
            raise ConfigError(f"{folder / name} is missing, and a new one would not fit: restore it from {copy}")
        elif (folder / "cluster.json").exists():
            raise ConfigError(f"{folder / name} is missing, and a new one would not fit: restore it from your copy")
        elif name in SECRETS:
            write(folder / name, secrets.token_hex(32) + "\n")


def _check_secrets(folder: Path) -> None:
    """A running service ignores a malformed file, so it would reach all hosts, and stop each at its next start."""
    for name, read in SECRETS.items():
        try:
            read(folder / name)
        except ValueError as error:
            raise ConfigError(str(error)) from error


def _write_installer(target: Path, cluster: Cluster, package: Package | None) -> None:
    _copy(TEMPLATES, target, *SCRIPTS, *UNITS)
    if package:
        write(target / package.name, package.wheel)
        write(target / "constraints.txt", package.constraints)
        for old in set(target.glob("shadowq-*.whl")) - {target / package.name}:
            old.unlink()
    variables = _variables(
        HOST=target.name,
        HOSTS=" ".join(cluster.hosts.values()),
        WHEEL=cluster.wheel,
        EXTRAS=",".join(cluster.extras),
        SECRETS=" ".join(SECRETS),
    )
    write(target / "host.env", variables)


def _write_monitoring(folder: Path, cluster: Cluster, alerts: str) -> None:
    source = folder / "monitoring"
    targets = [
        {"targets": [f"{host}:9424", f"{host}:9524"], "labels": {"region": region}}
        for region, host in cluster.hosts.items()
    ]
    write(source / "prometheus.yml", render("prometheus.yml", targets=json.dumps(targets)))
    _copy(TEMPLATES, source, "alerts.yml")
    _copy(folder, source, "ca.crt")
    if alerts:
        write(source / "alertmanager.yml", render("alertmanager.yml", url=json.dumps(alerts, ensure_ascii=False)))
    if (source / "alertmanager.yml").exists():
        places = [folder / "hosts" / host / "monitoring" for host in cluster.hosts.values()]
        count = max(MONITORS, sum(map(Path.exists, places)))  # a name that is used again has its old files
        for target in sorted(places, key=Path.exists, reverse=True)[:count]:
            _copy(source, target, *(file.name for file in source.glob("[!.]*") if file.is_file()))


def _copy(source: Path, target: Path, *names: str) -> None:
    for name in names:
        write(target / name, (source / name).read_bytes())


def _variables(**values: str) -> str:
    return "".join(f"{name}={shlex.quote(value)}\n" for name, value in values.items())
