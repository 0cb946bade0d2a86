"""Tests for the arguments of the `pause` command."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.operations.hosts import drain
from tests.support.cli_types import RunCli
from tests.unit.operations.hosts.test_remove import HOSTS


@pytest.mark.parametrize(("args", "target"), [("w1", "w1"), ("--for 5m w1", "w1"), ("--host w1", "w1"), ("--for 5m", "all")])
def test_pause_takes_host_as_argument_or_option(
    run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, args: str, target: str
) -> None:
    (tmp_path / "hosts.yml").write_text(HOSTS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    monkeypatch.setattr(drain, "pause_placement", pause := Mock())
    assert run_cli("pause", *args.split(), "--yes")[0] == 0
    assert pause.call_args.args[1] == target
