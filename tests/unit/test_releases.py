"""The version, the changelog and the recorded release commits agree. These tests need no Git history."""

from __future__ import annotations

import re

from fabfile.common.version import VERSION
from tests.support.toolkit_releases import RELEASE_COMMITS, ROOT


def changelog_versions() -> list[str]:
    """Return the released versions, newest first."""
    return re.findall(r"(?m)^## \[(\d+\.\d+\.\d+)\] - \d{4}-\d\d-\d\d$", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))


def test_version_is_the_newest_release_or_a_later_dev_version() -> None:
    newest = changelog_versions()[0]
    if VERSION.endswith(".dev0"):
        assert [int(part) for part in VERSION.split(".")[:3]] > [int(part) for part in newest.split(".")]
    else:
        assert newest == VERSION


def test_every_release_has_a_full_commit_hash() -> None:
    released = set(changelog_versions())
    # A release commit cannot contain its own hash, so the current version may be missing.
    assert released - {VERSION} <= RELEASE_COMMITS.keys()
    for commit in RELEASE_COMMITS.values():
        assert re.fullmatch(r"[0-9a-f]{40}", commit)
