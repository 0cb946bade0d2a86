"""Tests for computing a value in a child process. Each has its own interpreter, because a test runner may have threads."""

from __future__ import annotations

import subprocess
import sys

import pytest

from fabfile.common.resources import RESOURCES_DIR


@pytest.mark.parametrize(
    ("function", "block"),
    [
        ("os.getpid", "assert result() != os.getpid()"),
        ("lambda: 1 / 0", "unittest.TestCase().assertRaises(ZeroDivisionError, result)"),
        ("signal.pause", "pass"),
    ],
    ids=["result", "exception", "abandoned"],
)
def test_child_delivers_its_outcome_and_ends_with_the_block(function: str, block: str) -> None:
    code = f"""import os, signal, unittest
from fabfile.common.precompute import precomputed
with precomputed({function}) as result: {block}
print("once")"""
    assert subprocess.check_output([sys.executable, "-c", code], cwd=RESOURCES_DIR, timeout=60) == b"once\n"
