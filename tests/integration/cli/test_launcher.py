"""The ./inv launcher, in a copy of the checkout: first-run setup, isolation, and missing prerequisites."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from importlib.metadata import requires
from pathlib import Path
from shlex import quote

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from fabfile.common.resources import RESOURCES_DIR

# The only programs that the launcher may rely on. Python and apt-get are not among them.
TOOLS = ("sh", "dirname", "cmp", "flock", "id", "rm", "cp", "mv", "mkdir", "chmod", "cat")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """The top-level files of a checkout, in a directory whose name contains a space."""
    target = tmp_path / "nexus ops"
    target.mkdir()
    for name in ("inv", "tasks.py", "requirements.lock", "requirements-dev.lock", "hosts.yml"):
        shutil.copy2(RESOURCES_DIR / name, target / name)
    return target


@pytest.fixture
def minimal_path(tmp_path: Path) -> Path:
    """A directory for PATH with the basic tools and no Python."""
    directory = tmp_path / "bin"
    directory.mkdir()
    for name in TOOLS:
        executable = shutil.which(name)
        if executable:
            (directory / name).symlink_to(executable)
    return directory


def make_ready(checkout: Path) -> None:
    """Add the packages, and a complete .venv that runs the current interpreter."""
    for name in ("fabfile", "remote_agents", "templates"):
        shutil.copytree(RESOURCES_DIR / name, checkout / name)  # includes the bytecode, which takes seconds to compile
    (checkout / ".venv/bin").mkdir(parents=True)
    write_program(checkout / ".venv/bin/python", f'exec {quote(sys.executable)} "$@"')
    shutil.copy(checkout / "requirements.lock", checkout / ".venv/.stamp")


def write_program(path: Path, body: str) -> None:
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)


def inv(
    checkout: Path, *args: str, path: Path | None = None, cwd: Path | None = None, **variables: str
) -> subprocess.CompletedProcess[str]:
    env = {"PATH": str(path) if path else os.environ["PATH"], "HOME": str(checkout), "LANG": "C.UTF-8", **variables}
    return subprocess.run(
        [checkout / "inv", *args],
        cwd=cwd or checkout,
        env=env,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        stdin=subprocess.DEVNULL,
    )


@pytest.mark.slow
def test_help_and_list_work_from_any_directory(checkout: Path, tmp_path: Path) -> None:
    """Once .venv exists, the launcher prints nothing and creates no file."""
    make_ready(checkout)
    result = inv(checkout, "--help", cwd=tmp_path)
    assert (result.returncode, result.stderr) == (0, "")
    assert "Usage: inv" in result.stdout
    listed = inv(checkout, "--list", cwd=tmp_path)
    assert (listed.returncode, listed.stderr) == (0, "")
    assert " deploy " in listed.stdout
    assert inv(checkout, cwd=tmp_path).stdout == result.stdout
    assert not (checkout / ".venv.lock").exists()


def test_the_command_table_imports_no_test_tools() -> None:
    """The developer commands are registered on every start, also where pytest is not installed."""
    code = "import sys, tasks; print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", code], cwd=RESOURCES_DIR, capture_output=True, text=True, check=True)
    loaded = {name for name in result.stdout.split() if name.split(".")[0] in ("tests", "pytest", "hypothesis")}
    assert loaded == {"tests", "tests.commands", *(f"tests.commands.{n}" for n in ("bench", "docs", "release", "testing"))}


def test_arguments_are_passed_unchanged_to_an_isolated_python(checkout: Path) -> None:
    make_ready(checkout)
    write_program(checkout / ".venv/bin/python", "printf '%s\\n' \"$@\"; exit 7")
    result = inv(checkout, "a b", "*", "", "it's")
    assert result.stdout.splitlines() == ["-I", str(checkout / "fabfile/__main__.py"), "a b", "*", "", "it's"]
    assert result.returncode == 7


def plant_modules(directory: Path) -> Path:
    """Create files that shadow standard, third-party and project modules, and that record being imported."""
    names = {
        *sys.stdlib_module_names,
        "sitecustomize",
        "usercustomize",
        "invoke",
        "fabric",
        "paramiko",
        "yaml",
        "rich",
        "jinja2",
        "consul",
        "tasks",
        "fabfile",
        "tests",
        "nexus_ops",
        ".invoke",
    }
    directory.mkdir(exist_ok=True)
    for name in names:
        if not (directory / f"{name}.py").exists() and not (directory / name).is_dir():
            (directory / f"{name}.py").write_text(f"open({str(directory / 'ran')!r}, 'a').write({name!r} + ' ')\n")
    return directory


HOSTS = "cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager, worker]}}\n"
SERVICES = "services: {web: {command: run, port: 8080}}\n"
# Imports every module, including the commands, which are loaded on demand.
IMPORT_ALL = """
import importlib, pkgutil, sys, fabfile, random, invoke
for module in pkgutil.walk_packages(fabfile.__path__, "fabfile."):
    importlib.import_module(module.name)
