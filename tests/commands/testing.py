"""The `test` command and its tiers. CONTRIBUTING.md describes them."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from xml.etree import ElementTree

from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.atomic_write import write_atomically
from fabfile.common.errors import InputError, NexusError
from fabfile.common.formatting import format_file_timestamp, quote_value
from fabfile.common.resources import RESOURCES_DIR
from fabfile.lab import apt, nodes
from fabfile.lab.requirements import require_linux
from fabfile.session.console.command import command
from fabfile.session.console.options import parse_comma_list
from fabfile.session.console.output import confirm, print_message, print_table
from fabfile.session.console.signals import TerminationInterrupt
from fabfile.session.workspace.git import read_label
from nexus_agents.protocol.codec import encode, try_decode
from tests.commands.release import LEASE_TEST, PAGE, group_tests, parse_tests

SIMULATION = "simulation"
EXTENDED = "extended"
LEASE = "lease"
DEFAULT_PARTS = ("lint", "format", "types", "unit", "smoke")
FURTHER_CI_PARTS = ("docs", "integration", "headline", LEASE)  # .ci/run names them too
_UNIT_PATH = "tests/unit"
_INTEGRATION_PATHS = ("tests/sim", "tests/integration")
_CORES = os.cpu_count() or 1
# Programs without which some tests are skipped, and their Debian packages.
_TEST_PROGRAMS = {
    "ssh": "openssh-client",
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
# In the checkout, but not in .cache, which the site's build erases.
_RESULTS_DIRECTORY = ".test-results/parts"  # one file per finished part
_REPORTS_DIRECTORY = ".test-results/reports"  # one JUnit file per run of pytest, with the time of each test
_SIMULATION_TEST = "tests/sim/test_simulation.py::test_invariants_hold"
_SIMULATION_SECONDS = 120
_NO_TESTS_SELECTED = 5  # pytest's exit code


@dataclass(frozen=True, slots=True)
class Step:
    """One run of a Python tool.

    Attributes:
        arguments: What follows `python -m`.
        background: Whether it runs alongside the next step.
        variables: Environment variables, as pairs of name and value.
        forbids_skips: Whether a skipped test fails the step.
    """

    name: str
    arguments: tuple[str, ...]
    background: bool = False
    variables: tuple[tuple[str, str], ...] = ()
    forbids_skips: bool = False

    @property
    def uses_lab(self) -> bool:
        return any(argument.startswith("tests/e2e") for argument in self.arguments)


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


def _all_steps(only: str = "") -> dict[str, Step]:
    """Return the parts of the full tier by name, the fast ones first. `only` is a pytest -k expression.

    With one, the linter, the site build and the type checker are omitted.
    """
    static_checks = [
        Step("lint", ("ruff", "check", ".")),
        Step("format", ("ruff", "format", "--check", ".")),
        Step("types", ("mypy",), background=True),
        SITE_STEP,
    ]
    features = sorted({module.parent.name for module in (RESOURCES_DIR / "tests/e2e").glob("*/test_*.py")})
    waiting = _parallel(2 * _CORES)  # many of these tests wait for a subprocess, which would leave the cores partly idle
    tests = {
        "unit": (_UNIT_PATH, *_parallel(_CORES), "-rfE", "-m", "not slow"),
        "integration": (*_INTEGRATION_PATHS, *waiting, "-rfE", "-m", "not slow"),
        "smoke": ("tests/e2e", "-m", "smoke", "--verbose", "--durations=15"),
        **{name: (f"tests/e2e/{name}", "-m", "not smoke", "--verbose", *_DURATIONS) for name in features},
        LEASE: (LEASE_TEST, "--verbose"),
        EXTENDED: (*_INTEGRATION_PATHS, _UNIT_PATH, *waiting, "-m", "slow or hypothesis", "--hypothesis-profile", "explore"),
        SIMULATION: (_SIMULATION_TEST, "--sim-seconds", str(_SIMULATION_SECONDS)),
    }
    steps = {step.name: step for step in ([] if only else static_checks)}
    steps |= {name: _pytest(name, only, *arguments) for name, arguments in tests.items()}
    # The systemd of Debian 13 leaves a unit in other states than the lab's default, Debian 12.
    steps[LEASE] = replace(steps[LEASE], variables=(("NEXUS_TEST_DEBIAN", "13"),))
    return steps


def parts() -> list[str]:
    """Return the names of the full tier's parts."""
    return list(_all_steps())


