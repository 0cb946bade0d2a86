"""Tests for the output of image builds."""

from __future__ import annotations

from fabfile.artifacts.docker import printable_line


def test_only_colors_and_known_secrets_are_removed() -> None:
    line = "\x1b[91msecret NPM_TOKEN: not found, tried hunter2\x1b[0m"
    assert printable_line(line, {"KEY": "hunter2"}) == "secret NPM_TOKEN: not found, tried <KEY>"
