"""A container's multi-line variables reach the Docker client through its environment, and never through argv."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from nexus_agents.worker.units import service
from nexus_agents.worker.units.environment import write_environment
from tests.integration.agents.router.testbed import SCRIPT
from tests.unit.agents.worker.units.test_service import HOSTILE, spec

pytestmark = pytest.mark.linux


def client_environment(env_file: str) -> dict[str, str]:
    """Run the script's last step, with a program that prints its environment in place of the client."""
    functions = SCRIPT.read_text().removesuffix('main "$@"\n')
    client = ["/bin/sh", "-c", "cat /proc/$$/environ", "--env-file", env_file, "--env-file", "/argument/of/the/service"]
    output = subprocess.check_output(["/bin/sh", "-c", f'{functions}exec_with_exports "$@"', "sh", *client], env={})
    return dict(entry.split("=", 1) for entry in output.decode().split("\0") if entry)


def test_only_multiline_values_pass_through_the_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "RUNTIME_DIR", str(tmp_path))
    secrets = {f"V{n}": f"{text}\r\n{text}\n" for n, text in enumerate(HOSTILE)} | {"argument": "a\nb"}
    write_environment(spec(image="x", env={"PLAIN": "a\nb", "LINE": "1"}), "w1", secrets)
    env_file, expected = service.env_path("web"), {**secrets, "PLAIN": "a\nb"}
    assert {line for line in Path(env_file).read_text().splitlines() if "=" not in line} == set(expected)
    received = client_environment(env_file)
    assert {name: received[name] for name in received.keys() - {"PATH", "LC_ALL", "PWD", "SHLVL", "_"}} == expected
    assert {file.stat().st_mode & 0o777 for file in tmp_path.iterdir()} == {0o600}

    write_environment(spec(image="x"), "w1", {"V0": "one line"})
    assert os.listdir(tmp_path) == ["web.env"]
    assert "V0" not in client_environment(env_file)
