"""docs/reference/metrics.md, from the declarations in the source.

A scrape would not do: it lacks the metrics of features that are off, and the labels of metrics without series.
Model: a declaration is a call of one of TYPES, whose name, help text and labels are literals, or variables that were
last assigned literals. tests/integration/surfaces checks the result against the scrapes of a running cluster.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Any, NamedTuple

from distribution_manager.admin.monitoring.queue_metrics import QUEUES_SHOWN_MAX
from tools.reference.markdown import ROOT, code, page, prose, table

PACKAGES = {
    "manager": ("distribution_manager", "shadowq/net"),
    "node": ("shadow_nodes", "shadowq/net"),
    "bridge": ("shadowq_tools/bridge",),
}
TYPES = {
    **dict.fromkeys(("Counter", "CounterMetricFamily", "add_counter", "_counter"), "counter"),
    **dict.fromkeys(("Gauge", "GaugeMetricFamily", "add_gauge", "_gauge"), "gauge"),
    **dict.fromkeys(("HistogramMetricFamily", "family"), "histogram"),
    "InfoMetricFamily": "info",
    "Family": None,  # its second argument says
}
INTRODUCTION = f"""\
Prometheus scrapes `/metrics` at a manager's `--link-listen`, a node's `--listen` and a bridge's `--metrics` address.
Each also exports the standard `process_*` metrics. [Alerts](../alerts.md) has a scrape config, rules and dashboards.

A metric's labels stand in braces after its name. To limit cardinality, a manager exports each `shadowq_queue_*` metric
for at most {QUEUES_SHOWN_MAX:,} queues. The series of shard 0 have no `shard` label."""


class Metric(NamedTuple):
    name: str
    type: str
    labels: tuple[str, ...]
    help: str


def pages() -> dict[str, str]:
    found = {process: metrics_of(process) for process in PACKAGES}
    both = [one for one in found["manager"] if one in found["node"]]
    sections = {"Managers and nodes": both} | {
        f"{process.title()} metrics": [one for one in metrics if one not in both] for process, metrics in found.items()
    }
    blocks = [INTRODUCTION]
    for title, metrics in sections.items():
        rows = [(code(_selector(one)), one.type, prose(one.help)) for one in metrics]
        blocks += [f"## {title}", table(("metric", "type", "description"), rows)]
    return page("metrics", "Metrics", blocks)


def _selector(metric: Metric) -> str:
    return f"{metric.name}{{{', '.join(metric.labels)}}}" if metric.labels else metric.name


def metrics_of(process: str) -> list[Metric]:
    sources = (file.read_text("utf-8") for package in PACKAGES[process] for file in (ROOT / package).rglob("*.py"))
    return sorted(metric for source in sources if '"shadowq_' in source for metric in declared_in(source))


def declared_in(source: str) -> Iterator[Metric]:
    """Raises ValueError for a declaration without a literal help text."""
    variables: dict[str, Any] = {}
    nodes = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Assign | ast.Call)]
    for node in sorted(nodes, key=lambda node: (node.lineno, node.col_offset)):
        if isinstance(node, ast.Assign):
            variables[ast.unparse(node.targets[0])] = _literal(node.value, variables)
        elif node.args and (function := ast.unparse(node.func).rpartition(".")[2]) in TYPES:
            name, *rest = (_literal(one, variables) for one in (*node.args, *(word.value for word in node.keywords)))
            if isinstance(name, str):
                kind = TYPES[function] or rest.pop(0)
                yield _metric(name, kind, *rest)


def _metric(name: str, kind: str, text: object, *rest: object) -> Metric:
    """Under the name and type that a scrape shows."""
    if not isinstance(text, str):
        raise ValueError(f"the help text of {name} must be a string literal")
    labels = next((one for one in reversed(rest) if isinstance(one, tuple)), ())
    if kind == "info":
        return Metric(f"{name}_info", "gauge", labels, text)
    return Metric(f"{name.removesuffix('_total')}_total" if kind == "counter" else name, kind, labels, text)


def _literal(node: ast.expr | None, variables: dict[str, Any]) -> Any:
    """A constant, a tuple of a sequence's items or of a dict's keys, or None for anything else."""
    match node:
        case ast.Constant(value):
            return value
        case ast.Name(name) | ast.Starred(ast.Name(name)):
            return variables.get(name)
        case ast.List(items) | ast.Tuple(items) | ast.Dict(items):
            values = [_literal(item, variables) for item in items]
            return tuple(one for value in values for one in (value if isinstance(value, tuple) else [value]))
    return None
