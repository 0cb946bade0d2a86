"""Tests for building the agents' zipapp: it is reproducible and runs on every supported Python.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from fabfile.session.artifacts import agents
from fabfile.session.artifacts.model import AgentProgram
from tests.unit.session.artifacts import test_agents as unit_tests

built = unit_tests.built


def run(path: Path, *args: str) -> subprocess.CompletedProcess[str]:
    """Run the zipapp as the systemd units do, isolated from this project's environment."""
    return subprocess.run(
        [sys.executable, "-I", str(path), *args],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        cwd="/",
        env={"PATH": "/usr/bin:/bin"},
        stdin=subprocess.DEVNULL,
    )


def test_version_option_prints_build_version(built: tuple[AgentProgram, Path]) -> None:
    program, path = built
    result = run(path, "--version")
    assert (result.returncode, result.stdout, result.stderr) == (0, f"nexus-agents {program.version}\n", "")
    assert program.version.startswith(f"{agents.VERSION}+")


@pytest.mark.parametrize(
    "args",
    [
        (),
        ("worker",),
        ("orchestrator",),
        ("release",),
        ("balancer",),
        ("gardener", "/dev/null"),
        ("--version", "x"),
        ("worker", "a", "b"),
    ],
)
def test_invalid_arguments_print_usage_and_exit_2(args: tuple[str, ...], built: tuple[AgentProgram, Path]) -> None:
    result = run(built[1], *args)
    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr.startswith("usage: nexus-agents.pyz worker|orchestrator|")


@pytest.mark.parametrize("agent", ["worker", "orchestrator", "balancer", "metrics"])
def test_agent_imports_without_site_packages(agent: str, built: tuple[AgentProgram, Path]) -> None:
    code = (
        "import sys\n"
        f"sys.path.insert(0, {str(built[1])!r})\n"
        f"import nexus_agents.{agent}\n"
        "print(*sorted({name.partition('.')[0] for name in sys.modules}))"
    )
    result = subprocess.run([sys.executable, "-I", "-S", "-c", code], capture_output=True, text=True, check=False, cwd="/")
    assert result.returncode == 0, result.stderr
    assert set(result.stdout.split()) - {"nexus_agents", "__main__"} <= sys.stdlib_module_names | set(
        sys.builtin_module_names
    )
