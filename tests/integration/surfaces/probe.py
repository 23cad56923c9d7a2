"""Prints the surface of the tree that is its argument. It runs with that tree's packages, which may be any release's.

So it uses only what all releases have, and skips what a release lacks.
"""

from __future__ import annotations

import argparse
import contextlib
import inspect
import io
import json
import os
import re
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

import boto3
import yaml

TREE = Path(sys.argv[1])
DATA = Path("data").resolve()
REGIONS = ("r-one", "r-two", "r-three")
PROGRAMS = {
    "shadowq": "distribution_manager.__main__",
    "shadowq node": "shadow_nodes.__main__",
    "shadowq dev": "shadowq_dev.__main__",
    "shadowq worker": "shadowq.worker.__main__",
}
PUBLIC_MODULES = (
    "shadowq",
    "shadowq.client.admin",
    "shadowq.contrib.django.backend",
    "shadowq.contrib.kombu",
    "shadowq.drill_report",
    "shadowq_dev.pytest_plugin",
    "shadowq_dev.testing",
)
COMMANDS_WITH_JSON = (
    *("status", "latency", "explain orders", "log orders --bodies", "log steps.fifo --bodies", "keys create other"),
    *("keys list", "upgrade", "operators add me --role read", "operators list", "shards orders", "policy orders"),
    *("messages send orders body", "messages list orders", "top --once", "drain r-three --undo"),
    *("rebalance --dry-run", "restored", "usage", "why orders", "doctor", "promote orders --to r-two"),
    *("scrub", "encryption", "consumers orders", "messages causes orders", "pause orders", "unpause orders"),
    *("queues list", "queues show orders", "topics create probed", "topics subscribe probed orders", "topics list"),
    *("topics show probed", "topics test probed body"),
)
_VARYING_KEY = re.compile(rf"{'|'.join(REGIONS)}|[0-9a-f]{{16}}|^[0-9]|^orders$|\.fifo$")


def module(name: str) -> Any:
    """None if the tree lacks it. Python might find that of another tree."""
    path = TREE / name.replace(".", "/")
    return import_module(name) if path.is_dir() or path.with_suffix(".py").exists() else None


# --- without a cluster


class ParsingBeginsError(Exception):
    """Has the parser as its argument."""


