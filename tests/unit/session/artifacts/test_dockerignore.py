"""Tests for detecting whether a .dockerignore excludes the state directory."""

import pytest

from fabfile.session.artifacts.dockerignore import is_excluded


@pytest.mark.parametrize("text", [".nexus", "/.nexus/", "./.nexus/*", "**/.nexus", ".*", "*\n!src/**", ".nexus/prod/**"])
def test_matching_pattern_excludes_state_directory(text: str) -> None:
    assert is_excluded(text, (".nexus", "prod"))


@pytest.mark.parametrize("text", ["", ".", "#*", "prod", ".nexus/dev", "**/*.json", "*\n!**/*.json", "*\n!.nexus/prod/a"])
def test_partial_or_unrelated_pattern_does_not_exclude_state_directory(text: str) -> None:
    assert not is_excluded(text, (".nexus", "prod"))
