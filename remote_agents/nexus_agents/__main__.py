"""Entry point of `nexus-agents.pyz`: run the row of `protocol.calls` that the command line names."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module

MIN_PYTHON = (3, 10)


def main(argv: list[str]) -> int:
    """Run the agent or subcommand that `argv` names, and return its exit code."""
    if sys.version_info < MIN_PYTHON:
        print(f"Python {'.'.join(map(str, sys.version_info[:3]))} is too old: 3.10 or newer is required", file=sys.stderr)
        return 1
    if argv == ["--version"]:  # loading the table would add a fifth to this frequent call
        from .common import version

        return version.main()
    from .protocol.call_rows import Agent
    from .protocol.calls import AGENTS, find_installed

    if (row := find_installed(argv)) is None:
        names = "|".join(agent.usage.split()[0] for agent in AGENTS)
        print(f"usage: nexus-agents.pyz {names} SETTINGS.json, or --version", file=sys.stderr)
        return 2
    if isinstance(row, Agent) and not row.uses_tls:
        # `http.client` and `hashlib` would load OpenSSL. Both work without it, if these imports fail.
        sys.modules["ssl"] = sys.modules["_hashlib"] = None  # type: ignore[assignment]
    handler: Callable[..., int] = getattr(import_module(f"nexus_agents.{row.module}"), row.function)
    if isinstance(row, Agent):
        return _run_agent(handler, *argv[1:])
    return handler(argv[1:]) if " " in row.usage else handler()


def _run_agent(handler: Callable[..., int], settings_file: str, *arguments: str) -> int:
    import json

    from .common.notify import read_token
    from .common.runtime import exit_on_thread_failure

    exit_on_thread_failure()
    with open(settings_file, encoding="utf-8") as file:
        settings = json.load(file)
    return handler(*arguments, settings, read_token(settings["token"]))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
