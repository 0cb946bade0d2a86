"""The `test` command and its three tiers: unit, default and full."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from xml.etree import ElementTree

from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.atomic_write import write_atomically
from fabfile.common.errors import InputError
from fabfile.common.formatting import quote_value
from fabfile.common.resources import RESOURCES_DIR
from fabfile.console.command import command
from fabfile.console.options import parse_comma_list
from fabfile.console.output import print_message, print_table
from fabfile.console.signals import TerminationInterrupt
from fabfile.lab import apt
from fabfile.lab.requirements import require_linux
from fabfile.workspace.git import read_label
from nexus_agents.protocol.codec import encode, try_decode

SIMULATION = "simulation"
EXTENDED = "extended"
_UNIT_PATHS = ("tests/sim", "tests/shell", "tests/unit")  # the slowest files first, so that the workers finish together
# Many tests wait for a subprocess, so one worker per core would leave the cores partly idle.
_PARALLEL = ("-n", str(min(2 * (os.cpu_count() or 1), 8)), "--dist", "loadfile", "--no-loadscope-reorder")
# Programs without which some tests are skipped, and their Debian packages.
_TEST_PROGRAMS = {
    "nft": "nftables",
    "ip": "iproute2",
    "dnsmasq": "dnsmasq-base",
    "conntrack": "conntrack",
    "chromium": "chromium",
    "chromedriver": "chromium-driver",
    "wg": "wireguard-tools",
    "wireguard-go": "wireguard-go",
}
_DURATIONS = ("--durations=0", "--durations-min=3")  # list every test and fixture that takes 3 s or more
_RESULTS_DIRECTORY = ".cache/full-tier"  # in the checkout; one file per finished part
_SIMULATION_TEST = "tests/sim/test_simulation.py::test_invariants_hold"
_SIMULATION_SECONDS = 120
_NO_TESTS_SELECTED = 5  # pytest's exit code


@dataclass(frozen=True, slots=True)
class Step:
    """One run of a Python tool. `arguments` follow `python -m`; `background` runs it alongside the next step."""

    name: str
    arguments: tuple[str, ...]
    background: bool = False


@dataclass(frozen=True, slots=True)
class Result:
    """The exit code of a step and its wall-clock time in seconds.

    Attributes:
        skipped: Whether pytest skipped every test.
        notes: A line for each test that failed or was skipped.
        skip_reasons: The reason of each skipped test.
        commit: What a part of the full tier ran on, with `+` for uncommitted changes.
    """

    name: str
    code: int
    seconds: float
    skipped: bool = False
    notes: tuple[str, ...] = ()
    commit: str = ""
    skip_reasons: tuple[str, ...] = ()

    @property
    def failed(self) -> bool:
        return self.code not in (0, _NO_TESTS_SELECTED)


# Without --clean, a build could reuse cached pages and miss their broken links.
SITE_STEP = Step("docs", ("zensical", "build", "--strict", "--clean"))
CAN_BUILD_SITE = sys.version_info >= (3, 11)  # required by Zensical


def parts() -> list[str]:
    """Return the parts of the full tier: one per directory of tests in tests/e2e, and two that need no lab."""
    features = {module.parent.name for module in (RESOURCES_DIR / "tests/e2e").glob("*/test_*.py")}
    return [*sorted(features), EXTENDED, SIMULATION]


def default_steps(*, unit: bool, only: str) -> list[Step]:
    """Return the steps of the unit tier, followed by the smoke tests unless `unit` is set.

    `only` is a pytest -k expression. With one, the linter, the site build and the type checker do not run.
    """
    static_checks = [
        Step("lint", ("ruff", "check", ".")),
        Step("format", ("ruff", "format", "--check", ".")),
        *([SITE_STEP] if CAN_BUILD_SITE else []),
        Step("types", ("mypy",), background=True),
    ]
    steps = [] if only else static_checks
    steps.append(_pytest("unit", only, *_UNIT_PATHS, *_PARALLEL, "-rfE", "-m", "not slow"))
    if not unit:
        steps.append(_pytest("smoke", only, "tests/e2e", "-m", "smoke", "--verbose", "--durations=15"))
    return steps


def full_steps(names: Sequence[str], only: str) -> list[Step]:
    """Return one step per named part of the full tier. Raises InputError if a name is not a part."""
    known = parts()
    if unknown := [name for name in names if name not in known]:
        raise InputError(
            [f"--full {quote_value(name)}: unknown part" for name in unknown], f"choose from: {', '.join(known)}"
        )
    without_lab = {
        SIMULATION: (_SIMULATION_TEST, "--sim-seconds", str(_SIMULATION_SECONDS)),
        EXTENDED: (*_UNIT_PATHS, *_PARALLEL, "-m", "slow or hypothesis", "--hypothesis-profile", "explore"),
    }
    return [
        _pytest(name, only, *without_lab.get(name, (f"tests/e2e/{name}", "-m", "not smoke", "--verbose", *_DURATIONS)))
        for name in dict.fromkeys(names)
    ]


def _pytest(name: str, only: str, *arguments: str) -> Step:
    return Step(name, ("pytest", *arguments, *(("-k", only) if only else ())))


def run_steps(steps: Sequence[Step], *, keep_going: bool) -> list[Result]:
    """Run the steps in order. Stop after the first failure unless `keep_going` is set."""
    if not steps:
        return []
    first, *rest = steps
    results = _run_together(first, rest.pop(0)) if first.background and rest else [_run(first)]
    if not keep_going and any(result.failed for result in results):
        return results
    return results + run_steps(rest, keep_going=keep_going)


def run_parts(steps: Sequence[Step], *, resume: bool) -> list[Result]:
    """Run parts of the full tier and store each result. With `resume`, a part that has passed does not run again."""
    directory = RESOURCES_DIR / _RESULTS_DIRECTORY
    directory.mkdir(parents=True, exist_ok=True)
    files = {step: directory / f"{step.name}.json" for step in steps}
    if not resume:  # now, so that resuming this run cannot report the results of an earlier one
        for file in files.values():
            file.unlink(missing_ok=True)
    results = []
    for step, file in files.items():
        result = try_decode(Result, file.read_bytes()) if file.exists() else None
        if result is None or result.code or result.skipped:
            commit = read_label(RESOURCES_DIR)
            result = replace(_run(step), commit=commit)
            write_atomically(file, encode(result))
        results.append(result)
    return results


def _run(step: Step, output: int | None = None) -> Result:
    if step.arguments[0] != "pytest":
        return _run_process(step, output)
    # pytest also exits 0 if it skipped every test, so read the counts from its report.
    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory, "report.xml")
        result = _run_process(replace(step, arguments=(*step.arguments, f"--junitxml={report}")), output)
        return _with_report(result, report) if report.exists() else result


def _with_report(result: Result, report: Path) -> Result:
    """Add the failures and skips of a JUnit report. An expected failure counts as a test that ran."""
    cases = list(ElementTree.parse(report).iter("testcase"))  # noqa: S314  pytest wrote the file
    failures, skips, reasons = [], [], []
    for case in cases:
        if any(child.tag in ("failure", "error") for child in case):
            failures.append(f"failed: {case.get('classname')}::{case.get('name')}")
        elif (skip := case.find("skipped")) is not None and skip.get("type") != "pytest.xfail":
            skips.append(f"skipped: {case.get('name')}: {skip.get('message')}")
            reasons.append(skip.get("message", ""))
    return replace(
        result, skipped=result.code == 0 and len(skips) == len(cases), notes=(*failures, *skips), skip_reasons=tuple(reasons)
    )


def _run_process(step: Step, output: int | None) -> Result:
    if output is None:
        print_message(f"test: {step.name}")
    started = time.monotonic()
    env = {**os.environ, "PYTHONHASHSEED": "0"}  # the order of sets is the same in every run and every worker
    process = subprocess.Popen(
        [sys.executable, "-m", *step.arguments], cwd=RESOURCES_DIR, env=env, stdout=output, stderr=output
    )
    try:
        code = process.wait()
    except KeyboardInterrupt as interrupt:
        # Let pytest remove the lab and report the failures so far. Ctrl-C has already reached it through the terminal.
        if isinstance(interrupt, TerminationInterrupt):
            process.send_signal(signal.SIGINT)
        print_message(f"test: waiting for {step.name} to clean up; press Ctrl-C again to kill it")
        process.wait()
        raise
    finally:
        process.kill()
    return Result(step.name, code, time.monotonic() - started)


def _run_together(background: Step, foreground: Step) -> list[Result]:
    """Run both steps at once, and print the output of the background step afterwards."""
    with tempfile.TemporaryFile() as output, ThreadPoolExecutor(1) as pool:
        pending = pool.submit(_run, background, output.fileno())
        finished = _run(foreground)
        results = [pending.result(), finished]
        output.seek(0)
        print_message(f"test: {background.name}")
        print(output.read().decode("utf-8", "replace"), end="", flush=True)
    return results


def _install_test_programs() -> None:
    """Install missing programs where apt can be used. Parallel tests cannot do it, because apt allows one process."""
    path = f"{os.environ.get('PATH', '')}:/usr/sbin"
    missing = [package for program, package in _TEST_PROGRAMS.items() if shutil.which(program, path=path) is None]
    if missing and apt.can_install():
        apt.install_packages(missing, lambda text: print_message(f"test: {text}"))


def _summary_row(result: Result) -> list[str]:
    outcome = "FAIL" if result.failed else "no tests selected" if result.code else "SKIPPED" if result.skipped else "PASS"
    return [result.name, outcome, _minutes(result.seconds)]


def _minutes(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}:{rest:02}"


def _print_skips(results: Sequence[Result]) -> None:
    if reasons := Counter(reason for result in results for reason in result.skip_reasons):
        print(f"skipped tests: {reasons.total()}")
        print_table(["tests", "reason"], [[str(count), reason] for reason, count in reasons.most_common()])
        print()


def _print_full_summary(results: Sequence[Result]) -> None:
    for result in results:
        for note in result.notes:
            print(f"{result.name}: {note}")
    print(f"total time: {_minutes(sum(result.seconds for result in results))}\n")
    print_table(["part", "result", "time", "commit"], [[*_summary_row(result), result.commit] for result in results])


@command(
    help={
        "unit": "run only the linter, the type checker and the fast tests that need no lab",
        "full": (
            "run these parts of the full tier instead: --full volumes,hosts. Without a value: all parts (many hours). "
            f"The parts are {EXTENDED}, {SIMULATION} and the directories with tests in tests/e2e"
        ),
        "resume": "with --full: run only the parts that have not passed yet",
        "only": "run only the tests that match this pytest -k expression",
        "seed": "replay one simulation run and print its history",
    },
)
def test(c: Context, unit: bool = False, full: str = "", resume: bool = False, only: str = "", seed: int = -1) -> None:
    """Run the linters, unit tests and smoke tests. Replaces and removes the lab."""
    given = [flag for flag, used in (("--unit", unit), ("--full", full), ("--seed", seed >= 0)) if used]
    if only and seed >= 0:
        given.append("--only")
    if len(given) > 1:
        raise InputError([f"{' and '.join(given)} cannot be used together"], "run one at a time")
    runs_whole_parts = bool(full and not only)
    if resume and not runs_whole_parts:
        raise InputError(["--resume requires --full, without --only"], "inv test --full --resume")
    if seed >= 0:
        steps = [_pytest("replay", "invariants", "tests/sim/test_simulation.py", "-s", "-q", "--seed", str(seed))]
    elif full:
        steps = full_steps(parts() if full == "all" else parse_comma_list("--full", full), only)
    else:
        steps = default_steps(unit=unit, only=only)
    if any(argument.startswith("tests/e2e") for step in steps for argument in step.arguments):
        require_linux("run the tests that need no lab: ./inv test --unit")
    if seed < 0:
        _install_test_programs()
    results = run_parts(steps, resume=resume) if runs_whole_parts else run_steps(steps, keep_going=bool(full))
    print()
    if runs_whole_parts:
        _print_full_summary(results)
    else:
        _print_skips(results)
        print_table(["step", "result", "time"], [_summary_row(result) for result in results])
    empty = [result.code == _NO_TESTS_SELECTED for result in results]
    # --only may leave some steps without tests. Otherwise an empty step means that a marker or a path is wrong.
    if any(result.failed for result in results) or (all(empty) if only else any(empty)):
        raise Exit(code=1)
