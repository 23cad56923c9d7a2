"""What a machine runs at its first start: shells can read it, EC2 takes it, and the programs know its settings."""

from __future__ import annotations

import gzip
import re
import subprocess
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from distribution_manager.config import ManagerConfig
from shadow_nodes.config import NodeSettings
from tests.deployment.aws_calls import BRIDGE, BY_THE_SERVICE, backup_actions, command_actions

ROOT = Path(__file__).parents[3]
BOOT = ROOT / "terraform" / "modules" / "region" / "boot"
USER_DATA_BYTES_MAX = 16_384
SETTINGS_BYTES = 8_192
"""Room for the variables that Terraform adds, such as roles and routes."""


@pytest.mark.parametrize(
    "parts", [["links", "manager", "backup", "bridge"], ["links", "node"], ["etcd"], ["host", "backup"]], ids="+".join
)
def test_user_data(parts: list[str]) -> None:
    script = "".join((BOOT / f"{part}.sh").read_text() for part in ["common", *parts])
    unit = "".join(file.read_text() for part in parts for file in ROOT.glob(f"deploy/systemd/shadowq-{part}.*"))
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)
    assert "'" not in unit, "Terraform puts it between single quotes"
    assert len(gzip.compress((script + unit).encode())) < USER_DATA_BYTES_MAX - SETTINGS_BYTES


@pytest.mark.parametrize(("kind", "settings"), [("manager", ManagerConfig), ("node", NodeSettings)])
def test_settings_exist(kind: str, settings: Any) -> None:
    known = {setting.name.replace("_", "-") for setting in fields(settings)}
    used = set(re.findall(r"(?:^|echo .)([a-z-]+) = ", (BOOT / f"{kind}.sh").read_text(), re.MULTILINE))
    unit = (ROOT / "deploy" / "systemd" / f"shadowq-{kind}.service").read_text()
    used |= set(re.findall(r" --([a-z-]+)", re.findall("^ExecStart=.*", unit, re.MULTILINE)[0])) - {"config"}
    assert used
    assert used <= known


def test_roles_name_the_actions_that_machines_need_and_no_others() -> None:
    """tests/deployment/test_aws.py checks each machine's role, with resources and conditions."""

    def named(file: str) -> set[str]:
        lines = re.findall(r"^ *(?:actions|Action|\w+_sqs) += .*", (BOOT.parent / file).read_text(), re.MULTILINE)
        return set(re.findall(r'"(\w+:\w+)"', "".join(lines)))

    def called(*parts: str) -> set[str]:
        return command_actions("".join((BOOT / f"{part}.sh").read_text() for part in parts))

    def needed(*parts: str) -> set[str]:
        return {one for action in called(*parts) for one in (action, *BY_THE_SERVICE[action])}

    not_granted = {"sts:AssumeRole", "ssm:GetParameter", "ssm:GetParameters"}
    assert named("access.tf") - not_granted == needed(*(file.stem for file in BOOT.iterdir()))
    assert named("aurora.tf") == needed("node")
    assert named("backups.tf") == (called("backup") - {"cloudwatch:PutMetricData"}) | backup_actions()
    assert named("bridge.tf") == {*BRIDGE["from"], *BRIDGE["to"], "kms:Decrypt", "kms:GenerateDataKey"}


@pytest.mark.parametrize(("failures", "printed"), [(0, "1\n"), (3, "4\n"), (30, "")])
def test_a_failed_installation_is_retried_and_then_ends_the_boot(failures: int, printed: str) -> None:
    common = (BOOT / "common.sh").read_text()
    (retry,) = re.findall(r"^retry\(\).*?^}", common, re.MULTILINE | re.DOTALL)
    (install,) = re.findall(r".*dnf install.*", common)
    script = f"n=0; sleep() {{ :; }}; dnf() {{ ((++n > {failures})); }}\n{retry}\n{install}\necho $n"
    assert subprocess.run(["bash", "-euc", script], capture_output=True, text=True, check=False).stdout == printed
