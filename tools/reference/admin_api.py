"""The admin API's OpenAPI document, from shadowq/admin/routes.py, and the page that lists the routes."""

from __future__ import annotations

import json
from types import UnionType
from typing import Any

import msgspec

from shadowq.admin.route import Route
from shadowq.admin.routes import TABLE
from shadowq.protocol.versions import NEWEST
from tools.reference.markdown import code, page, table

Schema = dict[str, Any]
AnyRoute = Route[Any, Any, Any]

MEDIA_TYPES = {"json": "application/json", "lines": "application/x-ndjson", "text": "text/plain"}
ERROR = {"type": "object", "properties": {"error": {"type": "string"}}, "required": ["error"]}
ERRORS = (
    "A 4xx status is final. After a 5xx status or a timeout, retry at another manager. "
    'The body of an error is `{"error": "..."}`, or plain text for 401, `/readyz` and unknown routes.'
)
INTRODUCTION = f"""\
Every manager serves this HTTP API on its link address (`--link-listen`), and answers for the whole cluster.
[openapi.json](openapi.json) has the parameters, request body and response of each route, in OpenAPI 3.1.

Authenticate with an [operator's token](../access.md) or the cluster's secret:

```sh
curl -H "Authorization: Bearer $TOKEN" 'http://manager-1.example.org:9424/admin/status?queue=orders'
```

{ERRORS}
Ignore the fields of a response that you do not know, because releases add some.

In Python, [`AdminClient`](python-api.md#administration) fails over between managers. Pass it a route of
`shadowq.admin.routes`, where each is named after its `operationId`, in capitals:

```python
admin.call(routes.STATUS({{"queue": "orders"}}))
```"""
ROUTES = """\
The roles are `look`, `read`, `operate` and `administer`. Each includes those before it. The table leaves out the
routes that only ShadowQ's own programs use, which openapi.json marks with `x-internal`."""


def pages() -> dict[str, str]:
    rows = [
        (code(f"{route.method} {route.path}"), _role(route), route.summary)
        for route in TABLE.values()
        if not route.internal
    ]
    blocks = [INTRODUCTION, "## Routes", ROUTES, table(("route", "role", "purpose"), rows)]
    document = json.dumps(openapi(), indent=1) + "\n"
    return {**page("admin-api", "Admin API", blocks), "docs/reference/openapi.json": document}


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
