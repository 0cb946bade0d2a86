"""Write the catalog entries of the hosts whose Consul agents are not allowed to."""

from __future__ import annotations

from collections.abc import Mapping

from .api import Consul

_ADDRESS_TAGS = ("lan", "lan_ipv4", "wan", "wan_ipv4")  # an agent sets all of them to its own address


def complete_node_entries(consul: Consul, addresses: Mapping[str, str]) -> list[str]:
    """Add the tagged addresses and built-in metadata to nodes, and return the names of those that changed.

    The Raft leader registers each gossip member without them. Nothing reads them, but the member's agent would try to add
    them every minute and log that it is denied.

    Args:
        consul: A manager's agent. Its built-in metadata depends only on Consul's version.
        addresses: The mesh address of each host to complete, by name.
    """
    meta = {
        key: value for key, value in consul.request("GET", "/v1/agent/self")["Meta"].items() if key.startswith("consul-")
    }
    changed = []
    for node in consul.request("GET", "/v1/catalog/nodes"):
        if address := addresses.get(node["Node"]):
            tagged = dict.fromkeys(_ADDRESS_TAGS, address)
            if (node["TaggedAddresses"], node["Meta"]) != (tagged, meta):
                entry = {"ID": node["ID"], "Node": node["Node"], "Address": address}
                consul.request("PUT", "/v1/catalog/register", {**entry, "TaggedAddresses": tagged, "NodeMeta": meta})
                changed.append(node["Node"])
    return changed
