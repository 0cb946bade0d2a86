"""Static checks of all shell scripts: ShellCheck, and the rules that stop a truncated script from running.

A directory with a head.sh is a multi-part script, and `lib` holds parts that several scripts share. Each part is checked
separately, and the assembled script is checked like any other.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR, SCRIPTS_DIR
from fabfile.common.scripts import DIRECTORIES, FIRST_PART, LAST_PART, LIBRARY, load_shell_script
from tests.support.hosts.fake_programs import PATH_LINE
from tests.support.hosts.script_host import SHELLS

EXCLUDED_DIRS = {".git", ".venv", ".nexus", "node_modules", "__pycache__", ".mypy_cache", ".ruff_cache", ".pytest_cache"}
MAIN_CALL = 'main "$@"'
# Checks for unused or unset variables and unused functions need the complete script.
EXCLUDE_CROSS_PART_CHECKS = "--exclude=SC2034,SC2154,SC2329"
ASSIGNMENT = r"""[A-Za-z_]+=('[^']*'|"[^"`(]*"|[^\s'"`$;&|()<>]*)"""
SETTINGS = r"set -eu|umask [0-7]{3}|export [A-Z_]+( [A-Z_]+)*"


def shell_files() -> list[Path]:
    paths = [RESOURCES_DIR / "inv", *RESOURCES_DIR.glob(".ci/*")]
    for directory, dirs, names in os.walk(RESOURCES_DIR):
        dirs[:] = [d for d in dirs if d not in EXCLUDED_DIRS and not (Path(directory, d) / "pyvenv.cfg").exists()]
        paths += [Path(directory, name) for name in names if name.endswith(".sh")]
    return sorted(paths)


def path_params(paths: Iterable[Path]) -> list[object]:
    return [pytest.param(path, id=str(path.relative_to(RESOURCES_DIR))) for path in paths]


def script_text(path: Path) -> str:
    """Return a host script as it is sent to hosts, and any other file as it is on disk."""
    return load_shell_script(path.stem) if path.parent in DIRECTORIES else path.read_text()


MULTIPART_DIRS = sorted(path.parent for path in SCRIPTS_DIR.glob(f"*/{FIRST_PART}"))
PARTS = [path for path in shell_files() if any(path.is_relative_to(parent) for parent in (*MULTIPART_DIRS, LIBRARY))]
COMPLETE_SCRIPTS = [*(path for path in shell_files() if path not in PARTS), *MULTIPART_DIRS]
# These run only in PostgreSQL's images, whose own entrypoint needs Bash too. A dump must fail with any part of a pipe.
BASH_SCRIPTS = (RESOURCES_DIR / ".ci/run", *RESOURCES_DIR.glob("remote_agents/postgres/*.sh"))
POSIX_SCRIPTS = [path for path in COMPLETE_SCRIPTS if path not in BASH_SCRIPTS]
HOST_SCRIPTS = [path for path in COMPLETE_SCRIPTS if path.parent in DIRECTORIES]


def shellcheck(text: str, *options: str) -> tuple[str, int]:
    """Return the output and exit code of ShellCheck, which requirements-dev.lock installs next to the interpreter."""
    search_path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    program = shutil.which("shellcheck", path=search_path)
    assert program is not None
    result = subprocess.run([program, *options, "-"], input=text, capture_output=True, text=True, timeout=60, check=False)
    return result.stdout, result.returncode


def top_level_commands(text: str) -> list[str]:
    """Return the lines that a shell runs when it reads `text`: everything except comments and function definitions."""
    lines, in_function = [], False
    for line in text.splitlines():
        if in_function:
            in_function = line != "}"
        elif re.fullmatch(r"[a-z_]+\(\) \{", line):
            in_function = True
        elif line and not line.startswith("#") and not re.fullmatch(r"[a-z_]+\(\) \{ .*\}(\s+#.*)?", line):
            lines.append(line)
    assert not in_function
    return lines


@pytest.mark.parametrize("path", path_params(COMPLETE_SCRIPTS))
def test_script_passes_shellcheck(path: Path) -> None:
    # The digest of backup.sh is part of a database's spec, so it keeps an `rm` whose variable cannot be empty.
    options = ["--exclude=SC2115"] if path.name == "backup.sh" else []
    assert shellcheck(script_text(path), *options) == ("", 0)


@pytest.mark.slow
@pytest.mark.parametrize("path", path_params(PARTS))
def test_script_part_passes_shellcheck(path: Path) -> None:
    assert shellcheck(path.read_text(), "--shell=sh", EXCLUDE_CROSS_PART_CHECKS) == ("", 0)


