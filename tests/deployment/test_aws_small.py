"""terraform/examples/small on the machines of test_aws.py, and that its switch leaves other clusters alone."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from shadowq.version import VERSION
from tests.deployment import test_aws
from tests.deployment.conftest import NEXT_VERSION, ROOT
from tests.deployment.desk import COMMITS
from tests.deployment.load import parse_key, under_load
from tests.deployment.test_aws import START_S, Deployment, boot_script, options_for, wait_for

pytestmark, deployment = test_aws.pytestmark, test_aws.deployment
small = pytest.mark.parametrize("deployment", ["small"], indirect=True)


@contextmanager
def load_through_proxies(deployment: Deployment, folder: Path) -> Iterator[None]:
    key = parse_key(wait_for(lambda: deployment.secret("access-key"), START_S, "the first access key"))
    (folder / "ca.crt").write_text(deployment.secret("ca"))
    commands = json.loads(deployment.run("terraform", "output", "-json", "proxy_commands"))
    enter, endpoints = [*deployment.enter, "--mount", f"--wd={folder}"], {}
    with ExitStack() as stack:
        for port, (region, command) in enumerate(commands.items(), 9320):
            proxy = f"{Path(sys.executable).parent}/{command} --listen 127.0.0.1:{port}".split()
            stack.callback(stack.enter_context(subprocess.Popen([*enter, *proxy])).kill)
            endpoints[region] = f"http://127.0.0.1:{port}"
            deployment.run(
                *f"curl -fs --retry 60 --retry-delay 1 --retry-all-errors {endpoints[region]}/readyz".split()
            )
        with under_load(folder / "history.jsonl", endpoints, key, enter=enter):
            yield


@small
@pytest.mark.usefixtures("wheels")
def test_upgrade_and_a_lost_disk_fail_no_call(deployment: Deployment, tmp_path: Path) -> None:
    deployment.run("terraform", "apply", "-parallelism=50", *options_for(VERSION))
    assert deployment.values("aws_lb") == []
    deployment.check_roles()
    arm = deployment.instances()["host.us-east-1.shadowq.internal"]
    options = [*options_for(NEXT_VERSION), "-var=instance_type=t3.medium"]
    with load_through_proxies(deployment, tmp_path):
        deployment.end_first_day()
        assert "machines to replace: 3 of 3" in deployment.run(sys.executable, "../../upgrade", *options)
        host = 'module.shadowq.module.second.module.machine["host"]'
        deployment.run("terraform", "state", "rm", f"{host}.aws_ebs_volume.data")
        deployment.run("terraform", "apply", *options, f"-replace={host}.aws_instance.this")
        assert "machines to replace: 0 of 3" in deployment.run(sys.executable, "../../upgrade", *options)
    x86 = deployment.instances()["host.us-east-1.shadowq.internal"]
    assert [re.findall(r"linux-(\w+)", boot_script(one)) for one in (arm, x86)] == [["arm64"], ["amd64"]]
    assert arm["ami"] != x86["ami"]
    status = json.loads(deployment.on_machine(x86["id"], "env -i HOME=/root /opt/shadowq/bin/shadowq status --json"))
    assert [process["version"] for process in status["managers"] + status["nodes"]] == [NEXT_VERSION] * 6
    deployment.back_up("host.us-east-1.shadowq.internal")
    deployment.destroy(*options)
    assert deployment.secret("authority"), "it has the key of the volumes that are kept"


@small
def test_inputs_that_cannot_work_fail_the_plan(deployment: Deployment) -> None:
    for inputs, message in (
        ({"node_volume": {"size_gib": 8}}, "500 per GiB"),
        ({"node_volume": {"iops": 3000, "throughput_mib_s": 751}}, "a quarter of iops"),
        ({"small": {"instance_type": "t2.medium"}}, "Choose a Nitro type"),
        ({"cidrs": ["10.1.0.0/16", "10.2.0.0/16", "10.3.0.0/24"]}, "/16 to /20"),
        ({"grpc": True}, "cannot be combined with grpc"),
        ({"decline": ["link-tls"]}, "cannot be combined with decline"),
        ({"decline": ["backups"], "backups": {}}, "Remove one of them"),
    ):
        deployment.override("shadowq", **inputs)
        assert message in deployment.refused(*options_for(VERSION))


def test_a_cluster_of_release_0_3_plans_no_replacement(deployment: Deployment, tmp_path: Path) -> None:
    for file in tmp_path.glob("terraform/**/*.tf"):
        file.unlink()
    subprocess.run(f"git archive {COMMITS['0.3.0']} terraform | tar -xC {tmp_path}", shell=True, cwd=ROOT, check=True)
    options = options_for(VERSION)

    def planned() -> set[tuple[str, str]]:
        deployment.run("terraform", "plan", "-refresh=false", "-out=plan", *options[2:])
        changes = json.loads(deployment.run("terraform", "show", "-json", "plan"))["resource_changes"]
        return {(one["address"], action) for one in changes for action in one["change"]["actions"]}

    deployment.run("terraform", "apply", "-parallelism=50", *options)
    shutil.copytree(
        ROOT / "terraform",
        tmp_path / "terraform",
        ignore=shutil.ignore_patterns(".*", "*.tfstate*"),
        dirs_exist_ok=True,
    )
    assert "or add endpoint-tls to decline" in deployment.refused(*options)
    options.append('-var=decline=["endpoint-tls"]')
    assert "To turn TLS on, run `upgrade`" in deployment.refused(*options)
    options.append("-var=link_tls_mode=allow")
    changes = planned()
    assert [address for address, action in changes if action == "delete"] == []
    assert [one for one in changes if re.search(r"aws_instance\.|aws_ebs_volume", one[0]) and one[1] != "no-op"] == []
    deployment.override("shadowq", small={})
    options = options[:-2]
    assert "prevent_destroy" in deployment.refused(*options)
