"""Tests for the rendered firewall rules: nftables, ufw and coexistence with other firewalls.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest

from fabfile.session.facts.paths import (
    FIREWALL_RULES_FILE,
)
from tests.unit.deploy.desired.test_firewall import V4, V6, each_host, file_text, firewall


@cache
def nft() -> str | None:
    """Return the path of nft, or None if it is not installed or not permitted to run."""
    path = shutil.which("nft") or next((p for p in ("/usr/sbin/nft", "/sbin/nft") if Path(p).exists()), None)
    if path is None:
        return None
    table = "table inet nexus_probe { }\n"
    result = subprocess.run([path, "-c", "-f", "-"], input=table, text=True, capture_output=True)
    return None if result.returncode else path


def nft_errors(rule_set: str) -> str:
    """Check the rules with nft without loading them. Return its errors, or "" if they are valid."""
    program = nft()
    if program is None:
        pytest.skip("nft is not installed, or may not be run here")
    result = subprocess.run([program, "-c", "-f", "-"], input=rule_set, text=True, capture_output=True)
    return result.stderr if result.returncode else ""


@pytest.mark.linux
@each_host
@pytest.mark.parametrize("admin", [(), V4, V6, V4 + V6, ("0.0.0.0/0", "::/0")])
def test_nft_accepts_rendered_rules(name: str, admin: tuple[str, ...]) -> None:
    manifest = firewall(name, admin=admin, ssh=(22, 2222))
    assert nft_errors(file_text(manifest, FIREWALL_RULES_FILE)) == ""


@pytest.mark.linux
@pytest.mark.parametrize("admin", [("10.0.0.0/8", "10.1.2.3/32"), ("2001:db8::/32", "2001:db8:1::/48")])
def test_nft_accepts_overlapping_admin_networks(admin: tuple[str, ...]) -> None:
    assert nft_errors(file_text(firewall("w1", admin=admin), FIREWALL_RULES_FILE)) == ""