def options() -> Iterator[str]:
    def stop(parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        raise ParsingBeginsError(parser)

    for command, name in PROGRAMS.items():
        if program := module(name):
            try:
                with mock.patch.object(argparse.ArgumentParser, "parse_known_args", stop):
                    program.main([])
            except ParsingBeginsError as begun:
                yield from _options(command, begun.args[0])


def _options(command: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    yield f"command {command}"
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, inner in action.choices.items():
                yield from _options(f"{command} {name}", inner)
            continue
        for option in action.option_strings:
            yield f"option {command} {option}"
            yield from (f"option {command} {option}={choice}" for choice in action.choices or ())


def python_api() -> Iterator[str]:
    os.environ["DJANGO_SETTINGS_MODULE"] = "django.conf.global_settings"
    for name in PUBLIC_MODULES:
        if found := module(name):
            own = [
                key
                for key, value in vars(found).items()
                if callable(value) and getattr(value, "__module__", "") == name
            ]
            for key in getattr(found, "__all__", own):
                yield from _python(f"python {name}.{key}", getattr(found, key))


def _python(name: str, value: Any) -> Iterator[str]:
    if name.rpartition(".")[2].startswith("_"):
        return
    yield name
    if inspect.isclass(value):
        for base in value.__mro__:
            if base.__module__.startswith("shadowq"):
                for key in {*vars(base), *inspect.get_annotations(base)}:
                    member = getattr(value, key, None)
                    yield from _python(f"{name}.{key}", member if inspect.isroutine(member) else None)
    if inspect.isclass(value) or inspect.isroutine(value):
        with contextlib.suppress(ValueError):  # exceptions that add nothing have no signature
            yield from _signature(name, inspect.signature(value))


def _signature(name: str, signature: inspect.Signature) -> Iterator[str]:
    required = []
    for place, one in enumerate(signature.parameters.values()):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            yield f"{name}({'*' if one.kind is one.VAR_POSITIONAL else '**'})"
            continue
        if one.kind is not one.POSITIONAL_ONLY:
            yield f"{name}({one.name}=)"
        if one.kind is not one.KEYWORD_ONLY:
            yield f"{name}({place}: {one.name})"
        if one.default is one.empty:
            required.append(one.name)
    yield f"{name} requires ({' '.join(required)})"


def protocol() -> Iterator[str]:
    if generated := module("shadowq.v1.tasks_pb2"):
        file = generated.DESCRIPTOR
        yield from _messages(file.message_types_by_name.values(), file.enum_types_by_name.values())
        for method in (method for service in file.services_by_name.values() for method in service.methods):
            request = "stream " * method.client_streaming + method.input_type.name
            yield f"proto {method.full_name}({request}): {'stream ' * method.server_streaming}{method.output_type.name}"


def _messages(messages: Any, enums: Any) -> Iterator[str]:
    yield from (f"proto {enum.full_name}.{value.name} = {value.number}" for enum in enums for value in enum.values)
    for message in messages:
        for field in message.fields:
            named = field.message_type or field.enum_type
            kind = "repeated " * field.is_repeated + (named.name if named else f"type {field.type}")
            yield f"proto {field.full_name} = {field.number}: {kind}"
        yield from _messages(message.nested_types, message.enum_types)


def variables() -> Iterator[str]:
    for path in [*TREE.glob("terraform/*.tf"), *TREE.glob("terraform/modules/*/*.tf")]:
        for kind, name in re.findall(r'^(variable|output) "(.+)"', path.read_text(), re.MULTILINE):
            yield f"terraform {path.parent.relative_to(TREE)} {kind} {name}"
    for path in TREE.glob("deploy/helm/*/values.yaml"):
        yield from _keys("chart ", yaml.safe_load(path.read_text()), types=False)


def _keys(at: str, value: Any, *, types: bool = True) -> Iterator[str]:
    yield at
    if types and value in (None, [], {}):
        yield f"{at} is empty"
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from _keys(f"{at}.{'*' if _VARYING_KEY.search(key) else key}", inner, types=types)
    elif isinstance(value, list):
        for inner in value:
            yield from _keys(f"{at}[]", inner, types=types)
    elif types:
        yield f"{at}: {'number' if type(value) in (int, float) else type(value).__name__}"


def initialization() -> Iterator[str]:
    choice = " --no-backups" * (TREE / "shadowq_tools/production/backups.py").exists()
    printed = shadowq(f"init live a=10.0.0.1 b=10.0.0.2 c=10.0.0.3 --no-dns-check --json{choice}", on_cluster=False)
    yield from _json("shadowq init", printed)


# --- with a cluster


def in_another_process(*arguments: str) -> None:
    command = [sys.executable, "-m", "distribution_manager", *arguments, "--data", str(DATA)]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)


def shadowq(command: str, *, on_cluster: bool = True) -> str:
    """What it prints."""
    with (
        contextlib.redirect_stdout(io.StringIO()) as printed,
        contextlib.redirect_stderr(io.StringIO()),
        contextlib.suppress(SystemExit),
    ):
        module(PROGRAMS["shadowq"]).main(command.split() + ["--data", str(DATA)] * on_cluster)
    return printed.getvalue()


def port(program: str, kind: str) -> int:
    return int(json.loads((DATA / "cluster.json").read_text())["members"][f"{program}-{REGIONS[0]}"]["ports"][kind])


def get(program: str, path: str) -> str:
    """Empty if it is refused."""
    headers = {"Authorization": f"Bearer {(DATA / 'secret').read_text().strip()}"}
    request = urllib.request.Request(f"http://127.0.0.1:{port(program, 'link')}{path}", headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=30) as answer:
            return str(answer.read().decode(errors="replace"))
    except urllib.error.HTTPError as error:
        error.close()
        return ""


def use_queues() -> None:
    endpoint = f"http://127.0.0.1:{port('manager', 'client')}"
    sqs = boto3.client("sqs", "us-east-1", endpoint_url=endpoint, aws_access_key_id="x", aws_secret_access_key="x")
    for name, fifo in (("orders", False), ("steps.fifo", True)):
        attributes = {"ShadowFactor": "2", "PreferredPrimaryRegion": REGIONS[0]} | (
            {"FifoQueue": "true"} if fifo else {}
        )
        url = sqs.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]
        for number in "001":
            ids = {"MessageGroupId": "g", "MessageDeduplicationId": number} if fifo else {}
            sqs.send_message(QueueUrl=url, MessageBody="x", **ids)
        handle = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"][0]["ReceiptHandle"]
        sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=handle, VisibilityTimeout=60)
        sqs.delete_message(QueueUrl=url, ReceiptHandle=handle)
    shadowq("keys create me --allow *:*")
    deadline = time.monotonic() + 30
    while not all('"delete"' in get("manager", f"/admin/log?queue={name}") for name in ("orders", "steps.fifo")):
        assert time.monotonic() < deadline, "the deletes are not in the operation log"
        time.sleep(0.05)


def _json(at: str, text: str) -> Iterator[str]:
    with contextlib.suppress(ValueError):
        try:
            value = json.loads(text)
        except ValueError:
            value = [json.loads(line) for line in text.splitlines()]
        if text:
            yield from _keys(f"json {at} ", value)


def _metrics(program: str) -> Iterator[str]:
    page = get(program, "/metrics")
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)", page, re.MULTILINE):
        if not name.endswith("_created"):
            yield f"metric {program} {name} {kind}"
            series = re.findall(rf"^{name}(?:_bucket)?(\{{.*\}})? ", page, re.MULTILINE)
            yield from (f"metric {program} {name}{{{label}}}" for label in re.findall(r'(\w+)="', "".join(series)))
            if not series:
                yield f"metric {program} {name} is empty"


def running() -> Iterator[str]:
    in_another_process("up", "--detach", "--port", "0", "--regions", ",".join(REGIONS), "--wait-s", "200")
    try:
        if (key := DATA / "etcd-key").exists():  # Answers name the keys in use, and a new key has a random id.
            key.unlink()
            in_another_process("restart", *(f"manager-{region}" for region in REGIONS))
        use_queues()
        for route in sorted(set(Path("hooks/routes").read_text().splitlines())):
            program, method, path = route.split()
            if method != "HEAD":
                yield f"route {route}"
            if method == "GET" and "{" not in path:
                yield from _json(route, get(program, f"{path}?queue=orders") or get(program, path))
        for program in ("manager", "node"):
            yield from _metrics(program)
        for command in COMMANDS_WITH_JSON:
            rights = " --allow *:*" if command.startswith("keys create") else ""
            yield from _json(f"shadowq {command}", shadowq(f"{command}{rights} --json"))
    finally:
        in_another_process("down")


if __name__ == "__main__":
    for variable in [name for name in os.environ if name.startswith("SHADOWQ_")]:
        del os.environ[variable]
    os.environ["XDG_CONFIG_HOME"] = str(Path("config").resolve())
    lines = [*options(), *python_api(), *protocol(), *variables(), *running(), *initialization()]
    print("\n".join(line.rstrip() for line in lines))
