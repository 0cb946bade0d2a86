"""The default output of a deploy hides steps and builds, but not after a failure.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from fabfile.common.errors import NexusError
from fabfile.deploy.delivery.build_sources import _run_build


def test_build_output_is_shown_only_after_a_failure(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    argv = [sys.executable, "-c", r"import sys; print('line\n' * 20000, end='last'); sys.exit(int(sys.argv[1]))"]
    _run_build([*argv, "0"], tmp_path, print)
    assert capfd.readouterr().err == ""
    with pytest.raises(NexusError, match="exit code 3"):
        _run_build([*argv, "3"], tmp_path, print)
    assert capfd.readouterr().err.split() == ["line"] * 19 + ["last"]


def test_build_does_not_wait_for_its_daemon(tmp_path: Path) -> None:
    _run_build(["sh", "-c", "(while [ ! -e stop ]; do sleep 0.1; done) &"], tmp_path, print)
    (tmp_path / "stop").touch()
