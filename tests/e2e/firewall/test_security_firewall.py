"""The managed firewall with `admin_from`, unit restarts and reboots, and the sandboxing of the managed units."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.e2e.support.lab import HOSTS, Lab
from tests.e2e.support.security_checks import OPERATOR, deployed_files, scan, with_admin_from


def test_deploy_refuses_admin_from_that_excludes_the_operator(lab: Lab, tmp_path: Path) -> None:
    """The error shows the operator's address as the host sees it, and nothing is changed."""
    before = deployed_files(lab)
    for args in (("plan",), ("deploy", "--yes")):
        result = with_admin_from(lab, tmp_path, "192.0.2.0/24").inv(*args)
        assert result.returncode == 1
        assert re.search(r"sees your address as 198\.18\.7\.1\b", result.stderr), result.stderr
        assert "nothing was changed" in result.stderr
    assert deployed_files(lab) == before


_UNMANAGED_TABLES = """
table inet other {
	chain c {
		type filter hook input priority 7; policy accept;
		tcp dport 4711 counter drop
	}
}
table ip other4 {
	set s { type ipv4_addr; }
}
"""


def test_admin_from_restricts_ssh_and_preserves_other_tables(restored_lab: Lab, tmp_path: Path) -> None:
    lab = restored_lab
    lab.run("w1", "nft -f -", stdin=_UNMANAGED_TABLES)
    list_tables = "nft list table inet other; nft list table ip other4; nft list table ip nat"
    try:
        before = lab.run("w1", list_tables)
        with_admin_from(lab, tmp_path, OPERATOR).deploy()
        assert {h for h, _ in scan(lab, "spare", (22,))} == set()
        assert {h for h, _ in scan(lab, "m1", (22,), ("w1", "w2"))} == {"w1", "w2"}
        assert "admin4" in lab.run("w1", "nft list table inet nexus")
        assert _without_counters(lab.run("w1", list_tables)) == _without_counters(before)
        lab.deploy()
        assert len(scan(lab, "spare", (22,))) == len(HOSTS)
    finally:
        lab.run("w1", "nft delete table inet other; nft delete table ip other4", check=False)


def _without_counters(rules: str) -> str:
    return re.sub(r"packets \d+ bytes \d+", "packets N bytes N", rules)


def test_firewall_unit_stop_start_and_reload_are_idempotent(lab: Lab) -> None:
    """Stopping removes the managed table, the other actions load the same rules, and other tables are not affected."""
    table = "nft list table inet nexus"
    rules = lab.run("w2", table)
    other_tables = lab.run("w2", "nft list tables | grep -v nexus", check=False)
    for action, is_loaded in (
        ("stop", 0),
        ("stop", 0),
        ("start", 1),
        ("start", 1),
        ("reload", 1),
        ("restart", 1),
        ("reload", 1),
    ):
        lab.run("w2", f"systemctl {action} nexus-firewall")
        assert lab.run("w2", table, check=False) == (rules if is_loaded else ""), action
    assert lab.run("w2", "nft list tables | grep -v nexus", check=False) == other_tables


@pytest.mark.parametrize(
    ("host", "unit", "user"),
    [
        ("m1", "consul", "consul"),
        ("w1", "consul", "consul"),
        ("m1", "nexus-orchestrator", "nexus-orchestrator"),
        ("w1", "nexus-worker", "root"),
        ("lb1", "caddy", "caddy"),
        ("lb1", "nexus-balancer", "caddy"),
        ("w1", "nexus-metrics", "nexus-metrics"),
    ],
)
def test_unit_is_sandboxed_and_runs_as_its_user(lab: Lab, host: str, unit: str, user: str) -> None:
    """The exposure score of `systemd-analyze security` ranges from 0 to 10 (unrestricted)."""
    output = lab.run(host, f"systemd-analyze security --no-pager {unit}.service")
    exposure = float(re.findall(r"exposure level for .*?: ([\d.]+)", output)[0])
    print(f"{host} {unit}.service: {exposure}")
    assert exposure < 2.5
    assert lab.run(host, f"ps -o user:32= -p $(systemctl show --value -p MainPID {unit})").strip() == user
