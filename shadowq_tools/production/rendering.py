"""The settings files of a host: the templates, and on top of them the operator's manager.toml and node.toml."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from string import Template
from typing import Final

from distribution_manager.config import ManagerConfig
from shadow_nodes.config import NodeSettings
from shadowq.protocol.errors import ConfigError
from shadowq.settings import check_settings_file
from shadowq.text.text_files import parse_toml, read_text

TEMPLATES: Final = Path(__file__).with_name("templates")
HEADER: Final = '# Written by shadowq init. Do not edit: see "Change settings" in docs/init.md.\n'
SETTINGS: Final = {"manager.toml": ManagerConfig, "node.toml": NodeSettings}
_LIKE_SETTINGS: Final = re.compile(r"(manager|node).*\.toml(\.txt)?$", re.IGNORECASE)
REPLACEABLE: Final = {"manager.toml": {"tls-cert", "tls-key", "advertise-endpoint"}}
"""How clients see the cluster. install.sh relies on the templates' other settings."""


def render(template: str, **values: str) -> str:
    return Template((TEMPLATES / template).read_text()).substitute(values)


def link_addresses(hosts: Mapping[str, str]) -> str:
    return ",".join(f"{host}:9424" for host in hosts.values())


def check_settings_names(folder: Path, regions: Iterable[str]) -> None:
    """Refuses a file that looks like settings, and would have no effect. Raises ConfigError."""
    known = [*SETTINGS, *(f"{region}.{name}" for region in regions for name in SETTINGS)]
    for file in sorted(folder.glob("[!.]*")):
        if file.name not in known and _LIKE_SETTINGS.search(file.name):
            raise ConfigError(f"{file} applies to no host: remove it, or name it one of {', '.join(known)}")


def host_settings(folder: Path, hosts: Mapping[str, str], region: str, wheel: str) -> dict[str, str]:
    """By file name. Raises ConfigError, OSError, TextFileError."""
    values = {
        "host": hosts[region],
        "region": region,
        "managers": link_addresses(hosts),
        "etcd": ",".join(f"{host}:2379" for host in hosts.values()),
        "members": ",".join(f"{host}=https://{host}:2380" for host in hosts.values()),
    }
    files = {"etcd.yaml": HEADER + render("etcd.yaml", **values)}
    for name, kind in SETTINGS.items():
        settings = parse_toml(render(name, **values), name)
        if wheel.startswith("shadowq-0.3."):  # a rollback: nodes encrypt only once the upgrade is finished
            settings.pop("encryption-key-file", None)
        fixed = settings.keys() - REPLACEABLE.get(name, ())
        for file in filter(Path.exists, (folder / name, folder / f"{region}.{name}")):
            check_settings_file(kind, file)
            added = parse_toml(read_text(file), file)
            if clashes := fixed & added.keys():
                raise ConfigError(f"{file}: shadowq init sets {min(clashes)} itself: remove that line")
            settings |= added
        lines = (f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in settings.items())
        files[name] = HEADER + "".join(lines)
    return files
