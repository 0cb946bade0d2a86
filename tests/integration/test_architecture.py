"""Check the architecture rules against the source: import order, pure modules, and the agents' dependencies.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

from graphlib import TopologicalSorter

from tests.unit.test_architecture import AGENTS, OPERATOR, imports, name_parts, sources


def test_modules_have_no_import_cycles() -> None:
    modules = {".".join(name_parts(path)): path for path in (*sources(OPERATOR), *sources(AGENTS))}
    graph = {name: set(imports(path)) & modules.keys() for name, path in modules.items()}
    graph["nexus_agents.protocol.lazy"] = set()  # only the type checker runs its imports
    TopologicalSorter(graph).prepare()  # raises CycleError, which names the cycle
