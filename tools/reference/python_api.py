"""docs/reference/python-api.md, from the signatures and docstrings as they are written in the source.

``inspect.signature`` is not used: its text varies with Python's version, and shows the addresses of some defaults.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from itertools import pairwise
from operator import attrgetter

import shadowq.outbox
from tools.reference.markdown import ROOT, bullets, code, page, prose

Function = ast.FunctionDef | ast.AsyncFunctionDef

SECTIONS = {
    "Tasks and workers": [f"shadowq.{name}" for name in shadowq.__all__],
    "Transactional outbox": [f"shadowq.outbox.{name}" for name in shadowq.outbox.__all__],
    "Types in signatures": [
        "shadowq.worker.client.Options",
        "shadowq.worker.functions.Submitter",
        "shadowq.outbox.messages.Options",
    ],
    "Testing": ["shadowq_dev.pytest_plugin.shadowq", "shadowq_dev.testing.ShadowQ"],
    "Administration": ["shadowq.client.admin.AdminClient", "shadowq.client.admin.ClusterError"],
}
INTRODUCTION = """\
Each heading is an import path. A class is shown with the arguments of its constructor, and followed by its attributes
and methods. A signature without a return type returns `None`.

For examples, see [Functions](../functions.md), [Workers](../workers.md),
[Outbox](../outbox.md) and [Testing](../dev.md). [Celery](../celery.md) and [Django](../django.md) are used
through their own APIs."""
PROTOCOLS = frozenset({"__call__", "__await__", "__enter__", "__aenter__", "__iter__", "__aiter__"})
"""The special methods that are shown."""
LINE_CHARACTERS_MAX = 88


def pages() -> dict[str, str]:
    blocks = [INTRODUCTION]
    for title, paths in SECTIONS.items():
        blocks.append(f"## {title}")
        for path in paths:
            blocks += [f"### `{path}`", *_describe(*_definition(*path.rsplit(".", 1)))]
    return page("python-api", "Python API", blocks)


@cache
def _statements(module: str) -> list[ast.stmt]:
    """With those under ``if TYPE_CHECKING``."""
    path = ROOT / module.replace(".", "/")
    tree = ast.parse((path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text("utf-8"))
    return [inner for node in tree.body for inner in (node.body if isinstance(node, ast.If) else [node])]


def _definition(module: str, name: str) -> tuple[str, ast.stmt]:
    """Follows imports to the module that defines the name."""
    for node in reversed(_statements(module)):
        match node:
            case ast.ImportFrom(str(source), names) if name in (alias.name for alias in names):
                return _definition(source, name)
            case ast.ClassDef(found) | ast.FunctionDef(found) | ast.AsyncFunctionDef(found) if found == name:
                return module, node
            case ast.Assign([ast.Name(found)]) | ast.AnnAssign(ast.Name(found)) if found == name:
                return module, node
    raise LookupError(f"{module} does not define {name}")


def _describe(module: str, node: ast.stmt) -> Iterator[str]:
    if isinstance(node, ast.ClassDef):
        yield from _class(module, node)
    elif isinstance(node, Function):
        yield _python(_decorators(node) + _wrapped(*_signature(module, node, f"def {node.name}")))
        yield from _docstring(node)
    else:
        yield _python(ast.unparse(node))


def _class(module: str, node: ast.ClassDef) -> Iterator[str]:
    methods = {one.name: one for one in node.body if isinstance(one, Function) and ".setter" not in _decorators(one)}
    bases = f"({', '.join(map(ast.unparse, [*node.bases, *node.keywords]))})" if node.bases else ""
    lines = [f"{_decorators(node)}class {node.name}{bases}"]
    if init := methods.get("__init__"):
        head, parameters, _ = _signature(module, init, node.name)
        lines = lines * bool(node.bases or node.decorator_list) + [_wrapped(head, parameters, ")")]
    yield _python("\n".join(lines))
    yield from _docstring(node)
    yield from _docstring(init) if init else ()
    attributes = dict(_attributes(node))
    if plain := [name for name, text in attributes.items() if not text]:
        yield f"Attributes: {code(*plain)}."
    shown = [method for name, method in methods.items() if name in PROTOCOLS or not name.startswith("_")]
    described = [(name, text) for name, text in attributes.items() if text]
    yield bullets([*described, *((_method(module, one), " ".join(_docstring(one))) for one in shown)])


def _method(module: str, node: Function) -> str:
    """On one line. A property looks like an attribute."""
    if (decorators := _decorators(node)).endswith("property\n") and node.returns:
        return f"{node.name}: {ast.unparse(node.returns)}"
    head, parameters, tail = _signature(module, node, node.name)
    return decorators.replace("\n", " ") + head + ", ".join(parameters) + tail


def _attributes(node: ast.ClassDef) -> Iterator[tuple[str, str]]:
    """Public fields, and what ``__init__`` assigns to ``self``. A string after one describes it."""
    init = [line for one in node.body if isinstance(one, Function) and one.name == "__init__" for line in one.body]
    for line, after in pairwise([*node.body, ast.Pass(), *init, ast.Pass()]):
        match line:
            case ast.AnnAssign(ast.Name()) if line not in init:
                names = [ast.unparse(line).partition(" = field(")[0]]
            case ast.AnnAssign(target) | ast.Assign([target]):
                names = re.findall(r"\bself\.(\w+)", ast.unparse(target))
            case _:
                continue
        text = ast.get_docstring(ast.Module([after], [])) or ""
        yield from ((name, prose(text)) for name in names if not name.startswith("_"))


def _signature(module: str, node: Function, name: str) -> tuple[str, list[str], str]:
    """What stands before the parameters, those without ``self``, and what stands after them."""

    def value(default: re.Match[str]) -> str:
        constant = attrgetter(default[0])(import_module(module))
        return repr(constant) if type(constant) in (int, float, str) else default[0]

    head = f"{'async ' * isinstance(node, ast.AsyncFunctionDef)}{name}("
    tail = f") -> {ast.unparse(node.returns)}" if node.returns and ast.unparse(node.returns) != "None" else ")"
    parameters = [re.sub(r"(?<= = )(\w+\.)?[A-Z_]+$", value, one) for one in _parameters(node.args)]
    if parameters[:1] in (["self"], ["cls"]):
        parameters = parameters[2:] if parameters[1:2] == ["/"] else parameters[1:]
    return head, parameters, tail


def _wrapped(head: str, parameters: list[str], tail: str) -> str:
    text = head + ", ".join(parameters) + tail
    return text if len(text) <= LINE_CHARACTERS_MAX else "\n".join([head, *(f"    {one}," for one in parameters), tail])


def _parameters(given: ast.arguments) -> Iterator[str]:
    def written(parameter: ast.arg, default: ast.expr | None = None) -> str:
        return ast.unparse(parameter) + (f" = {ast.unparse(default)}" if default else "")

    positional = [*given.posonlyargs, *given.args]
    defaults = dict(zip(reversed(positional), reversed(given.defaults), strict=False))
    for parameter in positional:
        yield written(parameter, defaults.get(parameter))
        if parameter in given.posonlyargs[-1:]:
            yield "/"
    if given.vararg or given.kwonlyargs:
        yield "*" + (written(given.vararg) if given.vararg else "")
    yield from map(written, given.kwonlyargs, given.kw_defaults, strict=True)
    if given.kwarg:
        yield "**" + written(given.kwarg)


def _decorators(node: ast.ClassDef | Function) -> str:
    return "".join(f"@{ast.unparse(one)}\n" for one in node.decorator_list)


def _docstring(node: ast.ClassDef | Function) -> Iterator[str]:
    """Indented examples stay as they are. A line that describes a parameter starts a paragraph."""
    for paragraph in re.split(r"\n\n+|(?<=\.)\n(?=``)", ast.get_docstring(node) or ""):
        yield paragraph if paragraph.startswith("    ") else prose(paragraph)


def _python(text: str) -> str:
    return f"```python\n{text}\n```"
