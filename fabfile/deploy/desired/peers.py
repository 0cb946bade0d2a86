"""The socket on which a host serves images, sources and static files to the other hosts."""

from __future__ import annotations

from dataclasses import dataclass

from nexus_agents.protocol.delivery import PEER_PORT
from nexus_agents.protocol.peers import IMAGES_SCRIPT

from ...common.scripts import load_shell_script
from ...common.templates import render_template
from ...config.model.cluster import Cluster
from ...facts.manifest import Manifest, Unit, compute_stamp, text_file
from ...facts.paths import PEER_SOCKET, PEER_UNIT, SYSTEMD_DIRECTORY


@dataclass(frozen=True, slots=True)
class PeerView:
    """Template context of the units: the cluster's name and range, and the host's mesh address."""

    name: str
    network: str
    address: str
    port: int = PEER_PORT


def peer_manifest(cluster: Cluster, address: str) -> Manifest:
    """Return the units, and the script that loads fetched images. Each connection starts the current agents."""
    view = PeerView(cluster.name, cluster.network, address)
    socket, service = (
        text_file(SYSTEMD_DIRECTORY + unit, render_template(f"systemd/{unit}.j2", view)) for unit in (PEER_SOCKET, PEER_UNIT)
    )
    script = text_file(IMAGES_SCRIPT, load_shell_script("images"), "0755")
    return Manifest(files=(script, service, socket), units=(Unit(PEER_SOCKET, compute_stamp((socket.sha256,))),))
