"""Check out released versions of the toolkit for upgrade tests."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

# Full hashes instead of tags, which can move and are not always fetched.
RELEASE_COMMITS = {
    "0.3.0": "326de56e2fba792741af980ebd7cc5f28702ff4a",
    "0.4.0": "e93f862cd21655ca94b0f6a69114f69ea9ba9682",
    "0.5.0": "263de9cbbc29344f8577bb44d33c87d4ec0e10d9",
    "0.6.0": "7c19b5e1f4a3280494c570e39c3670b3fdbc7587",
    "0.7.0": "b1f9adc91928c3f14de8280d9219ea82341bf48d",
    "0.8.0": "2c8a2de7fcf4634d638908a70e4b2f26278d82f3",
}
# Development versions from before the first release, whose clusters are refused but whose backups still restore.
BEFORE_FORMATS = "39f0c0e9d4592fdb7545cefbbc4d89481f8742c5"
BEFORE_REPOSITORIES = "66191d78253b87c09abd1988ee72cd11e771217b"


def git(*arguments: str) -> str:
    """Run Git in this checkout and return its output. Raises CalledProcessError if it fails."""
    return subprocess.run(["git", *arguments], cwd=ROOT, text=True, capture_output=True, check=True).stdout.strip()


@contextmanager
def checked_out(commit: str, directory: Path) -> Iterator[Path]:
    """Check out `commit` in the new `directory` for the duration of the block.

    Skips the test if the commit is missing, as in a shallow clone. Use it only in the full tier.
    """
    try:
        git("cat-file", "-e", f"{commit}^{{commit}}")
    except subprocess.CalledProcessError, FileNotFoundError:
        pytest.skip(f"commit {commit} is not in this checkout; run `git fetch --unshallow`")
    git("worktree", "add", "--detach", str(directory), commit)
    try:
        yield directory
    finally:
        git("worktree", "remove", "--force", str(directory))
