"""Tests for detecting that a newer kernel is installed than the one that is running."""

from __future__ import annotations

import pytest

from fabfile.session.facts.diagnostics import find_newer_kernel


@pytest.mark.parametrize(
    ("running", "installed", "newer"),
    [
        ("6.1.0-18-amd64", ["6.1.0-18-amd64", "6.1.0-21-amd64"], "6.1.0-21-amd64"),
        ("6.1.0-9-amd64", ["6.1.0-9-amd64", "6.1.0-10-amd64"], "6.1.0-10-amd64"),
        ("6.12.43+deb13-amd64", ["6.12.43+deb13-amd64", "6.12.48+deb13-amd64"], "6.12.48+deb13-amd64"),
        ("5.15.0-105-generic", ["5.15.0-105-generic", "5.15.0-88-generic"], ""),
        ("6.1.0-21-cloud-amd64", ["6.1.0-21-amd64", "6.1.0-21-cloud-amd64"], ""),  # same version, different flavor
        ("6.18.3", ["6.1.0-21-amd64"], ""),  # a container, or a kernel from the cloud provider
        ("6.18.3", [], ""),
        ("", [], ""),
    ],
)
def test_newer_kernel_is_found_only_if_running_kernel_is_packaged(running: str, installed: list[str], newer: str) -> None:
    assert find_newer_kernel(running, installed) == newer
