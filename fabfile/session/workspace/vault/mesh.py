"""Assign each host its subnet and its WireGuard keys.

Both are stored in the vault, so that all operators use the same ones and no host can claim another's subnet.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import count

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from ....common.errors import RefusedError
from ....common.refusals import Refusal
from ....config.model.cluster import Cluster
from ....config.model.network import MeshNode, host_capacity


def with_new_keys(node: MeshNode) -> MeshNode:
    """Return the node with a new key pair, in the format of `wg genkey` and `wg pubkey`."""
    key = X25519PrivateKey.generate()
    public, private = key.public_key().public_bytes_raw(), key.private_bytes_raw()
    return replace(node, public_key=base64.b64encode(public).decode(), private_key=base64.b64encode(private).decode())


def add_missing_nodes(nodes: Mapping[str, MeshNode], cluster: Cluster) -> dict[str, MeshNode]:
    """Return the nodes with a subnet and keys for every host. Raises RefusedError if the range has too few subnets."""
    taken, capacity = {node.subnet for node in nodes.values()}, host_capacity(cluster.network)
    free = (number for number in count(1) if number not in taken)
    completed = dict(nodes)
    for host in cluster.hosts:
        node = nodes.get(host.name) or MeshNode(next(free))
        if node.subnet > capacity:
            raise RefusedError(
                Refusal.NETWORK_RANGE_FULL,
                f"the cluster network {cluster.network} has no free subnet for {host.name}: it holds {capacity} hosts",
                "a deploy that reaches all hosts frees the subnets of removed ones; "
                f"for a new cluster, set a larger network_range in {cluster.source.name}",
            )
        completed[host.name] = node if node.private_key else with_new_keys(node)
    return dict(sorted(completed.items()))


def without_keys(nodes: Mapping[str, MeshNode], is_revoked: Callable[[str], bool]) -> dict[str, MeshNode]:
    """Remove the keys of the hosts whose name satisfies `is_revoked`. Their subnets stay reserved."""
    return {name: MeshNode(node.subnet) if is_revoked(name) else node for name, node in nodes.items()}
