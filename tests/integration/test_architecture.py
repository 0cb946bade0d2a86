"""The counterpart of tests/unit/test_architecture.py: the cases that need real processes."""

from __future__ import annotations

from graphlib import TopologicalSorter

from tests.unit.test_architecture import AGENTS, OPERATOR, imports, name_parts, sources


def test_modules_have_no_import_cycles() -> None:
    modules = {".".join(name_parts(path)): path for path in (*sources(OPERATOR), *sources(AGENTS))}
    graph = {name: set(imports(path)) & modules.keys() for name, path in modules.items()}
    TopologicalSorter(graph).prepare()  # raises CycleError, which names the cycle
