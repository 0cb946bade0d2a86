"""Deploys and rollbacks that would harm a running cluster are refused."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.core.errors import Refused
from fabfile.core.model.cluster import Cluster
from fabfile.core.state.manifest import Manifest
from fabfile.edge.deploy.draft import rollback_draft
from fabfile.edge.disk.state import State
from fabfile.edge.disk.vault import Vault
from tests.support.samples import ADDRESSES, CLUSTER, CONTEXT, facts_of, wanted


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    made = replace(CLUSTER, state=tmp_path)
    State(tmp_path).make_cluster_id(CONTEXT.cluster_id)
    State(tmp_path).keep_addresses(ADDRESSES)
    Vault(tmp_path).ensure(made)
    return made


def roll_back(cluster: Cluster, name: str, now: Manifest, before: Manifest, published: Any = None, **seen: Any) -> None:
    facts = {name: facts_of(now, previous=before, addresses=(("eth0", ADDRESSES[name].bind),), **seen)}
    assert rollback_draft(cluster, [cluster.host(name)], facts, (), published).changes


def without_worker(cluster: Cluster) -> Cluster:
    return replace(cluster, hosts=tuple(replace(h, roles=("manager",)) if h.name == "mw1" else h for h in cluster.hosts))


def test_a_rollback_changes_no_roles(cluster: Cluster) -> None:
    before = wanted("mw1", context=replace(CONTEXT, cluster=without_worker(cluster)))
    with pytest.raises(Refused, match="other roles"):
        roll_back(cluster, "mw1", wanted("mw1"), before)
