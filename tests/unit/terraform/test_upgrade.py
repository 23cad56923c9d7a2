"""terraform/upgrade replaces outdated machines one by one, and stops where health is missing.

``terraform`` and ``aws`` are small programs here, which share a file with the machines and note what is asked of them.
tests/deployment runs the real ones.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

UPGRADE = Path(__file__).parents[3] / "terraform" / "upgrade"

TERRAFORM = """
import json, sys
cloud = json.load(open("cloud.json"))
arguments = sys.argv[1:]
if arguments[0] == "show":
    modules = [
        {"resources": [
            {"type": "terraform_data", "name": "setup", "values": {"output": "new"}},
            {"type": "aws_instance", "name": "this", "address": name,
             "values": {"id": f"i-{name}", "tags": {"Name": name, "Setup": setup}}},
        ]} for name, setup in cloud["machines"].items()
    ]
    targets = [
        {"type": "aws_lb_target_group_attachment", "name": "managers",
         "values": {"target_id": f"i-{name}", "target_group_arn": group}}
        for name in cloud["machines"] if name.startswith("manager") for group in cloud["groups"]
    ]
    targets += [
        {"type": "aws_lb_listener", "name": "this", "values": {"default_action": [{"target_group_arn": group}]}}
        for group in cloud["groups"]
    ]
    print(json.dumps({"values": {"root_module": {"resources": targets, "child_modules": modules}}}))
    sys.exit()
cloud["done"].append(" ".join(arguments))
for argument in arguments:
    if argument.startswith("-replace="):
        cloud["machines"][argument.removeprefix("-replace=")] = "new"
json.dump(cloud, open("cloud.json", "w"))
"""

AWS = """
import json, sys
cloud = json.load(open("cloud.json"))
option = {name: sys.argv[sys.argv.index(name) + 1] for name in sys.argv if name.startswith("--")}
if sys.argv[1] == "elbv2":
    verb, name = sys.argv[sys.argv.index("--region") - 1], option["--targets"].removeprefix("Id=i-")
    cloud["done"].append(f"{verb} {option['--target-group-arn']} {name}")
    json.dump(cloud, open("cloud.json", "w"))
    if verb == cloud["broken"] and cloud["broken_since"] == cloud["machines"][name]:
        sys.exit("Max attempts exceeded")
elif sys.argv[2] == "send-command":
    cloud["done"].append(f"ask {option['--instance-ids']}")
    json.dump(cloud, open("cloud.json", "w"))
    print(json.dumps({"Command": {"CommandId": "1"}}))
else:
    instance = option["--instance-id"]
    setup = cloud["machines"][instance.removeprefix("i-")]
    failed = instance == cloud["broken"] and cloud["broken_since"] in ("", setup)
    print(json.dumps({"Status": "Failed" if failed else "Success", "StandardErrorContent": "orders lacks a replica"}))
"""


@pytest.fixture
def cloud(tmp_path: Path) -> Path:
    for name, program in (("terraform", TERRAFORM), ("aws", AWS)):
        (tmp_path / name).write_text(f"#!{sys.executable}\n{program}")
        (tmp_path / name).chmod(0o755)
    return tmp_path


def upgrade(
    cloud: Path, machines: dict[str, str], *options: str, broken: str = "", broken_since: str = "", groups: str = ""
) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Returns how the program ended, and what it did, in order.

    ``machines``: name -> what it was made from. ``broken_since``: the setup with which the broken one does not work.
    """
    state: dict[str, Any] = {"machines": machines, "broken": broken, "broken_since": broken_since, "done": []}
    (cloud / "cloud.json").write_text(json.dumps(state | {"groups": groups.split()}))
    environment = {**os.environ, "PATH": f"{cloud}:{os.environ['PATH']}"}
    command = [sys.executable, str(UPGRADE), "-var=package=new", *options]
    done = subprocess.run(command, cwd=cloud, env=environment, capture_output=True, text=True, check=False)
    return done, json.loads((cloud / "cloud.json").read_text())["done"]


@pytest.mark.slow
def test_one_machine_after_the_other_region_by_region(cloud: Path) -> None:
    machines = {"node-1.b.q": "old", "manager-1.b.q": "old", "node-1.a.q": "old", "etcd.a.q": "new"}
    done, steps = upgrade(cloud, machines)
    assert done.returncode == 0, done.stderr
    assert steps[0] == "apply -var=package=new"
    assert steps[1:5] == [f"ask i-{name}" for name in ("etcd.a.q", "node-1.a.q", "manager-1.b.q", "node-1.b.q")]
    assert [step.partition(" -var")[0] for step in steps[5:]] == [
        step
        for name in ("node-1.a.q", "manager-1.b.q", "node-1.b.q")
        for step in (f"apply -auto-approve -refresh=false -replace={name}", f"ask i-{name}")
    ]


def test_it_stops_where_health_is_missing(cloud: Path) -> None:
    machines = {"node-1.a.q": "old", "node-1.b.q": "old"}
    done, steps = upgrade(cloud, machines, broken="i-node-1.a.q", broken_since="new")
    assert done.returncode == 1
    assert "node-1.a.q: orders lacks a replica\nThe upgrade stops here." in done.stderr
    assert [step for step in steps if "-replace" in step] == [
        "apply -auto-approve -refresh=false -replace=node-1.a.q -var=package=new"
    ]


def test_it_does_not_begin_while_a_machine_is_not_ready(cloud: Path) -> None:
    done, steps = upgrade(cloud, {"etcd.a.q": "new", "node-1.b.q": "old"}, broken="i-etcd.a.q")
    assert done.returncode == 1
    assert not any("-replace" in step for step in steps)


def test_it_never_replaces_two_machines_at_once(cloud: Path) -> None:
    done, steps = upgrade(cloud, {"node-1.a.q": "old", "node-1.b.q": "old"}, "-replace=node-1.b.q")
    assert done.stderr.startswith("-replace: ")
    assert not steps


def test_nothing_is_outdated(cloud: Path) -> None:
    done, steps = upgrade(cloud, {"manager-1.a.q": "new"})
    assert done.returncode == 0
    assert steps == ["apply -var=package=new", "ask i-manager-1.a.q"]


@pytest.mark.slow
def test_a_manager_leaves_its_balancer_first_and_the_next_waits_until_it_is_back(cloud: Path) -> None:
    machines = {"manager-1.a.q": "old", "manager-2.a.q": "old"}
    done, steps = upgrade(cloud, machines, groups="sqs grpc")
    assert done.returncode == 0, done.stderr
    check = ["ask", "target-in-service", "target-in-service"]
    replace = [*["deregister-targets"] * 2, *["target-deregistered"] * 2, "apply", *check]
    assert [step.split()[0] for step in steps] == ["apply", *check * 2, *replace * 2]
    assert steps[7:9] == [f"deregister-targets {group} manager-1.a.q" for group in ("sqs", "grpc")]


@pytest.mark.parametrize(
    ("wait", "since", "replaced"),
    [("target-in-service", "old", 0), ("target-deregistered", "old", 0), ("target-in-service", "new", 1)],
)
def test_it_stops_where_the_balancer_does_not_follow(cloud: Path, wait: str, since: str, replaced: int) -> None:
    machines = {"manager-1.a.q": "old", "manager-2.a.q": "old"}
    done, steps = upgrade(cloud, machines, groups="sqs", broken=wait, broken_since=since)
    assert "its load balancer: Max attempts exceeded\nThe upgrade stops here." in done.stderr
    assert sum("-replace" in step for step in steps) == replaced
