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
A process reads each setting from the first of these sources that has it:

1. A command-line option: `--log-level debug`. Boolean options take no value: `--require-auth`, `--no-require-auth`.
2. An environment variable: `SHADOWQ_LOG_LEVEL=debug`. An empty variable counts as unset.
3. The TOML configuration file named by `--config` or `SHADOWQ_CONFIG`: `log-level = "debug"`.

Settings are read at startup. The processes of `shadowq up` ignore these variables.
Per-queue configuration is in [Queue attributes](queue-attributes.md)."""
HEAD = ("option, variable", "default", "description")


def pages() -> dict[str, str]:
    """A setting that the manager and the node describe alike stands once."""
    rows = {command: [_row(setting) for setting in settings_of(kind)] for command, kind in PROCESSES.items()}
    alike = [row for row in rows["shadowq manager"] if row in rows["shadowq node"]]
    shared = [row for row in alike if "--tls-key" not in row[0]]  # it stays beside its certificate
    blocks = [INTRODUCTION, "## Managers and nodes", table(HEAD, shared)]
    for command, own in rows.items():
        taken = [row[0].partition("<br>")[0] for row in own if row in shared]
        which = "the settings" if len(taken) == len(shared) else f"{', '.join(taken)} from the settings"
        also = f"It also takes {which} of [managers and nodes](#managers-and-nodes)." if taken else ""
        blocks += [f"## {command}", table(HEAD, [row for row in own if row not in shared]), also]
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
    if "bytes" in setting.name and value and value % MIB == 0:
        return f"`{value}` ({value // MIB} MiB)"
    return code("false" if value is False else value)
