"""The table of admin routes, and what has to agree with it though mypy cannot see that."""

from __future__ import annotations

import re
from types import UnionType
from typing import Any, get_args

import msgspec
import pytest

from distribution_manager.console.server import STATIC
from distribution_manager.core.etcd.records import ROLES, AccessKeyRecord, OperatorRecord
from distribution_manager.core.queue_config.shard_layout import SHARD_ATTRIBUTES
from shadowq.admin import routes
from shadowq.admin.access import NewKey, NewOperator
from shadowq.admin.queues import ShardAttributes
from shadowq.admin.recovery import Plan
from shadowq.admin.route import OperatorRole
from shadowq.drill_report import Published
from shadowq.protocol.errors import ProtocolError
from tests.releases import REPOSITORY
from tools.reference import admin_api

ALL = routes.TABLE.values()
SCRIPTS = "".join(path.read_text("utf-8") for path in STATIC.rglob("*.js") if path.parent.name != "vendor")


def test_the_reference_is_current() -> None:
    stale = [path for path, text in admin_api.pages().items() if (REPOSITORY / path).read_text("utf-8") != text]
    assert not stale, "run make reference"


def test_no_two_routes_share_method_and_path() -> None:
    assert len({(route.method, route.path) for route in ALL}) == len(ALL)


def test_the_role_look_neither_changes_anything_nor_sees_bodies() -> None:
    for route in ALL:
        if route.method == "POST":
            assert route.role in {"operate", "administer"}, route.path
        elif "bodies" in route.types.query.__annotations__:
            assert route.needed_role({"bodies": "1"}) == "read", route.path
        assert route.role_with.keys() <= route.types.query.__annotations__.keys()


def test_the_console_is_served_exactly_the_routes_that_its_pages_use() -> None:
    calls = re.findall(r'(?<![.\w])(get|getLines|useLive|post)\("([^"]+)"', SCRIPTS)
    used = {("POST" if function == "post" else "GET", f"/admin/{path}") for function, path in calls}
    used |= {(method, f"/admin/{path}") for method, path in re.findall(r'useStream\("(\w+)", "(\w+)"', SCRIPTS)}
    used.add(("POST", "/admin/evacuate"))  # chosen in a form
    assert used == {(route.method, route.path) for route in ALL if route.console}


def field_names(kind: Any) -> set[str]:
    """At any depth. msgspec takes no union of TypedDicts."""
    _, schemas = msgspec.json.schema_components(get_args(kind) if isinstance(kind, UnionType) else [kind])
    return {name for schema in schemas.values() for name in schema.get("properties", ())}


def test_the_console_names_only_fields_that_its_routes_have() -> None:
    """Its own names are in camelCase, so snake_case marks a field. Fields of one word are left to the browser tests."""
    named = set(re.findall(r"\b[a-z][a-z0-9]*(?:_[a-z0-9]+)+\b(?!\.py)", SCRIPTS.replace(r"\n", " ")))
    declared = field_names(Published).union(*(field_names(kind) for one in ALL if one.console for kind in one.types))
    assert named - declared == {"aws_access_key_id", "aws_secret_access_key"}  # of a credentials file


def test_the_types_agree_with_the_records_of_the_manager() -> None:
    assert get_args(OperatorRole) == ROLES
    assert tuple(ShardAttributes.__annotations__) == SHARD_ATTRIBUTES
    managers_own = {"sealed", "format", "first_created_ms", "successor"}
    assert {*NewKey.__annotations__, *managers_own} == set(AccessKeyRecord.__struct_fields__)
    assert {*NewOperator.__annotations__, "sign_outs", "format"} == set(OperatorRecord.__struct_fields__)


def test_an_answer_of_another_release_passes_as_it_is() -> None:
    assert routes.STATUS.decode_answer(b'{"nodes": null, "new": 1}') == {"nodes": None, "new": 1}
    plan = routes.RECOVERY_PLAN.decode_answer(b'{"manager": "m", "etcd_serves": true, "new": 1}')
    assert plan == Plan(manager="m", etcd_serves=True)
    with pytest.raises(ProtocolError):
        routes.STATUS.decode_answer(b"[]")


def test_an_empty_filter_is_sent_so_that_the_manager_can_refuse_it() -> None:
    request = routes.ACT_ON_MESSAGES({"queue": "a&b", "id": "", "dry_run": True})
    assert request.target == "/admin/messages?queue=a%26b&id=&dry_run=1"
