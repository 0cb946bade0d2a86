"""The bridge that holds a host's cluster address, the WireGuard mesh between the hosts, and the router."""

from __future__ import annotations

import json
from dataclasses import dataclass

from ...common.scripts import load_shell_script
from ...common.templates import render_template
from ...config.model.cluster import Host
from ...config.model.network import MESH_PORT
from ...session.artifacts.model import AgentProgram
from ...session.facts.manifest import Directory, File, Manifest, Unit, compute_stamp, text_file
from ...session.facts.paths import (
    DNS_UNIT,
    INSTANCE_NETWORK_SCRIPT,
    MESH_KEY_FILE,
    MESH_UNIT,
    NAMESPACE_UNIT,
    NETWORK_SCRIPT,
    NETWORK_UNIT,
    RESET_CLIENTS_SCRIPT,
    ROUTER_SETTINGS_FILE,
    ROUTER_TOKEN_FILE,
    ROUTER_UNIT,
    SYSTEMD_DIRECTORY,
)

# Lookups fail while nexus-dns restarts, so a change to another command of instance-network.sh must not restart it.
# When you change the command `dns`, set this to the script's new checksum.
_DNS_COMMAND_VERSION = "475823bcd992f45905f1ed57fb344bd68b9f4aa461088d228504e2fdcec1570b"


@dataclass(frozen=True, slots=True)
class NetworkView:
    """Template context of the network's units. `address` is the host's address in the cluster network `range`."""

    cluster: str
    host: str
    address: str
    range: str
    port: int = MESH_PORT


def network_manifest(view: NetworkView, private_key: str, peers: File | None) -> Manifest:
    """Return the network's manifest. A new key or peer list causes a reload, which keeps the other sessions.

    Args:
        peers: The peer list, or None for the only host of a cluster. That host needs no WireGuard.
    """
    directories = tuple(Directory(path, "0755", "root", "root") for path in ("/etc/nexus", "/usr/local/lib/nexus"))
    script, bridge = text_file(NETWORK_SCRIPT, load_shell_script("network"), "0755"), _unit_file(NETWORK_UNIT, view)
    bridge_unit = Unit(NETWORK_UNIT, compute_stamp((script.sha256, bridge.sha256)))
    if peers is None:
        return Manifest(directories=directories, files=(script, bridge), units=(bridge_unit,))
    key, mesh = text_file(MESH_KEY_FILE, private_key + "\n", "0600"), _unit_file(MESH_UNIT, view)
    mesh_unit = Unit(MESH_UNIT, compute_stamp((script.sha256, mesh.sha256)), compute_stamp((key.sha256, peers.sha256)))
    return Manifest(directories=directories, files=(script, bridge, key, peers, mesh), units=(bridge_unit, mesh_unit))


def router_manifest(view: NetworkView, host: Host, token: str, program: AgentProgram) -> Manifest:
    """Return the manifest of the router agent and the DNS server. The program itself is part of `agents_manifest`."""
    settings = {
        "token": ROUTER_TOKEN_FILE,
        "host": view.host,
        "address": view.address,
        "range": view.range,
        "balancer": host.has_role("loadbalancer"),
        "state": "/var/lib/nexus-router",
    }
    router_files = (
        text_file(ROUTER_SETTINGS_FILE, json.dumps(settings, indent=1) + "\n"),
        text_file(ROUTER_TOKEN_FILE, token + "\n", "0600"),
        text_file(RESET_CLIENTS_SCRIPT, load_shell_script("reset-clients"), "0755"),
        _unit_file(ROUTER_UNIT, view),
    )
    dns_unit = _unit_file(DNS_UNIT, view)
    dns_files = (text_file(INSTANCE_NETWORK_SCRIPT, load_shell_script("instance-network"), "0755"), dns_unit)
    namespace_files = (_unit_file(NAMESPACE_UNIT, view),) if host.has_role("worker") else ()
    units = (
        Unit(ROUTER_UNIT, compute_stamp((program.sha256, *(file.sha256 for file in router_files)))),
        Unit(DNS_UNIT, compute_stamp((view.address, _DNS_COMMAND_VERSION, dns_unit.sha256))),
    )
    return Manifest(files=(*router_files, *dns_files, *namespace_files), units=units)


def _unit_file(name: str, view: NetworkView) -> File:
    return text_file(SYSTEMD_DIRECTORY + name, render_template(f"systemd/{name}.j2", view))
