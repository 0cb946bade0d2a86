"""Operator commands that a drill runs as subprocesses. Their failure must not prevent the undo."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.chaos.runner.operator_commands import OperatorCommands
from fabfile.chaos.runner.state import DrillRun
from fabfile.common.errors import NexusError
from fabfile.common.refusals import Refusal
from tests.support.refusals import refused as is_refused
from tests.support.samples.drill_cluster import CLUSTER, plan

FAKE_INV = "import sys; print('inv', *sys.argv[1:3]); sys.exit({})"


def make_commands(directory: Path, *program: str, reload_tokens: Any = lambda: None) -> OperatorCommands:
    run = DrillRun(CLUSTER, plan("reboot-host", "w1"), lambda *_: None, started_at=0.0)
    session: Any = SimpleNamespace(reload_tokens=reload_tokens)
    return OperatorCommands(run, session, program, directory / "drill.snap", lambda: None)


def test_command_that_cannot_run_is_recorded_as_problem(tmp_path: Path) -> None:
    """The same applies if the operator's disk is full or the secrets are unreadable."""
    error = NexusError("secrets.json is damaged")

    def unreadable() -> None:
        raise error

    for commands, expected in (
        (make_commands(tmp_path, "/no/such/program"), "No such file"),
        (make_commands(tmp_path / "full", sys.executable), "No such file"),
        (make_commands(tmp_path, sys.executable, "-c", FAKE_INV.format(0), reload_tokens=unreadable), error.message),
    ):
        commands.run_after_fault()
        [problem] = commands.run.problems
        assert expected in problem


@pytest.mark.parametrize("refused", [True, False])
def test_clean_up_removes_snapshot_only_if_no_fault_was_injected(tmp_path: Path, refused: bool) -> None:
    commands = make_commands(tmp_path, sys.executable, "-c", FAKE_INV.format(0))
    commands.file.write_text("a snapshot")
    if refused:
        commands.clean_up()
    else:
        commands.run.fault_at_s = 1.0  # the recovery now depends on the snapshot
        commands.clean_up()
    assert commands.file.exists() != refused


def test_manager_is_not_wiped_from_a_project_that_cannot_repair_it(tmp_path: Path) -> None:
    (tmp_path / "services.yml").write_text("app: shop\ncluster: [198.18.0.1]\nservices: {}\n")
    cluster = replace(CLUSTER, source=tmp_path / "hosts.yml")
    run = DrillRun(cluster, plan("lose-manager-for-good", "m3"), lambda *_: None, started_at=0.0)
    with is_refused(Refusal.NOT_CONFIGURED):
        replace(make_commands(tmp_path), run=run).run_before_fault()
