"""Restarts and drift reports for units that may have read a manually edited file."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.deploy.plan.diff import UnitAction, diff_host
from fabfile.health.drift import detect_drift, unit_reads_file
from fabfile.session.facts.manifest import compute_stamp
from fabfile.session.facts.model import Facts
from tests.support.samples.cluster import active, desired_manifest, facts_for

MANIFEST = desired_manifest("all1", "1.22.7")
CONSUL_CONFIG, CONSUL = "/etc/consul.d/consul.hcl", "consul.service"
STARTED = 1000.0


def facts_with_edit(path: str, modified_at: float, edited: bool = True, restarted: str = "") -> Facts:
    """Return facts in which `path` was modified. `restarted` names a unit started outside a deploy, at STARTED."""
    facts = facts_for(MANIFEST)
    file = replace(facts.files[path], modified_at=modified_at, **({"sha256": "e" * 64} if edited else {}))
    restarted_units = {restarted: replace(active(), restarted_at=STARTED)} if restarted else {}
    return replace(facts, files={**facts.files, path: file}, units={**facts.units, **restarted_units})


def unit_actions(facts: Facts) -> dict[str, UnitAction]:
    return {change.name: change.action for change in diff_host("all1", MANIFEST, facts).units}


@pytest.mark.parametrize(
    ("path", "unit"),
    [
        (CONSUL_CONFIG, CONSUL),
        ("/usr/local/bin/consul", CONSUL),
        ("/etc/consul.d/tls/ca.pem", CONSUL),
        ("/etc/systemd/system/consul.service", CONSUL),
        ("/usr/local/bin/caddy", "caddy.service"),
        ("/etc/nexus/worker.json", "nexus-worker.service"),
        ("/etc/nexus/secret-balancer-token", "nexus-balancer.service"),
        ("/usr/local/lib/nexus/nexus-agents.pyz", "nexus-orchestrator.service"),
        ("/usr/local/lib/nexus/network.sh", "nexus-network.service"),
        ("/usr/local/lib/nexus/network.sh", "nexus-mesh.service"),
        ("/etc/nexus/mesh.peers", "nexus-mesh.service"),
    ],
)
def test_unit_started_with_edited_file_is_restarted_and_reported(path: str, unit: str) -> None:
    facts = facts_with_edit(path, STARTED - 1, restarted=unit)
    assert unit_actions(facts) == {unit: UnitAction.RESTART}
    assert detect_drift(MANIFEST, facts) == (f"{unit} was started with a modified {path}",)


@pytest.mark.parametrize("edited", [True, False], ids=["edited again", "reverted manually"])
def test_file_modified_after_start_causes_restart_but_no_drift(edited: bool) -> None:
    """The contents at the start are unknown: a deploy restarts to be safe, but `status` reports only known drift."""
    facts = facts_with_edit(CONSUL_CONFIG, STARTED + 1, edited, CONSUL)
    assert unit_actions(facts) == {CONSUL: UnitAction.RESTART}
    assert detect_drift(MANIFEST, facts) == ()


def test_missing_file_causes_restart_of_externally_started_unit() -> None:
    facts = facts_with_edit(CONSUL_CONFIG, 0, restarted=CONSUL)
    assert unit_actions(replace(facts, files={p: f for p, f in facts.files.items() if p != CONSUL_CONFIG})) == {
        CONSUL: UnitAction.RESTART
    }


def test_external_start_with_correct_files_needs_no_change() -> None:
    """This happens after a boot or a crash."""
    assert diff_host("all1", MANIFEST, facts_with_edit(CONSUL_CONFIG, STARTED - 1, edited=False, restarted=CONSUL)).is_empty


def test_edit_does_not_restart_unit_started_by_deploy() -> None:
    """Consul is reloaded, because it may have been reloaded manually with the edited file."""
    assert unit_actions(facts_with_edit("/etc/nexus/worker.json", STARTED)) == {}
    assert unit_actions(facts_with_edit("/etc/nexus/worker.json", STARTED, restarted=CONSUL)) == {}
    assert unit_actions(facts_with_edit("/usr/local/bin/consul", STARTED)) == {}
    assert unit_actions(facts_with_edit(CONSUL_CONFIG, STARTED)) == {CONSUL: UnitAction.RELOAD}
    assert detect_drift(MANIFEST, facts_with_edit(CONSUL_CONFIG, STARTED)) == ()


@pytest.mark.parametrize("agent", ["orchestrator", "worker", "balancer", "metrics"])
def test_agent_restart_stamp_covers_exactly_the_files_it_reads(agent: str) -> None:
    [unit] = [unit for unit in MANIFEST.units if unit.name == f"nexus-{agent}.service"]
    assert (
        compute_stamp(file.sha256 for file in MANIFEST.files if unit_reads_file(unit.name, file.path)) == unit.restart_stamp
    )


@pytest.mark.parametrize("path", ["/etc/nexus/mesh.peers", "/etc/nexus/secret-mesh-key"])
def test_edited_peer_list_or_key_reloads_the_mesh(path: str) -> None:
    assert unit_actions(facts_with_edit(path, STARTED)) == {"nexus-mesh.service": UnitAction.RELOAD}
