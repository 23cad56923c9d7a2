"""No module imports itself by way of others, not even late or for types."""

from __future__ import annotations

from graphlib import TopologicalSorter

import grimp

PACKAGES = ("shadowq", "shadow_nodes", "distribution_manager", "shadowq_dev", "shadowq_tools")


def test_there_is_no_import_cycle() -> None:
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(TopologicalSorter(imports).static_order())) == len(imports) > 500