def default_steps(*, unit: bool, only: str) -> list[Step]:
    """Return the steps of the unit tier or, unless `unit` is set, of the default tier."""
    return full_steps(["lint", "format", "unit"] if unit else DEFAULT_PARTS, only)


def release_steps(only: str) -> list[Step]:
    """Return the steps of CI, and one for each group of further lab tests. No lab test may be skipped."""
    steps = full_steps([*DEFAULT_PARTS, *FURTHER_CI_PARTS], only)
    for group, tests in group_tests(parse_tests(PAGE.read_text(encoding="utf-8"))).items():
        steps.append(_pytest(f"release-{group}", only, *tests, "--verbose", *_DURATIONS))
    no_options = ("PYTEST_ADDOPTS", "")  # these could deselect tests
    return [replace(step, forbids_skips=step.uses_lab, variables=(*step.variables, no_options)) for step in steps]


def full_steps(names: Sequence[str], only: str) -> list[Step]:
    """Return one step per named part of the full tier. Raises InputError if a name is not a part."""
    known, steps = parts(), _all_steps(only)
    if unknown := [name for name in names if name not in (*known, SITE_STEP.name)]:
        raise InputError(
            [f"--full {quote_value(name)}: unknown part" for name in unknown], f"choose from: {', '.join(known)}"
        )
    return [steps[name] for name in dict.fromkeys(names) if name in steps]


def _parallel(workers: int) -> tuple[str, ...]:
    return ("-n", str(min(workers, 8)), "--dist", "loadfile", "--no-loadscope-reorder")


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


def _run(step: Step) -> Result:
    if step.arguments[0] != "pytest":
        return _run_process(step)
    # pytest also exits 0 if it skipped every test, so read the counts from its report.
    report = RESOURCES_DIR / _REPORTS_DIRECTORY / f"{format_file_timestamp(time.time())}-{step.name}.xml"
    result = _run_process(replace(step, arguments=(*step.arguments, f"--junitxml={report}")))
    if report.exists():
        result = _with_report(result, report)
    return replace(result, code=1) if step.forbids_skips and result.skip_reasons else result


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


@contextmanager
def _started(step: Step, output: int | None = None) -> Iterator[subprocess.Popen[bytes]]:
    env = {**os.environ, "PYTHONHASHSEED": "0"}  # the order of sets is the same in every run and every worker
    env |= step.variables
    process = subprocess.Popen(
        [sys.executable, "-m", *step.arguments], cwd=RESOURCES_DIR, env=env, stdout=output, stderr=output
    )
    try:
        yield process
    finally:
        process.kill()


def _wait(step: Step, process: subprocess.Popen[bytes]) -> Result:
    started = time.monotonic()
    return Result(step.name, process.wait(), time.monotonic() - started)


def _run_process(step: Step) -> Result:
    print_message(f"test: {step.name}")
    with _started(step) as process:
        try:
            return _wait(step, process)
        except KeyboardInterrupt as interrupt:
            # Let pytest remove the lab and report the failures so far. Ctrl-C has already reached it through the terminal.
            if isinstance(interrupt, TerminationInterrupt):
                process.send_signal(signal.SIGINT)
            print_message(f"test: waiting for {step.name} to clean up; press Ctrl-C again to kill it")
            process.wait()
            raise


def _run_together(background: Step, foreground: Step) -> list[Result]:
    """Run both steps at once, and print the output of the background step afterwards."""
    with tempfile.TemporaryFile() as output, ThreadPoolExecutor(1) as pool, _started(background, output.fileno()) as process:
        pending = pool.submit(_wait, background, process)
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


def _remove_lab_in_use(yes: bool) -> None:
    """Ask before removing a lab that the user has started. Raises RefusedError unless that is confirmed."""
    if root := nodes.find_lab_in_use():
        print_message("The tests need the addresses of the lab that ./inv demo or ./inv lab.up started.")
        print_message("To keep that lab, run only the tests without hosts: ./inv test --unit")
        confirm("Remove the lab with all its data?", yes, recorded=False)
        nodes.down(lambda text: print_message(f"lab: {text}"), root)
        nodes.remove_cluster_state(root)


