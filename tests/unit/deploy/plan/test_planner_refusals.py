"""Tests that the planner refuses deploys and rollbacks that would harm a running cluster."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.service import Published
from fabfile.deploy.plan import checks as plan_checks
from fabfile.deploy.plan.model import Observation
from fabfile.deploy.plan.resolve import resolve_cluster, resolve_rollback
from fabfile.session.facts.manifest import Manifest, text_file
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault.store import Vault
from tests.support.refusals import refused
from tests.support.samples.cluster import ADDRESSES, CLUSTER, CONTEXT, desired_manifest, facts_for


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    initialized = replace(CLUSTER, state=tmp_path)
    (tmp_path / "cluster.json").write_text(f'{{"id": "{CONTEXT.cluster_id}"}}')
    StateDirectory(tmp_path).save_addresses(ADDRESSES)
    Vault(tmp_path).ensure(initialized)
    return initialized


def roll_back(cluster: Cluster, name: str, current: Manifest, before: Manifest, **overrides: Any) -> None:
    facts = {name: facts_for(current, previous=before, addresses=(("eth0", ADDRESSES[name].bind),), **overrides)}
    assert resolve_rollback(cluster, [cluster.host(name)], facts).has_changes


def without_worker(cluster: Cluster) -> Cluster:
    return replace(cluster, hosts=tuple(replace(h, roles=("manager",)) if h.name == "mw1" else h for h in cluster.hosts))


def test_rollback_refuses_role_change(cluster: Cluster) -> None:
    before = desired_manifest("mw1", context=replace(CONTEXT, cluster=without_worker(cluster)))
    with refused(Refusal.ROLLBACK_CHANGES_ROLES):
        roll_back(cluster, "mw1", desired_manifest("mw1"), before)


def test_rollback_refuses_to_restore_deleted_token(cluster: Cluster) -> None:
    plain = desired_manifest("w1")
    alerting = replace(plain, files=(*plain.files, text_file("/etc/nexus/secret-alerts-token", "t")))
    with refused(Refusal.ROLLBACK_RESTORES_DELETED_TOKEN, naming="secret-alerts-token"):
        roll_back(cluster, "w1", plain, alerting)
    roll_back(cluster, "w1", alerting, plain)


def test_rollback_refuses_to_downgrade_running_consul_server(cluster: Cluster) -> None:
    with refused(Refusal.CONSUL_DOWNGRADE):
        roll_back(cluster, "m1", desired_manifest("m1"), desired_manifest("m1", "1.21.0"))
    roll_back(cluster, "m1", desired_manifest("m1"), desired_manifest("m1", "1.21.0"), units={})  # the new one did not start
    roll_back(cluster, "m1", desired_manifest("m1"), desired_manifest("m1", "1.22.1"))
    roll_back(cluster, "w1", desired_manifest("w1"), desired_manifest("w1", "1.21.0"))


def test_datacenter_rename_is_refused(cluster: Cluster) -> None:
    """This also applies if one manager already has the new name. That manager can be changed back."""
    renamed, secrets = replace(cluster, datacenter="dc2"), Vault(cluster.state).load()
    facts = {name: facts_for(desired_manifest(name), addresses=(("eth0", a.bind),)) for name, a in ADDRESSES.items()}
    for m1 in (facts["m1"], facts_for(desired_manifest("m1", context=replace(CONTEXT, cluster=renamed)))):
        facts["m1"] = m1
        with refused(Refusal.DATACENTER_CHANGED, naming=("dc1", "dc2")):
            resolve_cluster(renamed, renamed.hosts, Observation(facts), None, print)
        plan_checks.check_datacenter(cluster, facts.values())
    assert Vault(cluster.state).load() == secrets


def test_removing_worker_role_from_volume_host_is_refused(cluster: Cluster) -> None:
    changed, facts = without_worker(cluster), {"mw1": facts_for(desired_manifest("mw1"))}
    observed = Observation(facts, published=Published(volume_hosts={"db": "mw1", "x": "w1"}))
    with refused(Refusal.HOST_HAS_VOLUMES, naming="mw1") as caught:
        resolve_cluster(changed, [changed.host("mw1")], observed, None, print)
    assert caught.value.message.endswith(" db"), "the volume on the other worker is not listed"
