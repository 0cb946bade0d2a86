"""Safety checks that stop a deploy before it changes anything: quorum and cluster identity."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.support.lab import Lab


def test_deploy_refuses_to_break_quorum(lab: Lab, tmp_path: Path) -> None:
    """The inventory demotes two of the three managers to workers."""
    result = lab.variant(tmp_path, "roles: [manager]}", "roles: [worker]}").inv("deploy", "--yes")
    assert result.returncode == 1
    message = result.stderr.replace("\n", " ")
    assert "demoting m2, m3 would leave 1 of 3 managers running" in message
    assert lab.inv("plan").returncode == 0


def test_deploy_refuses_host_of_another_cluster(lab: Lab, tmp_path: Path) -> None:
    other = Lab(tmp_path / "hosts.yml")
    text = lab.inventory.read_text().replace("cluster: lab", "cluster: other")
    other.inventory.write_text(text.replace("known_hosts: known_hosts", f"known_hosts: {lab.inventory.parent}/known_hosts"))
    result = other.inv("deploy", "--yes")
    assert result.returncode == 1
    assert "m1 belongs to another cluster: lab" in result.stderr
    assert lab.inv("plan").returncode == 0
