"""The `test` command: which tests each tier selects, and how failures reach the exit code."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from fabfile.lab import compose, engine, nodes
from tests.commands import testing
from tests.commands.testing import Step
from tests.support.cli_types import RunCli

PASSING = Step("passing", ("platform",))
FAILING = Step("failing", ("no_such_module",))


@pytest.fixture(autouse=True)
def lab_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The state directory of a lab whose Docker is stopped, in place of this machine's lab."""
    root = tmp_path / ".nexus/lab-nodes"
    monkeypatch.setattr(engine, "find_engine", lambda _: None)
    monkeypatch.setattr(nodes, "find_lab_in_use", partial(nodes.find_lab_in_use, root))
    return root


@pytest.mark.linux
def test_users_lab_is_removed_only_with_consent(
    run_cli: RunCli, lab_root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tests/e2e/deploy").mkdir(parents=True)
    (tmp_path / "tests/e2e/deploy/test_it.py").write_text("def test_it(): pass")
    monkeypatch.setattr(testing, "RESOURCES_DIR", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    lab_root.mkdir(parents=True)
    compose.compose_file(lab_root).touch()  # as left behind by an interrupted test
    assert run_cli("test", "--full", "deploy")[0] == 0
    nodes.in_use_file(lab_root).touch()
    code, out, err = run_cli("test", "--full", "deploy")
    assert (code, out, "--yes" in err) == (1, "", True)
    assert compose.compose_file(lab_root).exists()
    assert run_cli("test", "--full", "deploy", "--yes")[0] == 0
    assert (compose.compose_file(lab_root).exists(), nodes.find_lab_in_use()) == (False, None)


def test_default_tier_without_a_terminal_keeps_the_users_lab(
    run_cli: RunCli, lab_root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    smoke = Step("smoke", ("pytest", "tests/e2e"))
    monkeypatch.setattr(testing, "default_steps", lambda **_: [PASSING, smoke])
    lab_root.mkdir(parents=True)
    nodes.in_use_file(lab_root).touch()
    code, out, _ = run_cli("test")
    assert (code, "SKIPPED" in out, "./inv test --yes" in out) == (0, True, True)
    assert nodes.find_lab_in_use() == lab_root


def test_every_test_module_belongs_to_a_tier() -> None:
    steps = [step for step in testing.full_steps(testing.parts(), "") if step.name != "smoke"]  # it selects by a marker
    selected = [RESOURCES_DIR / arg for step in steps for arg in step.arguments if arg.startswith("tests/")]
    modules = (RESOURCES_DIR / "tests").rglob("test_*.py")
    assert [module.name for module in modules if not any(map(module.is_relative_to, selected))] == ["test_smoke.py"]


@pytest.mark.parametrize(("keep_going", "expected"), [(False, [False, True]), (True, [False, True, False])])
def test_only_the_full_tier_continues_after_a_failure(keep_going: bool, expected: list[bool]) -> None:
    results = testing.run_steps([PASSING, FAILING, PASSING], keep_going=keep_going)
    assert [result.failed for result in results] == expected


def test_a_failed_background_step_is_reported_with_its_output(capfd: pytest.CaptureFixture[str]) -> None:
    background = Step("background", FAILING.arguments, background=True)
    results = testing.run_steps([background, PASSING, PASSING], keep_going=False)
    assert [(result.name, result.failed) for result in results] == [("background", True), ("passing", False)]
    assert "no_such_module" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (("--full", "volumes,volums"), "volums"),
        (("--unit", "--full"), "--unit and --full"),
        (("--full", "hosts,"), "empty"),
        (("--full", "--resume", "--only", "x"), "--resume requires"),
        (("--release", "--full"), "--release and --full"),
        (("--release", "--resume"), "--resume requires"),
        (("--seed", "1", "--only", "x"), "--seed and --only"),
    ],
)
def test_invalid_options_are_refused(run_cli: RunCli, args: tuple[str, ...], expected: str) -> None:
    code, out, err = run_cli("test", *args)
    assert (code, out) == (1, "")
    assert expected in err


@pytest.mark.linux
@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (("--full", "deploy"), 0),
        (("--full", "bad,deploy"), 1),
        (("--full",), 1),
        (("--full", "deploy", "--only", "absent"), 1),
        (("--full", "empty,deploy"), 1),
        (("--full", "empty,deploy", "--only", "test_it"), 0),
    ],
)
def test_exit_code_is_zero_only_if_tests_ran_and_none_failed(
    run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, args: tuple[str, ...], expected: int
) -> None:
    # A part may have the name of a command.
    for part, source in (("deploy", "def test_it(): pass"), ("bad", "def test_it(): assert False"), ("empty", "")):
        (tmp_path / "tests/e2e" / part).mkdir(parents=True)
        (tmp_path / "tests/e2e" / part / "test_it.py").write_text(source)
    monkeypatch.setattr(testing, "RESOURCES_DIR", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    code, out, _ = run_cli("test", *args)
    assert code == expected
    assert "deploy" in out


@pytest.mark.linux
@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("source", "outcome", "expected"),
    [
        ("", "SKIPPED", 0),
        ("def test_it(): pass", "PASS", 0),
        ("def test_it(): pytest.xfail()", "PASS", 0),
        ("def test_it(): assert False", "FAIL", 1),
    ],
)
def test_a_part_is_reported_as_skipped_only_if_every_test_was_skipped(
    run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, outcome: str, expected: int
) -> None:
    (tmp_path / "tests/e2e/vm").mkdir(parents=True)
    (tmp_path / "tests/e2e/vm/test_it.py").write_text(f"import pytest\ndef test_skipped(): pytest.skip()\n{source}")
    monkeypatch.setattr(testing, "RESOURCES_DIR", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    code, out, _ = run_cli("test", "--full", "vm")
    assert (code, out.splitlines()[-1].split()[:2]) == (expected, ["vm", outcome])


@pytest.mark.linux
@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("body", "commits", "expected"),
    [
        ("pytest.skip()", "a a a a", 1),
        ("pass", "a a a a", 0),
        ("assert False", "a a a a", 1),
        ("pass", "a a b a", 1),
        ("pass", "a a a a+", 1),
        ("pass", "a+ a+ a+ a+", 1),
    ],
)
def test_release_passes_only_if_each_lab_test_does_on_one_commit(run_cli, tmp_path, monkeypatch, body, commits, expected):
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k test_one")
    (tmp_path / "tests/e2e/vm").mkdir(parents=True)
    (tmp_path / "tests/e2e/vm/test_it.py").write_text(f"import pytest\ndef test_one(): pass\ndef test_two(): {body}")
    monkeypatch.setattr(testing, "RESOURCES_DIR", tmp_path)
    monkeypatch.setattr(testing, "full_steps", lambda *_: [PASSING])
    monkeypatch.setattr(testing, "group_tests", lambda _: {"vm": ["tests/e2e/vm"]})
    monkeypatch.setattr(testing, "read_label", lambda _, labels=iter(commits.split()): next(labels))  # noqa: B008
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    assert run_cli("test", "--release")[0] == expected