@pytest.mark.parametrize("path", path_params(POSIX_SCRIPTS))
def test_script_is_posix_strict_and_calls_main_last(path: Path) -> None:
    """With `main "$@"` on the last line, a truncated script runs nothing."""
    lines = script_text(path).splitlines()
    assert lines[0] == "#!/bin/sh"
    assert next(line for line in lines if line and not line.startswith("#")) == "set -eu"
    assert lines[-1] == MAIN_CALL


@pytest.mark.parametrize("path", path_params(HOST_SCRIPTS))
def test_host_script_sets_path_before_first_function(path: Path) -> None:
    """sudo's secure_path may lack /usr/local/bin or /usr/sbin."""
    lines = script_text(path).splitlines()
    first = next(n for n, line in enumerate(lines) if re.match(r"[a-z_]+\(\) ", line))
    assert lines[:first].count(PATH_LINE) == 1
    assert any(re.fullmatch(r"export ([A-Z_]+ )*PATH", line) for line in lines[lines.index(PATH_LINE) : first])
    assert not [line for line in lines if line.startswith("PATH=") and line != PATH_LINE]


@pytest.mark.parametrize("path", path_params([*POSIX_SCRIPTS, *PARTS]))
@pytest.mark.parametrize("shell", SHELLS)
def test_script_syntax_is_valid_in_each_shell(path: Path, shell: str) -> None:
    result = subprocess.run([shell, "-n"], input=script_text(path).encode(), capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (0, b"")


@pytest.mark.parametrize("path", path_params(PARTS))
def test_script_part_starts_with_comment(path: Path) -> None:
    lines = path.read_text().splitlines()
    assert re.match(r"# (?!shellcheck)\w", lines[1 if path.name == FIRST_PART else 0])
    assert lines[0].startswith("#!") == (path.name == FIRST_PART)


@pytest.mark.parametrize("path", path_params(PARTS))
def test_script_part_runs_no_top_level_commands(path: Path) -> None:
    """Allowed outside functions: constant assignments, includes, the settings in head.sh, and the last line of main.sh."""
    allowed = f"{ASSIGNMENT}|{SETTINGS}" if path.name == FIRST_PART else ASSIGNMENT
    lines = top_level_commands(path.read_text())
    if path.name == LAST_PART:
        assert lines.pop() == MAIN_CALL
    assert [line for line in lines if not re.fullmatch(rf"{allowed}|@\w+\.sh@", line)] == []


@pytest.mark.parametrize("line", ["x=1 rm y", 'x="$(rm y)"', "x=`rm y`", "x=1; rm y", "rm y", "x=$(rm y)", "main"])
def test_assignment_pattern_does_not_match_commands(line: str) -> None:
    assert top_level_commands(f"f() {{\n  rm z\n}}\n{line}\n") == [line]
    assert not re.fullmatch(f"{ASSIGNMENT}|{SETTINGS}", line)


def test_script_names_are_unique() -> None:
    """`load_shell_script` searches several directories, so a duplicate would hide the other script."""
    names = [path.stem for path in HOST_SCRIPTS]
    assert sorted(names) == sorted(set(names))


@pytest.mark.parametrize("directory", path_params(MULTIPART_DIRS))
def test_assembled_script_is_independent_of_listing_order(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The order is head.sh, the other parts by name, then main.sh. Referenced scripts are embedded."""
    paths = {path.name: path for path in directory.rglob("*") if path.is_file()}
    assert len(paths) == sum(path.is_file() for path in directory.rglob("*")), "two parts have the same name"
    names = sorted(paths)
    middle = [name for name in names if name not in (FIRST_PART, LAST_PART)]
    expected = "\n".join(paths[name].read_text() for name in (FIRST_PART, *middle, LAST_PART))
    expected = expected.replace("@remove_routing.sh@\n", (LIBRARY / "remove_routing.sh").read_text())
    assert all(name.endswith(".sh") and not name.startswith(".") for name in names)
    for order in (sorted, lambda paths: sorted(paths, reverse=True)):
        with monkeypatch.context() as patch:
            for listing in ("rglob", "iterdir"):
                patch.setattr(Path, listing, reordered(getattr(Path, listing), order))
            for _ in range(2):
                load_shell_script.cache_clear()
                assert load_shell_script(directory.name) == expected


def reordered(
    listing: Callable[..., Iterable[Path]], order: Callable[[Iterable[Path]], list[Path]]
) -> Callable[..., list[Path]]:
    """Wrap the Path method `listing` so that it returns its results in the given order."""
    return lambda *args: order(listing(*args))
