"""Define the lab's nodes and render their Compose file."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

PROJECT = "nexus-lab"
# Part of 198.18.0.0/15, which is reserved for testing (RFC 2544) and so cannot shadow a real network.
SUBNET = "198.18.7.0/24"
SPARE = "spare"


@dataclass(frozen=True, slots=True)
class Node:
    """A container that acts as a host.

    Attributes:
        ssh: The loopback address at which the operator reaches it.
        cluster: Its address on the network between the nodes.
        users: The users that may log in with the lab's key.
        publish: Additional TCP ports published on `ssh`.
        trusted: Whether lab.up pins its host key. False for the spare, whose key add-worker pins.
    """

    name: str
    ssh: str
    cluster: str
    users: tuple[str, ...] = ("root", "ops")
    publish: tuple[int, ...] = ()
    trusted: bool = True


NODES = (
    Node("m1", "127.0.7.1", "198.18.7.11"),
    Node("m2", "127.0.7.2", "198.18.7.12"),
    Node("m3", "127.0.7.3", "198.18.7.13"),
    Node("w1", "127.0.7.4", "198.18.7.14"),
    Node("w2", "127.0.7.5", "198.18.7.15", users=("ops",)),
    Node("lb1", "127.0.7.6", "198.18.7.16", publish=(80, 443)),
    Node(SPARE, "127.0.7.7", "198.18.7.17", trusted=False),
)


def container_name(name: str) -> str:
    """Return the name of a node's container."""
    return f"{PROJECT}-{name}"


def compose_file(root: Path) -> Path:
    """Return the path of the Compose file, which `nodes.up` writes to the lab's state directory `root`."""
    return root / "compose.yml"


def render_compose(image: str, spare: str = "") -> str:
    """Render the Compose file: all nodes on one network, each with SSH published on its own loopback address.

    Args:
        spare: The spare node's image, if it differs from `image`.
    """
    images = {node.name: image for node in NODES} | ({SPARE: spare} if spare else {})
    document = {
        "name": PROJECT,
        "services": {node.name: _compose_service(node, images[node.name]) for node in NODES},
        "networks": {"nodes": {"ipam": {"config": [{"subnet": SUBNET}]}}},
        "volumes": {_docker_volume(node, images[node.name]): {} for node in NODES},
    }
    return yaml.safe_dump(document, sort_keys=False)


def parse_node_images(text: str) -> dict[str, str]:
    """Return each node's image from the output of `render_compose`. Empty if the file is corrupt."""
    try:
        services = yaml.safe_load(text)["services"]
        return {str(name): str(service["image"]) for name, service in services.items()}
    except (yaml.YAMLError, AttributeError, LookupError, TypeError):
        return {}


def _docker_volume(node: Node, image: str) -> str:
    """Return a volume name that is specific to the OS release: an older Docker cannot read a newer one's data."""
    release, dash, _ = image.rpartition(":")[2].partition("-")
    return f"{node.name}-docker{dash}{release if dash else ''}"


def _compose_service(node: Node, image: str) -> dict[str, Any]:
    return {
        "image": image,
        "pull_policy": "never",
        "container_name": container_name(node.name),
        "hostname": node.name,
        "environment": {"container": "docker"},  # tells systemd that it runs in a container
        # Avoid `privileged`: it fails if the machine lacks a capability, and exposes the machine's devices to every
        # node. SYS_RESOURCE is the capability that a machine may lack, and the nodes do not need it.
        "cap_add": ["ALL"],
        "cap_drop": ["SYS_RESOURCE"],
        "device_cgroup_rules": ["c 10:200 rwm"],  # /dev/net/tun, which init.sh creates
        "security_opt": ["seccomp=unconfined", "apparmor=unconfined"],
        # Docker mounts the private cgroup tree read-only (v1 and v2); init.sh makes it writable.
        "cgroup": "private",
        "tmpfs": ["/run", "/run/lock", "/tmp:exec"],  # noqa: S108 - a mount point, not a file
        "stop_signal": "SIGRTMIN+3",  # systemd's signal for a clean halt
        "stop_grace_period": "5s",
        "restart": "no",
        # Docker inside the node cannot stack its overlay on the node's overlay
        "volumes": [f"{_docker_volume(node, image)}:/var/lib/docker"],
        "ports": [f"{node.ssh}:{port}:{port}" for port in (22, *node.publish)],
        "networks": {"nodes": {"ipv4_address": node.cluster}},
    }
