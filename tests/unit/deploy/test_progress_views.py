"""The default output of a deploy hides steps and builds, but not after a failure."""

from __future__ import annotations

import re
from contextlib import ExitStack, suppress

import pytest

from fabfile.deploy.progress_views import create_progress
from fabfile.session.console.verbosity import verbose_output


def run_wave(outcome: str) -> None:
    progress = create_progress()
    with progress.running():
        progress.notice("m1", "snapshot skipped")
        progress.wave("workers", ["w1", "w2"])
        for host in ("w1", "w2"):
            for step in ("put /a", "put /b", "restart consul.service"):
                progress.step(host, step)
        progress.done("w1", "2 files")
        if outcome == "interrupted":
            raise KeyboardInterrupt
        getattr(progress, outcome)("w2", "details")


def test_success_leaves_notices_and_one_line_per_wave(capsys: pytest.CaptureFixture[str]) -> None:
    run_wave("done")
    assert re.fullmatch(r"! m1: snapshot skipped\n✓ workers: w1, w2 \(\S+ s\)\n", capsys.readouterr().err)


def test_failure_shows_the_steps_of_the_failed_host(capsys: pytest.CaptureFixture[str]) -> None:
    run_wave("failed")
    assert capsys.readouterr().err.splitlines()[1:] == [
        "  w2  placing files",
        "  w2  restart consul.service",
        "  w2  FAILED: details",
        "✗ workers: 1 of 2 done (w1)",
    ]


def test_interrupt_shows_where_each_host_was(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(KeyboardInterrupt):
        run_wave("interrupted")
    assert capsys.readouterr().err.endswith("1 of 2 done (w1)\n  w2  last step: restart consul.service\n")


@pytest.mark.parametrize(("flag", "variable", "steps"), [(True, "", 2), (False, "1", 2), (False, "0", 0)])
def test_verbose_shows_every_step(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, flag: bool, variable: str, steps: int
) -> None:
    monkeypatch.setenv("NEXUS_VERBOSE", variable)
    with verbose_output(flag):
        run_wave("done")
    assert capsys.readouterr().err.count("restart consul.service") == steps


def test_wave_of_the_cluster_flow_is_not_repeated_by_the_application_flow(capsys: pytest.CaptureFixture[str]) -> None:
    progress = create_progress()
    for title in ("first start", "service sources"):
        with progress.running():
            progress.wave(title, ["w1"])
            progress.done("w1", "")
    assert capsys.readouterr().err.count("✓ first start") == 1


def test_branches_print_nothing_after_an_interruption(capsys: pytest.CaptureFixture[str]) -> None:
    progress = create_progress()
    with ExitStack() as thread:
        with suppress(KeyboardInterrupt), progress.running():
            (branch := thread.enter_context(progress.branch())).wave("copy", ["w1"])
            raise KeyboardInterrupt
        assert "copy: 0 of 1 done" in capsys.readouterr().err
        branch.failed("w1", "the connection was closed")
    assert capsys.readouterr().err == ""
