"""tests/conftest.py isolates tests from the way pytest was started."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import RAM_DISK, ram_disk_is_usable

LAUNCHER = """
import os, signal, sys
for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
    signal.signal(number, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.umask(0o077)
os.execv(sys.executable, [sys.executable, "-m", "pytest", *sys.argv[1:]])
"""

INNER_TESTS = """
import os, signal, subprocess, time
from hypothesis import settings

PER_TEST = settings(max_examples=7)

def test_children_receive_signals():
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        assert subprocess.run(["sh", "-c", f"ulimit -c 0; kill -{number:d} $$"]).returncode == -number

def test_pytest_survives_a_hangup():
    signal.raise_signal(signal.SIGHUP)

def test_environment(tmp_path):
    os.symlink(tmp_path, "inner_tmp")
    assert os.umask(0o022) == 0o022
    assert time.localtime(0).tm_hour == 0
    assert not {"COLUMNS", "LC_ALL", "SSH_AUTH_SOCK"} & set(os.environ)
    assert os.environ["NEXUS_LAB_KEEP"] == "1"

def test_hypothesis():
    repeatable = os.environ["EXPECTED_PROFILE"] == "repeatable"
    assert (PER_TEST.derandomize, PER_TEST.database is None, PER_TEST.deadline) == (repeatable, repeatable, None)
"""


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("options", "profile"), [(["-n", "1"], "repeatable"), (["--hypothesis-profile", "explore"], "explore")]
)
def test_inherited_process_state_is_reset(tmp_path: Path, options: list[str], profile: str) -> None:
    shutil.copy(Path(__file__).parents[1] / "conftest.py", tmp_path)
    (tmp_path / "test_inner.py").write_text(INNER_TESTS)
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env.update(TZ="JST-9", COLUMNS="70", LC_ALL="C", SSH_AUTH_SOCK="/agent", CI="true", NEXUS_LAB_KEEP="1")
    env.update(EXPECTED_PROFILE=profile, PYTHONPATH=str(Path(__file__).parents[2]))  # conftest.py loads a plugin from tests
    argv = [sys.executable, "-c", LAUNCHER, *options]
    result = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "4 passed" in result.stdout
    if "-n" in options and ram_disk_is_usable():
        inner_tmp = (tmp_path / "inner_tmp").readlink()
        assert inner_tmp.is_relative_to(RAM_DISK)
        assert not inner_tmp.exists()