"""


@pytest.mark.slow
@pytest.mark.parametrize("beside", ["hosts.yml", "inv"])
def test_python_files_in_the_current_directory_are_not_imported(checkout: Path, tmp_path: Path, beside: str) -> None:
    """This includes the checkout itself, and directories on PYTHONPATH."""
    make_ready(checkout)
    directory = plant_modules(checkout if beside == "inv" else tmp_path / "operators")
    (directory / "hosts.yml").write_text(HOSTS)
    (directory / "services.yml").write_text(SERVICES)
    (directory / "invoke.yaml").write_text("tasks: {executor_class: random.Executor}\n")
    for args in (["--list"], ["status"], ["plan", "--json"], ["chaos.list"], ["service.keys"], ["secrets.export", "/x"]):
        result = inv(
            checkout, *args, cwd=directory, PYTHONPATH=f":.:{directory}", PYTHONSTARTUP=str(directory / "random.py")
        )
        assert "Traceback" not in result.stderr
        assert result.stdout or "error: " in result.stderr
    script = checkout / "fabfile/__main__.py"
    script.write_text(script.read_text().partition("if __name__")[0] + IMPORT_ALL)
    assert inv(checkout, cwd=directory).stderr == ""
    assert not (directory / "ran").exists(), (directory / "ran").read_text()


@pytest.mark.slow_variants
@pytest.mark.parametrize("text", ["a: [", "run: 7\n", "tasks: {executor_class: os.Nothing}\n", "\0"])
def test_invoke_configuration_is_ignored(checkout: Path, tmp_path: Path, text: str) -> None:
    """No command needs Invoke's files or variables, so a broken one must not block a command."""
    make_ready(checkout)
    for name in (".invoke.yaml", "invoke.yaml", ".invoke.json", "invoke.json"):
        (checkout / name).write_text(text)
    runtime = str(checkout / "invoke.yaml")
    variables = {"INVOKE_TASKS_EXECUTOR_CLASS": "os.x", "INVOKE_RUN_DRY": "x"}
    result = inv(checkout, "chaos.list", cwd=checkout, INVOKE_RUNTIME_CONFIG=runtime, **variables)
    assert (result.returncode, result.stderr) == (0, "")
    assert inv(checkout, "--config", "x", "plan").stderr.startswith("error: inv --config: unknown option")


def test_missing_python_is_reported_and_leaves_no_venv(checkout: Path, minimal_path: Path) -> None:
    result = inv(checkout, "--help", path=minimal_path)
    assert (result.returncode, result.stdout) == (1, "")
    assert "inv: Python 3.15 or newer was not found\nhint: " in result.stderr
    assert "NEXUS_PYTHON=" in result.stderr
    assert "Traceback" not in result.stderr
    assert not (checkout / ".venv").exists()


def test_python_older_than_3_15_is_not_used(checkout: Path, minimal_path: Path) -> None:
    write_program(minimal_path / "python3", "exit 1")
    result = inv(checkout, "--help", path=minimal_path)
    assert result.returncode == 1
    assert "Python 3.15 or newer was not found" in result.stderr


FAKE_PYTHON = """
case "$*" in
  *version_info*) exit 0 ;;
  -V) echo 'Python 3.15.0' ;;
  "-I -m venv "*) mkdir -p "$4/bin"; cp "$0" "$4/bin/python" ;;
  "-I -m pip "*) PIP ;;
  *) printf 'ran %s\\n' "$*" ;;
esac
"""


def test_first_run_creates_the_venv_and_later_runs_are_quiet(checkout: Path, minimal_path: Path) -> None:
    write_program(minimal_path / "python3", FAKE_PYTHON.replace("PIP", "exit 0"))
    first = inv(checkout, "plan", path=minimal_path)
    assert (first.returncode, first.stdout) == (0, f"ran -I {checkout}/fabfile/__main__.py plan\n")
    assert "creating .venv with Python 3.15.0" in first.stderr
    assert (checkout / ".venv/.stamp").read_bytes() == (checkout / "requirements.lock").read_bytes()
    second = inv(checkout, "plan", path=minimal_path)
    assert (second.stdout, second.stderr) == (first.stdout, "")


