"""Complete hosts.yml with the cluster's ID, addresses, secrets and binaries.

No host is changed. New values are saved in the state directory, and reach the managers only once a plan is confirmed.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from dataclasses import replace

from ...common.formatting import Reporter
from ...config.model.cluster import Cluster, Host
from ...config.model.network import host_address
from ...session.artifacts import agents, binaries
from ...session.consul_client.acl_policies import acl_digest, desired_acls
from ...session.facts import identity
from ...session.facts.addresses import resolve_addresses
from ...session.facts.model import Facts
from ...session.network.checks import check_managers_keep_subnets
from ...session.workspace.state import StateDirectory
from ...session.workspace.vault.store import Vault
from .binaries import resolve_binaries
from .model import ClusterPlan, Observation
from .planner import ClusterInputs, check_cluster, plan_rollback


def resolve_cluster(
    cluster: Cluster, selected: Collection[Host], observed: Observation, acl_drift: tuple[str, ...] | None, report: Reporter
) -> ClusterInputs:
    """Check the preconditions, download the binaries, and generate the secrets that new hosts need.

    Args:
        acl_drift: The result of `fetch_acl_drift`.
        report: Receives the progress of downloads.

    Raises:
        InputError, RefusedError: A precondition fails.
        ArtifactError: A binary is unavailable.
    """
    state, facts = StateDirectory(cluster.state), observed.facts
    cluster_id = check_identity(cluster, facts)
    addresses = resolve_addresses(cluster, facts, state.addresses())
    check_cluster(cluster, selected, observed, addresses)
    cluster_id = cluster_id or state.ensure_cluster_id()
    builds = resolve_binaries(cluster, selected, facts, state, report)
    secrets = Vault(cluster.state).ensure(cluster)
    addresses = {
        name: replace(a, mesh=host_address(cluster.network, secrets.mesh[name].subnet)) for name, a in addresses.items()
    }
    check_managers_keep_subnets(cluster, facts, addresses)
    state.save_addresses(addresses)
    return ClusterInputs(
        cluster_id=cluster_id,
        addresses=addresses,
        secrets=secrets,
        binaries=builds,
        agents=agents.build_agents(binaries.cache_dir(os.environ)),
        # The digest of the last sync is only a fallback, because another operator may have synced since.
        acl_stale=state.acl_digest() != acl_digest(desired_acls(cluster, secrets)) if acl_drift is None else bool(acl_drift),
        acl_drift=acl_drift or (),
    )


def resolve_rollback(cluster: Cluster, selected: Collection[Host], facts: Mapping[str, Facts]) -> ClusterPlan:
    """Return the plan of `inv host.rollback`. Raises RefusedError if a host cannot return to its previous generation."""
    check_identity(cluster, facts)
    plans = plan_rollback(cluster, selected, facts)
    addresses = resolve_addresses(cluster, facts, StateDirectory(cluster.state).addresses())
    return ClusterPlan(cluster, facts, addresses, plans, Vault(cluster.state).ensure(cluster))


def check_identity(cluster: Cluster, facts: Mapping[str, Facts]) -> str | None:
    """Return the cluster's ID, or None if it has none yet.

    Raises:
        RefusedError: The hosts or the local secrets belong to another cluster, or the local secrets are out of date.
    """
    identities = identity.read_identities(facts)
    cluster_id = identity.resolve_cluster_id(cluster, StateDirectory(cluster.state).cluster_id, identities)
    identity.check_host_names(cluster, identities)
    stored = Vault(cluster.state).load()
    identity.check_secrets_current(cluster, identities, stored.serial if stored else None)
    return cluster_id