def test_rotation_runs_each_further_part_once_a_week():
    script = RESOURCES_DIR / ".ci/rotation"
    week = [part for day in "1234567" for part in subprocess.check_output([script, day], text=True).split()]
    in_ci = {*testing.DEFAULT_PARTS, *testing.FURTHER_CI_PARTS} - {"headline"}
    assert sorted(week) == sorted(set(testing.parts()) - in_ci)


@pytest.mark.slow
@pytest.mark.linux
def test_a_resumed_run_repeats_only_what_has_not_passed(
    run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(*options: str, **bodies: str) -> tuple[int, str]:
        for part, body in bodies.items():
            (tmp_path / "tests/e2e" / part).mkdir(parents=True, exist_ok=True)
            source = f"import pytest\ndef test_vm(): pytest.skip('no qemu')\ndef test_it(): {body}"
            (tmp_path / "tests/e2e" / part / "test_it.py").write_text(source)
        return run_cli("test", "--full", ",".join(bodies), *options)[:2]

    monkeypatch.setattr(testing, "RESOURCES_DIR", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    code, out = run(a="pass", b="assert False")
    assert (code, "b: failed: tests.e2e.b.test_it::test_it" in out) == (1, True)
    assert (len(list(tmp_path.glob(".test-results/reports/*.xml"))), (tmp_path / ".cache").exists()) == (2, False)
    code, out = run("--resume", a="assert False", b="pass")
    assert (code, "a: skipped: test_vm: no qemu" in out) == (0, True)
    assert run(a="assert False")[0] == 1


SLOW_TEARDOWN = """
import time
try:
    print("ready", flush=True)
    time.sleep(60)
except KeyboardInterrupt:
    time.sleep(0.5)  # longer than subprocess.call waits before it kills its child
    print("torn down")
"""
RUNNER = """
import pathlib, signal, sys
from fabfile.session.console.signals import raise_on_termination
from tests.commands import testing
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, signal.SIG_DFL)
testing.RESOURCES_DIR = pathlib.Path(sys.argv[1])
with raise_on_termination():
    testing.run_steps([testing.Step("first", ("slow_teardown",)), testing.Step("second", ("platform",))], keep_going=True)
"""


@pytest.mark.parametrize("ctrl_c", [True, False], ids=["ctrl-c", "sigterm"])
def test_an_interrupted_step_finishes_its_teardown(tmp_path: Path, ctrl_c: bool) -> None:
    """A killed pytest would leave the lab running and would not report the failures so far."""
    (tmp_path / "slow_teardown.py").write_text(SLOW_TEARDOWN)
    argv = [sys.executable, "-c", RUNNER, str(tmp_path)]
    with subprocess.Popen(argv, cwd=RESOURCES_DIR, stdout=subprocess.PIPE, text=True, start_new_session=True) as runner:
        assert runner.stdout is not None
        assert runner.stdout.readline() == "ready\n"
        if ctrl_c:
            os.killpg(runner.pid, signal.SIGINT)  # a terminal signals the whole process group
        else:
            runner.terminate()
        assert runner.stdout.read() == "torn down\n"
    assert runner.returncode != 0


def test_help_leads_to_every_part_of_the_full_tier() -> None:
    text = testing.test.help["full"]
    assert "tests/e2e" in text
    assert [part for part in testing.parts() if part not in text and not (RESOURCES_DIR / "tests/e2e" / part).is_dir()] == []


def test_summary_counts_skipped_tests_by_reason(run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tests = (f"def test_{n}(): pytest.skip('{why}')" for n, why in enumerate(["no qemu", "needs root", "needs root"]))
    (tmp_path / "tests/e2e/vm").mkdir(parents=True)
    (tmp_path / "tests/e2e/vm/test_it.py").write_text("\n".join(["import pytest", *tests]))
    monkeypatch.setattr(testing, "RESOURCES_DIR", tmp_path)
    monkeypatch.setattr(testing, "require_linux", print)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    _, out, _ = run_cli("test", "--full", "vm", "--only", "test")
    assert "skipped tests: 3 tests reason 2 needs root 1 no qemu" in " ".join(out.replace("─", "").split())


INTERRUPTED_TESTS = """
import pytest, time

@pytest.fixture(scope="session")
def lab():
    yield
    print("removed the lab")

def test_first(lab):
    try:
        print("ready", flush=True)
        time.sleep(60)
    finally:
        raise OSError("the signal has also ended a subprocess")

def test_second(lab): pass
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_ends_pytest_although_the_test_raises_another_error(tmp_path: Path, number: int) -> None:
    (tmp_path / "test_it.py").write_text(INTERRUPTED_TESTS)
    argv = [sys.executable, "-m", "pytest", "-qs", "--tb=no", "-p", "tests.conftest", tmp_path]
    with subprocess.Popen(argv, cwd=RESOURCES_DIR, stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout is not None
        assert run.stdout.readline() == "ready\n"
        run.send_signal(number)
        output = run.stdout.read()
    assert (run.returncode, "removed the lab" in output, "passed" in output) == (pytest.ExitCode.INTERRUPTED, True, False)
