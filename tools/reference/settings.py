"""docs/reference/settings.md, from the dataclasses that the processes read their settings into."""

from __future__ import annotations

import re
from dataclasses import MISSING, Field
from typing import Any

from distribution_manager.config import ManagerConfig
from shadow_nodes.config import NodeSettings
from shadowq.protocol.limits import MIB
from shadowq.settings import option_name, settings_of, variable_name
from shadowq_dev.settings import Settings
from shadowq_tools.proxy.config import ProxyConfig
from tools.reference.markdown import code, page, prose, table

PROCESSES = {
    "shadowq manager": ManagerConfig,
    "shadowq node": NodeSettings,
    "shadowq proxy": ProxyConfig,
    "shadowq dev": Settings,
}
INTRODUCTION = """\
Each setting has three sources. In order of precedence:

1. A command-line option: `--log-level debug`. Boolean options take no value: `--require-auth`, `--no-require-auth`.
2. An environment variable: `SHADOWQ_LOG_LEVEL=debug`. An empty variable counts as unset.
3. The TOML configuration file named by `--config` or `SHADOWQ_CONFIG`: `log-level = "debug"`.

Settings are read at startup. Per-queue configuration is in [Queue attributes](queue-attributes.md)."""


def pages() -> dict[str, str]:
    blocks = [INTRODUCTION]
    for command, kind in PROCESSES.items():
        blocks += [f"## {command}", table(("option, variable", "default", "description"), map(_row, settings_of(kind)))]
    return page("settings", "Settings", blocks)


def _row(setting: Field[Any]) -> tuple[str, str, str]:
    text, default = setting.metadata["doc"], _default(setting)
    if described := re.fullmatch(r"(.*) \(default: (.*)\)", text):
        text, default = described[1], prose(described[2])
    return f"`--{option_name(setting.name)}`<br>`{variable_name(setting.name)}`", default, prose(text)


def _default(setting: Field[Any]) -> str:
    value = setting.default
    if value is MISSING:
        return "**required**"
    if value in (None, (), ""):
        return "none"
    if "bytes" in setting.name and value % MIB == 0:
        return f"`{value}` ({value // MIB} MiB)"
    return code("false" if value is False else value)
