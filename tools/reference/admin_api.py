"""The admin API's OpenAPI document, from shadowq/admin/routes.py, and its reference page, from that document."""

from __future__ import annotations

import json
from collections.abc import Iterator
from types import UnionType
from typing import Any

import msgspec

from shadowq.admin.route import Route
from shadowq.admin.routes import TABLE
from shadowq.protocol.versions import NEWEST

Schema = dict[str, Any]
AnyRoute = Route[Any, Any, Any]

MEDIA_TYPES = {"json": "application/json", "lines": "application/x-ndjson", "text": "text/plain"}
ERROR = {"type": "object", "properties": {"error": {"type": "string"}}, "required": ["error"]}
ERRORS = (
    "A 4xx status is final. After a 5xx status or a timeout, retry at another manager. "
    'The body is `{"error": "..."}`, or plain text for 401, `/readyz` and unknown routes.'
)
INTRODUCTION = f"""\
<!-- Generated from shadowq/admin/ by make reference. Do not edit. -->

# Admin API

Every manager serves this HTTP API on its link address (`--link-listen`), and answers for the whole cluster.
[openapi.json](openapi.json) describes it in OpenAPI 3.1.

Authenticate with an [operator's token](../access.md) or the cluster's secret. The roles are `look`, `read`, `operate`
and `administer`; each includes those before it.

```sh
curl -H "Authorization: Bearer $TOKEN" 'http://manager-1.example.org:9424/admin/status?queue=orders'
```

In Python, pass a route of `shadowq.admin.routes` to `shadowq.client.admin.AdminClient`, which fails over between
managers: `admin.call(routes.STATUS({{"queue": "orders"}}))`. The two streams are `admin.read_log` and `admin.replay`.

{ERRORS}

Ignore fields that you do not know: releases add some. A `?` marks what is optional."""


def pages() -> dict[str, str]:
    document = openapi()
    return {
        "docs/reference/admin-api.md": "\n\n".join(_blocks(document)) + "\n",
        "docs/reference/openapi.json": json.dumps(document, indent=1) + "\n",
    }


def openapi() -> Schema:
    paths: Schema = {}
    schemas: Schema = {}
    for name, route in TABLE.items():
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(name, route, schemas)
    return {
        "openapi": "3.1.0",
        "info": {"title": "ShadowQ admin API", "version": str(NEWEST)},
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "responses": {
                "Error": {"description": ERRORS, "content": {"application/json": {"schema": ERROR}, "text/plain": {}}}
            },
            "schemas": dict(sorted(schemas.items())),
        },
    }


def _operation(name: str, route: AnyRoute, schemas: Schema) -> Schema:
    own: Schema = {}
    query = own[_name(_schema(route.types.query, own))]
    operation = {
        "operationId": name.lower(),
        "summary": route.summary,
        "description": f"Role: {_role(route)}. {query.get('description', '') if query['properties'] else ''}".strip(),
        "security": [] if route.role == "anyone" else [{"token": [route.role]}],
        "x-internal": route.internal,
        "parameters": [
            {"name": key, "in": "query", "required": key in query["required"], "schema": schema}
            for key, schema in query["properties"].items()
        ],
        "responses": {
            "200": {"description": "Success", "content": _content(route, route.types.answer, schemas)},
            "default": {"$ref": "#/components/responses/Error"},
        },
    }
    if route.types.body is not None:
        operation["requestBody"] = {"required": True, "content": _content(route, route.types.body, schemas)}
    return operation


def _content(route: AnyRoute, kind: Any, schemas: Schema) -> Schema:
    if route.internal:
        return {MEDIA_TYPES.get(route.encoding, "application/octet-stream"): {}}
    return {MEDIA_TYPES[route.encoding]: {"schema": _schema(str if kind is bytes else kind, schemas)}}


def _schema(kind: Any, schemas: Schema) -> Schema:
    """Adds the types that it refers to. msgspec takes no union of TypedDicts, so each member is described alone."""
    members = kind.__args__ if isinstance(kind, UnionType) else [kind]
    found, named = msgspec.json.schema_components(members, ref_template="#/components/schemas/{name}")
    for name, schema in named.items():
        if "description" in schema:
            schema["description"] = " ".join(schema["description"].replace("``", "`").split())
        assert schemas.setdefault(name, schema) == schema, f"two types are called {name}"
    return found[0] if len(found) == 1 else {"anyOf": list(found)}


def _name(reference: Schema) -> str:
    return str(reference["$ref"].rpartition("/")[2])


def _role(route: AnyRoute) -> str:
    higher = [f"`{role}` with `{name}=1`" for name, role in route.role_with.items()]
    return "; ".join(["none" if route.role == "anyone" else f"`{route.role}`", *higher])


def _blocks(document: Schema) -> Iterator[str]:
    used: list[str] = []
    yield from (INTRODUCTION, "## Routes")
    for name, route in TABLE.items():
        if not route.internal:
            yield from _route_blocks(name, route, document["paths"][route.path][route.method.lower()], used)
    yield from ("## Internal routes", "Only ShadowQ's own programs use these. Most exchange MessagePack.")
    rows = [f"| `{one.method} {one.path}` | {_role(one)} | {one.summary} |" for one in TABLE.values() if one.internal]
    yield "\n".join(["| Route | Role | Purpose |", "| --- | --- | --- |", *rows])
    yield "## Types"
    for name in used:  # it grows meanwhile
        schema = document["components"]["schemas"][name]
        yield from filter(None, (f"### {name}", schema.get("description")))
        if fields := schema["properties"]:
            yield "\n".join(
                f"- {_field(key, one, used, required=key in schema['required'])}" for key, one in fields.items()
            )


def _route_blocks(name: str, route: AnyRoute, operation: Schema, used: list[str]) -> Iterator[str]:
    yield f"### {route.method} {route.path}"
    yield f"{route.summary} {operation['description']}"
    parameters = [_field(one["name"], one["schema"], used, required=one["required"]) for one in operation["parameters"]]
    lines = [f"- Query: {'; '.join(parameters)}"] if parameters else []
    for title, part in (("Body", operation.get("requestBody")), ("Response", operation["responses"]["200"])):
        if part:
            kind = _type(part["content"][MEDIA_TYPES[route.encoding]]["schema"], used)
            lines.append(f"- {title}: {kind}{', one per line' * (route.encoding == 'lines')}")
    yield "\n".join([*lines, f"- Python: `routes.{name}`"])


def _field(name: str, schema: Schema, used: list[str], *, required: bool) -> str:
    return f"`{name}`{'' if required else '?'}: {_type(schema, used)}"


def _type(schema: Schema, used: list[str]) -> str:
    if "$ref" in schema:
        if (name := _name(schema)) not in used:
            used.append(name)
        return f"[{name}](#{name.lower()})"
    if "anyOf" in schema:
        return " or ".join(_type(one, used) for one in schema["anyOf"])
    if "enum" in schema:
        return " or ".join(f"`{one}`" for one in schema["enum"])
    for key, word in (("items", "array"), ("additionalProperties", "map")):
        if schema.get(key):
            return f"{word} of {_type(schema[key], used)}"
    return str(schema.get("type", "any"))
