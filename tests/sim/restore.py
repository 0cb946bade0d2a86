"""Simulate `inv snapshot.restore`."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import TYPE_CHECKING

from fabfile.operations.cluster.restore_plan import merge_keys
from fabfile.session.consul_client.stored_state import HostDiskState
from nexus_agents.common.network_state import NetworkState
from nexus_agents.protocol.codec import decode, valid_entries
from nexus_agents.protocol.spec import ServiceSpec
from tests.sim.consul_model.store import Entry, Store, key_prefix
from tests.support.kv_views import kv_view

if TYPE_CHECKING:
    from .cluster import Cluster
    from .faults import Fault
    from .hosts import Host


POLL_INTERVAL = 0.3  # seconds


def restore(cluster: Cluster, host: Host, fault: Fault) -> None:
    """Stop the orchestrators and restore the last snapshot, if there is one."""
    if cluster.snapshot is not None:
        managers = [h for h in cluster.hosts.values() if "orchestrator" in h.agents]
        for manager in managers:
            manager.agents["orchestrator"].enabled = False
            manager.agents["orchestrator"].terminate()
        cluster.scheduler.after(POLL_INTERVAL, lambda: _continue_restore(cluster, managers))


def _continue_restore(cluster: Cluster, managers: list[Host]) -> None:
    """Restore once the orchestrators have stopped and there is a Raft leader. Powered-off hosts are not awaited."""
    units = [manager.agents["orchestrator"] for manager in managers]
    leader = cluster.raft.leader
    if any(unit.alive for unit in units if not unit.enabled) or leader is None or not cluster.raft.has_working_leader():
        cluster.scheduler.after(POLL_INTERVAL, lambda: _continue_restore(cluster, managers))
        return
    assert cluster.snapshot is not None
    hosts = {h.name: _disk_state(h) for h in cluster.hosts.values() if h.powered_on}
    committed = cluster.raft.committed_state
    after = _with_keys(committed, merge_keys(kv_view(_values(committed)), kv_view(_values(cluster.snapshot)), hosts))
    cluster.log("operator", "restores a snapshot")
    cluster.raft.submit(leader, "restore", after, lambda *_: None)
    for unit in units:
        cluster.scheduler.after(POLL_INTERVAL, unit.start)


def _disk_state(host: Host) -> HostDiskState:
    epoch, assignments = host.disk / "epoch", host.disk / "assignments.json"
    stored = json.loads(assignments.read_text()) if assignments.exists() else {"epoch": 0, "services": None}
    network = host.disk / "network.json"
    return HostDiskState(
        max(stored["epoch"], int(epoch.read_text()) if epoch.exists() else 0),
        valid_entries(ServiceSpec, stored["services"]),
        table=decode(NetworkState, network.read_bytes()).table if network.exists() else None,
    )


def _values(store: Store) -> dict[str, bytes]:
    return {key: base64.b64decode(entry.value) for key, entry in store.kv.items()}


def _with_keys(committed: Store, values: Mapping[str, bytes]) -> Store:
    """Return a copy of the state with exactly these keys. Changed keys get the current index."""
    after, before = committed.copy(), _values(committed)
    after.kv = {
        key: committed.kv[key]
        if before.get(key) == value
        else Entry(base64.b64encode(value).decode(), None, committed.index, committed.index)
        for key, value in values.items()
    }
    after.prefixes = {}
    for key in after.kv:
        after.prefixes.setdefault(key_prefix(key), set()).add(key)
    after.kv_index = committed.index
    return after
