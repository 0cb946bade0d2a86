"""Tests for building, packing and validating service sources on the operator's machine.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import pytest

from fabfile.common.errors import NexusError
from tests.unit.deploy.delivery import test_build_sources as unit_tests
from tests.unit.deploy.delivery.test_build_sources import WEB, Project

project = unit_tests.project


def test_build_runs_before_packing(
    project: Project, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """It runs in the directory of services.yml. Its output goes to stderr, because stdout may be JSON."""
    monkeypatch.setenv("NEXUS_VERBOSE", "1")
    before = project.build().service("web").revision
    assert project.build(WEB + ", build: [sh, -c, 'echo built; echo more >>dist/serve']").service("web").revision != before
    assert capfd.readouterr() == ("", "built\n")
    with pytest.raises(NexusError, match="failed with exit code 3"):
        project.build(WEB + ", build: [sh, -c, 'exit 3']")
    with pytest.raises(NexusError, match="no such file"):
        project.build(WEB + ", build: [nexus-absent]")
