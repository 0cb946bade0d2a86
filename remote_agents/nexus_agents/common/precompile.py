"""The `precompile` subcommand: store the bytecode of agents whose user cannot write to the cache."""

from __future__ import annotations

from importlib import import_module

from ..protocol.calls import AGENTS


def main(names: list[str]) -> int:
    """Import the named agents, which stores their bytecode, and return 0."""
    for agent in AGENTS:
        if agent.usage.split()[0] in names:
            import_module(f"nexus_agents.{agent.module}")
    return 0