@pytest.mark.parametrize("command", ["test", "docs", "bench.postgres"])
def test_development_tools_are_installed_only_when_needed(checkout: Path, minimal_path: Path, command: str) -> None:
    write_program(minimal_path / "python3", FAKE_PYTHON.replace("PIP", 'echo "$*" >>pip.log'))

    def installed_after(*args: str) -> list[str]:
        assert inv(checkout, *args, path=minimal_path).returncode == 0
        return re.findall(r"--no-deps --require-hashes -r .*/(.*)", (checkout / "pip.log").read_text())

    assert installed_after("service.logs", command) == ["requirements.lock"]
    assert installed_after(command, "--help") == ["requirements.lock"]
    assert installed_after(command) == ["requirements.lock", "requirements-dev.lock"]
    assert installed_after(command) == ["requirements.lock", "requirements-dev.lock"]


def locked(name: str) -> dict[str, str]:
    """Return the versions of a lock file by package, and check that each has an exact version and hashes."""
    entries = [line for line in (RESOURCES_DIR / name).read_text().replace("\\\n", "").splitlines() if "#" not in line]
    assert [entry for entry in entries if not re.fullmatch(r"\S+==.+?( +--hash=sha256:[0-9a-f]{64})+", entry)] == []
    return {canonicalize_name(package): version for package, version in (e.split()[0].split("==") for e in entries)}


def test_runtime_lock_has_only_the_runtime_dependencies() -> None:
    declared = (RESOURCES_DIR / "pyproject.toml").read_text().partition("\ndependencies = [")[2].partition("\n]")[0]
    pending, needed = re.findall(r'^  "(.+?)"', declared, re.MULTILINE), set()
    while pending:
        requirement = Requirement(pending.pop())
        name = canonicalize_name(requirement.name)
        oldest = {"extra": "", "python_version": "3.15", "python_full_version": "3.15.0"}
        if name not in needed and (requirement.marker is None or requirement.marker.evaluate(oldest)):
            needed.add(name)
            pending += requires(name) or []
    runtime, dev = locked("requirements.lock"), locked("requirements-dev.lock")
    assert runtime.keys() == needed
    assert all(dev.get(name, version) == version for name, version in runtime.items())


def test_failed_installation_is_retried_on_the_next_run(checkout: Path, minimal_path: Path) -> None:
    write_program(minimal_path / "python3", FAKE_PYTHON.replace("PIP", "exit 1"))
    result = inv(checkout, "plan", path=minimal_path)
    assert (result.returncode, result.stdout) == (1, "")
    assert "failed to install" in result.stderr
    assert "run ./inv again" in result.stderr
    assert not (checkout / ".venv/.stamp").exists()
    write_program(minimal_path / "python3", FAKE_PYTHON.replace("PIP", "exit 0"))
    assert inv(checkout, "plan", path=minimal_path).returncode == 0


def test_changed_lock_file_recreates_the_venv(checkout: Path, minimal_path: Path) -> None:
    write_program(minimal_path / "python3", FAKE_PYTHON.replace("PIP", "exit 0"))
    inv(checkout, "plan", path=minimal_path)
    (checkout / ".venv/old").touch()
    (checkout / "requirements.lock").write_text("# other\n")
    assert "creating .venv" in inv(checkout, "plan", path=minimal_path).stderr
    assert not (checkout / ".venv/old").exists()


@pytest.mark.slow_variants
@pytest.mark.parametrize("home", ["/dev/null", "here", "~"])
def test_home_that_is_not_a_directory_is_reported(checkout: Path, home: str) -> None:
    """Invoke looks for its configuration there and would print a traceback, so both entry points check first."""
    make_ready(checkout)
    env = {"PATH": os.environ["PATH"], "HOME": home, "PYTHONPATH": str(RESOURCES_DIR)}
    for argv in ([str(checkout / "inv"), "plan"], [sys.executable, "-m", "fabfile.cli.program", "plan"]):
        result = subprocess.run(argv, cwd=checkout, env=env, capture_output=True, text=True, timeout=60, check=False)
        assert (result.returncode, result.stdout) == (1, "")
        assert f"HOME: {home} is not a directory" in result.stderr.replace('"', "")
        assert "hint: export HOME=DIR" in result.stderr
