"""Tests for the JSON output of `host.drain`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fabfile.health.maintenance import DrainedHost, RemainingService
from fabfile.health.services import ServicesHealth
from fabfile.operations.hosts import drain
from tests.support.cli_types import RunCli
from tests.unit.operations.hosts.test_remove import HOSTS, FakeSession

MOVING = DrainedHost("w1", acknowledged=True, remaining=(RemainingService("web", "until it is ready on w2"),))


@pytest.mark.parametrize(("args", "empty"), [((), True), (("--no-wait",), False)])
def test_drain_json_is_complete_with_and_without_wait(
    args: tuple[str, ...], empty: bool, run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "hosts.yml").write_text(HOSTS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fabfile.operations.hosts.commands.maintenance.Session", FakeSession)
    monkeypatch.setattr(
        "fabfile.operations.hosts.commands.maintenance.fetch_services_health", lambda _: ServicesHealth(drained=(MOVING,))
    )
    monkeypatch.setattr(drain, "drain_host", lambda *_: None)
    monkeypatch.setattr(
        "fabfile.operations.hosts.commands.maintenance.evacuate", lambda *_: (DrainedHost("w1", acknowledged=True), "")
    )
    code, out, _ = run_cli("host.drain", "w1", "--yes", "--json", *args)
    assert code == 0
    result = json.loads(out)
    assert (result["host"], result["empty"], result["primary"]) == ("w1", empty, False)
