"""Determine and check each host's cluster membership, name and Consul node ID.

Every deploy writes an identity file to each host. The checks in this module use it to refuse deploys and rollbacks that
would mix up clusters, hosts or secrets.

A cluster that is recovered on new hosts is another incarnation of the original, which may still run. Its ID is the original
one with a random suffix, so that each rejects the hosts and the state of the other.

Consul reserves a node name for the first ID that used it. A host that lost its data directory would generate a new ID and
could never register again (`node name m2 is reserved by node …`). The ID is therefore set in Consul's configuration: the
host's existing ID if it has one, or else one derived from the cluster ID and the host name.
"""

from __future__ import annotations

import json
import re
import uuid
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from ...common.errors import HostError, RefusedError
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host, Role
from .manifest import Manifest
from .model import Facts
from .paths import CONSUL_CONFIG_FILE, IDENTITY_FILE, NODE_ID_FILE

_NO_STATE_HINT = "make a manager reachable; if all are lost: inv secrets.import FILE"
_ADDRESS_SETTING = re.compile(rb'^bind_addr\s*=\s*"([0-9.]+)"', re.MULTILINE)
_NODE_ID_SETTING = re.compile(rb'^node_id\s*=\s*"([^"]*)"', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class HostIdentity:
    """The content of a host's identity file.

    Attributes:
        cluster: The cluster's name.
        id: The cluster's ID.
        secrets_serial: The serial number of the secrets that the host has.
        roles: The deployed roles.
        host: The name that the host was deployed under.
        network: The range of the cluster network.
        timing: The name of its timing profile.
    """

    cluster: str
    id: str
    secrets_serial: int = 0
    roles: tuple[str, ...] = ()
    host: str = ""
    network: str = ""
    timing: str = ""

    def had_role(self, role: Role) -> bool:
        """Return whether the role was deployed."""
        return role in self.roles


def read_identities(facts: Mapping[str, Facts]) -> dict[str, HostIdentity]:
    """Return the identity of each deployed host, by host name. Hosts with an unreadable identity file are omitted."""
    files = {name: host_facts.files.get(IDENTITY_FILE) for name, host_facts in facts.items()}
    return {name: identity for name, file in files.items() if (identity := parse_identity(file.content if file else None))}


def parse_identity(content: bytes | None) -> HostIdentity | None:
    """Parse an identity file. Returns None if it is missing or unreadable."""
    try:
        fields = json.loads(content or b"")
        return HostIdentity(
            cluster=str(fields["cluster"]),
            id=str(fields["id"]),
            secrets_serial=int(fields.get("secrets", 0)),
            roles=tuple(map(str, fields.get("roles", ()))),
            host=str(fields.get("host", "")),
            network=str(fields.get("network", "")),
            timing=str(fields.get("timing", "")),
        )
    except ValueError, KeyError, TypeError, AttributeError, OverflowError:
        return None


def consul_address(facts: Facts) -> str | None:
    """Return the address that the host's Consul is configured to bind to, if any."""
    config = facts.files.get(CONSUL_CONFIG_FILE)
    match = _ADDRESS_SETTING.search(config.content or b"" if config else b"")
    return match[1].decode() if match else None


def hosts_losing_role(role: Role, cluster: Cluster, identities: Mapping[str, HostIdentity]) -> list[Host]:
    """Return the hosts that were deployed with the role but no longer have it in hosts.yml."""
    return [h for h in cluster.hosts if not h.has_role(role) and h.name in identities and identities[h.name].had_role(role)]


def hosts_gaining_role(role: Role, cluster: Cluster, identities: Mapping[str, HostIdentity]) -> list[Host]:
    """Return the hosts that have the role in hosts.yml but were not deployed with it."""
    return [h for h in cluster.hosts_with_role(role) if h.name not in identities or not identities[h.name].had_role(role)]


def original_id(cluster_id: str) -> str:
    """Return the ID of the cluster's first incarnation."""
    return cluster_id.partition("-")[0]


def check_incarnation(cluster: Cluster, host: Host, local_id: str | None, host_id: str) -> None:
    """Check that a host is not in another incarnation of the cluster than the state directory, which has `local_id`.

    Raises:
        RefusedError: A manager is.
        HostError: Another host is. A single worker must not be able to block the commands for the whole cluster.
    """
    if not local_id or host_id == local_id or original_id(host_id) != original_id(local_id):
        return
    found = "the original cluster" if host_id == original_id(host_id) else "a recovered copy of"
    expected = "the original" if local_id == original_id(local_id) else "a separate, recovered copy"
    reason = f"belongs to {found} {cluster.name}, but the state directory belongs to {expected}"
    place = cluster.source.name if cluster.has_hosts_file else "`cluster` in services.yml"
    hint = f"check the addresses in {place}; only if you mean to switch to those hosts, delete {cluster.state}"
    if host.has_role("manager"):
        raise RefusedError(Refusal.OTHER_CLUSTER, f"{host.name}: {reason}", hint)
    raise HostError(host.name, reason, hint)


def resolve_cluster_id(cluster: Cluster, local_id: str | None, identities: Mapping[str, HostIdentity]) -> str | None:
    """Return the cluster ID to deploy with, or None if the cluster is new.

    Args:
        local_id: The ID in the state directory.

    Raises:
        RefusedError: A host has a different cluster ID.
    """
    others = {i.id for i in identities.values()} - ({local_id} if local_id else set())
    if not others:
        return local_id
    name, identity = next((n, i) for n, i in identities.items() if i.id in others)
    if local_id is None and len(others) == 1 and identity.cluster == cluster.name:
        raise RefusedError(
            Refusal.UNKNOWN_CLUSTER,
            f"{name} belongs to a running cluster {identity.cluster} (id {identity.id}), "
            "but no reachable manager has its state",
            _NO_STATE_HINT,
        )
    hint = _rename_hint(cluster, identities)
    hint += f"remove {name} from {cluster.source.name}; to move it to this cluster, run on the host: rm {IDENTITY_FILE}"
    if identity.cluster == cluster.name:
        hint += f"; if the cluster was destroyed and created again, delete {cluster.state}"
    raise RefusedError(
        Refusal.OTHER_CLUSTER,
        f"{name} belongs to another cluster: {identity.cluster} (id {identity.id}), "
        f"not to {cluster.name} (id {local_id or 'new'})",
        hint,
    )


def _rename_hint(cluster: Cluster, identities: Mapping[str, HostIdentity]) -> str:
    """Return the start of a hint if all deployed hosts share another cluster name, and "" otherwise."""
    names = {identity.cluster for identity in identities.values()}
    if len(names) != 1 or cluster.name in names:
        return ""
    return f"a cluster cannot be renamed: if you changed `cluster`, change it back to {names.pop()}; otherwise, "


def check_host_names(cluster: Cluster, identities: Mapping[str, HostIdentity]) -> None:
    """Raise RefusedError if a host was deployed under another name. Its Consul node, data and tokens use that name."""
    for name, identity in identities.items():
        deployed_name = identity.host
        if deployed_name in ("", name):
            continue
        file, ssh = cluster.source.name, cluster.host(name).ssh
        if deployed_name in identities and identities[deployed_name].host == deployed_name:
            hint = f"if {name} is a clone of {deployed_name}'s disk, wipe it first: inv destroy --hosts {name}"
        elif any(host.name == deployed_name for host in cluster.hosts):
            hint = f"check `ssh:` of {name} and {deployed_name}; to give a new machine an existing name: inv host.replace"
        else:
            hint = (
                f"change the name back to {deployed_name} in {file}; to rename it: inv host.remove {deployed_name}, "
                f"then inv host.add {ssh} --name {name}"
            )
        raise RefusedError(
            Refusal.HOST_RENAMED,
            f"{file} lists {ssh} as {name}, but it was deployed as {deployed_name}: hosts cannot be renamed",
            hint,
        )


def check_rollback(host: str, previous: Manifest, current: HostIdentity | None) -> None:
    """Check that a host can safely roll back to its previous generation.

    Raises:
        RefusedError: That generation is incomplete, or has secrets that were rotated since, or different roles (only a
            deploy handles the quorum, services and tokens for a role change).
    """
    if current is None:
        return
    before = parse_identity(next((f.content for f in previous.files if f.path == IDENTITY_FILE), None))
    if before is None:  # a joining host's first generation has only the network
        raise RefusedError(
            Refusal.ROLLBACK_INCOMPLETE,
            f"{host}: the previous generation is not a complete deploy",
            "change hosts.yml and deploy instead",
        )
    if before.secrets_serial < current.secrets_serial:
        raise RefusedError(
            Refusal.ROLLBACK_RESTORES_OLD_SECRETS,
            f"{host}: the previous generation uses secrets that have since been rotated",
            "change hosts.yml and deploy instead",
        )
    roles = sorted(before.roles)
    if current.roles and roles and roles != sorted(current.roles):
        raise RefusedError(
            Refusal.ROLLBACK_CHANGES_ROLES,
            f"{host}: the previous generation has different roles ({', '.join(roles)})",
            "change hosts.yml and deploy instead",
        )


def check_secrets_current(cluster: Cluster, identities: Mapping[str, HostIdentity], serial: int | None) -> None:
    """Raise RefusedError if a running cluster would be deployed with missing or outdated secrets.

    Args:
        serial: The serial number of the secrets in the state directory, or None if it has none.
    """
    newer = [name for name, identity in identities.items() if serial is not None and identity.secrets_serial > serial]
    if newer:
        raise RefusedError(
            Refusal.SECRETS_ROTATED,
            f"{', '.join(newer)} have newer secrets than the reachable managers, which missed a rotation",
            "make the other managers reachable; if they are lost: inv secrets.import FILE --replace, with a newer export",
        )
    if identities and serial is None:
        raise RefusedError(
            Refusal.SECRETS_MISSING,
            f"{', '.join(identities)} run with secrets that neither a reachable manager nor {cluster.state} has",
            _rename_hint(cluster, identities) + _NO_STATE_HINT,
        )


def derive_node_id(cluster_id: str, host: str) -> str:
    """Derive a stable Consul node ID from the cluster ID and the host name."""
    return str(uuid.uuid5(uuid.NAMESPACE_URL, f"nexus:{cluster_id}/{host}"))


def existing_node_ids(facts: Mapping[str, Facts]) -> dict[str, str]:
    """Return the node ID that each host already has, by host name.

    A running node must keep its ID. If Consul generated the ID, it is in the data directory. Otherwise, or if that directory
    was lost, it is in the configuration. An ID that several hosts share, as cloned machines do, is omitted for all of them.
    """
    node_ids = {
        name: node_id
        for name, host_facts in facts.items()
        if (node_id := _node_id_from_data_directory(host_facts) or _node_id_from_config(host_facts))
    }
    counts = Counter(node_ids.values())
    return {name: node_id for name, node_id in node_ids.items() if counts[node_id] == 1}


def _node_id_from_data_directory(host_facts: Facts) -> str | None:
    file = host_facts.files.get(NODE_ID_FILE)
    return _parse_node_id(file.content) if file and file.content else None


def _node_id_from_config(host_facts: Facts) -> str | None:
    file = host_facts.files.get(CONSUL_CONFIG_FILE)
    match = _NODE_ID_SETTING.search(file.content) if file and file.content else None
    return _parse_node_id(match[1]) if match else None


def _parse_node_id(text: bytes) -> str | None:
    """Parse a node ID as Consul does. Return None for an invalid one, which would keep Consul from starting."""
    try:
        return str(uuid.UUID(text.decode("ascii").strip()))
    except ValueError:
        return None
