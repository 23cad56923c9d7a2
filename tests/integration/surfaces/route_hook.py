"""As sitecustomize.py of a probed cluster, it makes managers and nodes write the routes that they add into a file."""

import sys
from pathlib import Path
from typing import Any


def note_routes(program: str) -> None:
    from aiohttp.web import Resource  # slow, and other processes do not need it

    add_route = Resource.add_route

    def add_and_note(self: Resource, method: str, *arguments: Any, **named: Any) -> Any:
        with Path(__file__).with_name("routes").open("a") as file:
            file.write(f"{program} {method} {self.canonical}\n")
        return add_route(self, method, *arguments, **named)

    Resource.add_route = add_and_note  # type: ignore[method-assign, assignment]


if "manager" in sys.orig_argv:
    note_routes("manager")
elif "shadow_nodes" in sys.orig_argv:
    note_routes("node")