def _read_clean_commit() -> str:
    """Return the checkout's commit. Raises NexusError without one, or if files have been edited."""
    commit = read_label(RESOURCES_DIR)
    if not commit or commit.endswith("+"):
        raise NexusError("--release tests one commit, but the checkout differs from it", "commit your changes first")
    return commit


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


def _print_other_tiers(*, unit: bool) -> None:
    print(f"\nEach test's time is in {_REPORTS_DIRECTORY}.\n")
    rows = [["types and smoke tests", "./inv test"]] if unit else []
    rows.append(["the rest of CI", f"./inv test --full {','.join(FURTHER_CI_PARTS)}"])
    rows += [["the tests of a release", "./inv test --release"], ["all lab tests", "./inv test --full"]]
    print_table(["not run", "command"], rows)


@command(
    help={
        "unit": "run only the linter and the unit tests, which start no server",
        "release": "run CI, and a lab test for each guarantee and each step that deletes data (two hours)",
        "full": (
            "run these parts of the full tier instead: --full volumes,hosts. Without a value: all parts (many hours). "
            f"The parts are lint, format, types, docs, unit, integration, smoke, {LEASE}, {EXTENDED}, {SIMULATION} "
            "and the directories with tests in tests/e2e"
        ),
        "resume": "with --full: run only the parts that have not passed yet",
        "only": "run only the tests that match this pytest -k expression",
        "seed": "replay one simulation run and print its history",
    },
)
def test(
    c: Context,
    unit: bool = False,
    release: bool = False,
    full: str = "",
    resume: bool = False,
    only: str = "",
    seed: int = -1,
    yes: bool = False,
) -> None:
    """Run the linters, unit tests and smoke tests. Asks before it removes your lab."""
    tiers = {"--unit": unit, "--release": release, "--full": bool(full), "--seed": seed >= 0}
    given = [flag for flag, used in tiers.items() if used]
    if only and seed >= 0:
        given.append("--only")
    if len(given) > 1:
        raise InputError([f"{' and '.join(given)} cannot be used together"], "run one at a time")
    is_long = bool(full or release)
    runs_whole_parts = is_long and not only
    if resume and (release or not runs_whole_parts):
        raise InputError(["--resume requires --full, without --only"], "inv test --full --resume")
    if seed >= 0:
        steps = [_pytest("replay", "invariants", "tests/sim/test_simulation.py", "-s", "-q", "--seed", str(seed))]
    elif release:
        steps = release_steps(only)
    elif full:
        steps = full_steps(parts() if full == "all" else parse_comma_list("--full", full), only)
    else:
        steps = default_steps(unit=unit, only=only)
    release_commit = _read_clean_commit() if release and not only else None
    kept_lab: list[Result] = []
    if any(step.uses_lab for step in steps):
        require_linux("run the tests that need no lab: ./inv test --full unit,integration")
        if is_long or yes or sys.stdin.isatty():
            _remove_lab_in_use(yes)
        elif nodes.find_lab_in_use():
            steps = [step for step in steps if step.name != "smoke"]
            kept_lab = [Result("smoke", 0, 0, skipped=True)]
    if seed < 0 and not unit:
        _install_test_programs()
    results = run_parts(steps, resume=resume) if runs_whole_parts else run_steps(steps, keep_going=is_long)
    print()
    if runs_whole_parts:
        _print_full_summary(results)
    else:
        _print_skips(results)
        print_table(["step", "result", "time"], [_summary_row(result) for result in (*results, *kept_lab)])
    if kept_lab:
        print("\nThe smoke tests did not run, because they would remove your lab.\nTo run them: ./inv test --yes")
    if not is_long and seed < 0:
        _print_other_tiers(unit=unit)
    if release_commit and {read_label(RESOURCES_DIR), *(result.commit for result in results)} != {release_commit}:
        raise NexusError("the checkout changed during the run", "run ./inv test --release again, in a clone of its own")
    empty = [result.code == _NO_TESTS_SELECTED for result in results]
    # --only may leave some steps without tests. Otherwise an empty step means that a marker or a path is wrong.
    if any(result.failed for result in results) or (all(empty) if only else any(empty)):
        raise Exit(code=1)
