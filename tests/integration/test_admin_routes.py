"""Real managers serve the table of admin routes: each route, to its roles, with answers of its type."""

from __future__ import annotations

import http.client
import json
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from distribution_manager.core.etcd.records import ROLES, token_digest
from shadowq.admin import routes
from shadowq.admin.messages import NewMessage
from shadowq.admin.queues import NewQueue
from shadowq.admin.route import Request
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.test_releases import needs_history
from tests.releases import REPOSITORY, load_releases, python_of, unpack

OPERATE = {
    "undo",
    "promote",
    "shards",
    "drain",
    "evacuate",
    "replay",
    "messages",
    "messages/send",
    "pause",
    "unpause",
    "max-rate",
    "topics/test",
}
READS = {"backup/catalog": "administer", "backup/copy": "administer", "recovery/export": "read"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("routes"), regions=["near", "far"], port=0) as cluster:
        admin = cluster.client("manager-near")
        for role in ROLES:
            admin.add_operator(role, {"role": role, "token_sha256": token_digest(f"token-of-{role}")})
        admin.create_access_key({"access_key_id": "SQKA" + "A" * 16, "user": "shop", "secret": "s" * 40, "grants": []})
        admin.call(routes.CREATE_QUEUE({"name": "orders"}, NewQueue()))
        admin.send_message("orders", "job", NewMessage("body", attributes={"colour": "red"}))
        yield cluster


def ask(cluster: LocalCluster, role: str, method: str, target: str) -> tuple[int, bytes]:
    with closing(http.client.HTTPConnection("127.0.0.1", cluster.member("manager-near").ports["link"])) as connection:
        connection.request(method, target, headers={"Authorization": f"Bearer token-of-{role}"})
        response = connection.getresponse()
        return response.status, response.read()


def promised_role(method: str, name: str) -> str:
    """Written apart from the table, so that a slip there lowers no role unseen."""
    if method == "GET":
        return READS.get(name, "look")
    return "operate" if name in OPERATE or name.startswith("bridge/") else "administer"


def test_each_route_has_a_handler_and_refuses_lower_roles(cluster: LocalCluster) -> None:
    for route in routes.TABLE.values():
        if route.path in {"/healthz", "/readyz", "/metrics"}:
            assert ask(cluster, "nobody", "GET", route.path)[0] == 200
            continue
        role = promised_role(route.method, route.path.removeprefix("/admin/"))
        assert ask(cluster, "nobody", route.method, route.path)[0] == 401, route.path
        for lower in ROLES[: ROLES.index(role)]:
            assert ask(cluster, lower, route.method, route.path)[0] == 403, route.path
        status, body = ask(cluster, role, route.method, route.path)
        assert status == 200 or (status in {400, 404, 409, 503} and json.loads(body)["error"]), route.path


def test_answers_have_the_declared_fields_and_no_others(cluster: LocalCluster) -> None:
    known = {"queue": "orders", "queues": "orders", "name": "far", "bodies": "1", "digest": "1", "consumption": "1"}
    requests: list[Request[Any]] = [
        routes.CHECKUP({"only": "etcd"}),
        routes.PROMOTE({"queue": "orders", "to": "far"}),
        routes.ACT_ON_MESSAGES({"queue": "orders", "act": "delete", "job": "job", "dry_run": True}),
    ]
    requests += [
        route({name: value for name, value in known.items() if name in route.types.query.__annotations__})
        for route in routes.TABLE.values()
        if (route.method, route.encoding) == ("GET", "json")
        and route not in {routes.RECOVERY_EXPORT, routes.OWN_ACTIVITY}
    ]
    for request in requests:
        answer, kind = (
            json.loads(ask(cluster, "administer", request.route.method, request.target)[1]),
            request.route.types.answer,
        )
        if request.route in {routes.CHECKUP, routes.DRILLS}:
            kind = get_args(kind)[bool(request.query)]
        assert json.loads(msgspec.json.encode(msgspec.convert(answer, kind))) == answer, request.target


@pytest.mark.long
@needs_history
@pytest.mark.parametrize("older", ["command", "managers"])
def test_the_command_line_works_across_releases(older: str, tmp_path: Path) -> None:
    unpack([one.commit for one in load_releases() if one.commit][-1], tree := tmp_path / "tree")
    commands, managers = (tree, REPOSITORY) if older == "command" else (REPOSITORY, tree)
    data = tmp_path / "data"

    def run(release: Path, command: str) -> str:
        line = [*python_of(release), "-m", "distribution_manager", *command.split()]
        return subprocess.run(line, stdout=subprocess.PIPE, text=True, check=True).stdout

    run(managers, f"up --detach --port 0 --regions a,b,c --wait-s 200 --data {data}")
    try:
        local = LocalCluster.attach(data)
        local.admin.call(routes.CREATE_QUEUE({"name": "orders"}, NewQueue()))
        where = f"--manager 127.0.0.1:{local.member('manager-a').ports['link']} --secret-file {data / 'secret'}"
        for command, expected in {
            "messages send orders hello": "-",
            "messages list orders --bodies": '"hello"',
            "status --wait-s 60": "all replicas are up to date",
            "doctor": "nothing is wrong",
            "why orders": "completes the quorum",
            "log orders --bodies": '"hello"',
            "top --once": "orders",
            "promote orders --to b": "node-b is primary",
            "drain b": "safe to stop",
            "keys create shop --allow *:*": "aws_access_key_id",
        }.items():
            assert expected in run(commands, f"{command} {where}"), command
    finally:
        run(managers, f"down --data {data}")
