"""Define the lab's nodes and render their Compose file."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from .packet_rules import BOUND_PORTS, BRIDGE_PREFIX

PROJECT = "nexus-lab"
# Part of 198.18.0.0/15, which is reserved for testing (RFC 2544) and so cannot shadow a real network.
SUBNET = "198.18.7.0/24"
TUN_DEVICE_RULE = "c 10:200 rwm"  # /dev/net/tun, which init.sh creates
_LOOP_DEVICE_RULES = ("b 7:* rwm", "c 10:237 rwm")  # for the images of standby volumes; init.sh creates these too
# Go sizes its scheduler for the whole machine, which all nodes share. Its idle threads then spin after each packet, and
# starve a small machine until Consul's probes time out. With this setting, a node behaves like a server with one core.
_NODE_COMMAND = ("/usr/local/sbin/nexus-lab-init", "systemd.setenv=GOMAXPROCS=1")
SPARE = "spare"
ROUTER = "router"  # the container that joins the clouds
ORACLE_NODE = "m2"  # with clouds, it has the firewall rules of Oracle Cloud's images
_SCRIPT_DIRECTORY = Path(__file__).parent / "node"
_DELAY_PROGRAM = Path(__file__).with_name("delay_packets.py")


@dataclass(frozen=True, slots=True)
class Node:
    """A container that acts as a host.

    Attributes:
        ssh: The loopback address at which the operator reaches it.
        cluster: Its address on the network between the nodes.
        users: The users that may log in with the lab's key.
        trusted: Whether lab.up pins its host key. False for the spare, whose key add-worker pins.
    """

    name: str
    ssh: str
    cluster: str
    users: tuple[str, ...] = ("root", "ops")
    trusted: bool = True


NODES = (
    Node("m1", "127.0.7.1", "198.18.7.11"),
    Node("m2", "127.0.7.2", "198.18.7.12"),
    Node("m3", "127.0.7.3", "198.18.7.13"),
    Node("w1", "127.0.7.4", "198.18.7.14"),
    Node("w2", "127.0.7.5", "198.18.7.15", users=("ops",)),
    Node("lb1", "127.0.7.6", "198.18.7.16"),
    Node(SPARE, "127.0.7.7", "198.18.7.17", trusted=False),
)


@dataclass(frozen=True, slots=True)
class Cloud:
    """One of the separate networks of `lab.up --clouds`.

    Attributes:
        prefix: The first three octets of its /24 subnet.
        nodes: The names of its nodes.
        behind_nat: Whether the router masquerades its outgoing connections and drops incoming ones.
    """

    name: str
    prefix: str
    nodes: tuple[str, ...]
    behind_nat: bool = False

    @property
    def subnet(self) -> str:
        return f"{self.prefix}.0/24"

    @property
    def router(self) -> str:
        """The router's address in this cloud. Docker's gateway has the first address."""
        return f"{self.prefix}.254"


CLOUDS = (
    Cloud("cloud-a", "198.18.11", ("m1", "w1", "lb1")),
    Cloud("cloud-b", "198.18.12", ("m2", SPARE)),
    Cloud("cloud-c", "198.18.13", ("m3", "w2"), behind_nat=True),
)
ROUND_TRIPS_MS = {(CLOUDS[0], CLOUDS[1]): 20, (CLOUDS[0], CLOUDS[2]): 80, (CLOUDS[1], CLOUDS[2]): 150}
PACKET_LOSS = 0.01  # between clouds, in each direction
_CLOUD_BY_NODE = {name: cloud for cloud in CLOUDS for name in cloud.nodes}
# The same nodes with their addresses in the clouds. Each keeps its last octet.
CLOUD_NODES = tuple(
    replace(node, cluster=f"{_CLOUD_BY_NODE[node.name].prefix}.{node.cluster.rpartition('.')[2]}") for node in NODES
)


def container_name(name: str) -> str:
    """Return the name of a node's container."""
    return f"{PROJECT}-{name}"


def compose_file(root: Path) -> Path:
    """Return the path of the Compose file, which `nodes.up` writes to the lab's state directory `root`."""
    return root / "compose.yml"


def render_compose(image: str, spare: str = "", *, clouds: bool = False) -> str:
    """Render the Compose file: all nodes on one network, each with SSH published on its own loopback address.

    Args:
        spare: The spare node's image, if it differs from `image`.
        clouds: Put the nodes on the networks of CLOUDS instead, and add the router.
    """
    images = {node.name: image for node in NODES} | ({SPARE: spare} if spare else {})
    if clouds:
        services = {node.name: _cloud_service(node, images[node.name]) for node in CLOUD_NODES}
        services[ROUTER] = _router_service(image)
        subnets = {cloud.name: cloud.subnet for cloud in CLOUDS}
    else:
        services = {node.name: _compose_service(node, images[node.name]) for node in NODES}
        subnets = {"nodes": SUBNET}
    document = {
        "name": PROJECT,
        "services": services,
        "networks": {name: _network(subnet) for name, subnet in subnets.items()},
        "volumes": {_docker_volume(node, images[node.name]): {} for node in NODES},
    }
    return yaml.safe_dump(document, sort_keys=False)


def parse_node_images(text: str) -> dict[str, str]:
    """Return each node's image from the output of `render_compose`. Empty if the file is corrupt."""
    try:
        services = yaml.safe_load(text)["services"]
        return {str(name): str(service["image"]) for name, service in services.items()}
    except yaml.YAMLError, AttributeError, LookupError, TypeError:
        return {}


def _network(subnet: str) -> dict[str, Any]:
    bridge = BRIDGE_PREFIX + subnet.split(".")[2]
    return {"ipam": {"config": [{"subnet": subnet}]}, "driver_opts": {"com.docker.network.bridge.name": bridge}}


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
        "command": list(_NODE_COMMAND),
        "environment": {"container": "docker"},  # tells systemd that it runs in a container
        # Avoid `privileged`: it fails if the machine lacks a capability, and exposes the machine's devices to every
        # node. SYS_RESOURCE is the capability that a machine may lack, and the nodes do not need it.
        "cap_add": ["ALL"],
        "cap_drop": ["SYS_RESOURCE"],
        "device_cgroup_rules": [TUN_DEVICE_RULE, *_LOOP_DEVICE_RULES],
        "security_opt": ["seccomp=unconfined", "apparmor=unconfined", "label=disable"],
        # Docker mounts the private cgroup tree read-only (v1 and v2); init.sh makes it writable.
        "cgroup": "private",
        "tmpfs": ["/run", "/run/lock", "/tmp:exec"],  # noqa: S108 - a mount point, not a file
        "stop_signal": "SIGRTMIN+3",  # systemd's signal for a clean halt
        "stop_grace_period": "5s",
        "restart": "no",
        # Docker inside the node cannot stack its overlay on the node's overlay
        "volumes": [f"{_docker_volume(node, image)}:/var/lib/docker"],
        "ports": [f"{node.ssh}:{bound}:{port}" for port, bound in BOUND_PORTS.items()],  # any node can be a load balancer
        "networks": {"nodes": {"ipv4_address": node.cluster}},
    }


def _cloud_service(node: Node, image: str) -> dict[str, Any]:
    cloud = _CLOUD_BY_NODE[node.name]
    # Includes the subnet behind NAT: the router drops those packets, whereas Docker's gateway might deliver them.
    other_subnets = [other.subnet for other in CLOUDS if other != cloud]
    firewall = "oracle" if node.name == ORACLE_NODE else "none"
    return _compose_service(node, image) | {
        "networks": {cloud.name: {"ipv4_address": node.cluster}},
        "command": _script_command("cloud-node.sh", cloud.router, firewall, *other_subnets),
    }


def _router_service(image: str) -> dict[str, Any]:
    """Return the router's service.

    Docker's rules on the machine also see bridged frames, but leave routed traffic alone. Its isolation rules match only
    packets that change bridges on the machine. Its masquerade rule is evaluated only for a connection's first frame,
    which is still on the sender's own bridge.
    """
    public = ",".join(cloud.subnet for cloud in CLOUDS if not cloud.behind_nat)
    private = ",".join(cloud.subnet for cloud in CLOUDS if cloud.behind_nat)
    return {
        "image": image,
        "pull_policy": "never",
        "container_name": container_name(ROUTER),
        "hostname": ROUTER,
        "command": _script_command("cloud-router.sh", public, private, *_delay_command()),
        # Twice a node's weight, so that busy nodes add little delay. A much larger one would concentrate the weight of
        # a shared cgroup on the router's core, and starve the nodes on the other cores.
        "cpu_shares": 2048,
        "cap_add": ["NET_ADMIN"],
        "security_opt": ["seccomp=unconfined", "apparmor=unconfined", "label=disable"],
        "cgroup": "private",
        "sysctls": {"net.ipv4.ip_forward": "1"},
        "stop_signal": "SIGKILL",  # as PID 1, Python ignores SIGTERM
        "restart": "no",
        "networks": {cloud.name: {"ipv4_address": cloud.router} for cloud in CLOUDS},
    }


def _delay_command() -> list[str]:
    """Return the command that applies ROUND_TRIPS_MS and PACKET_LOSS in the router."""
    links = []
    for pair, round_trip in ROUND_TRIPS_MS.items():
        for source, target in (pair, pair[::-1]):
            # Replies to a cloud behind NAT are addressed to the router.
            destinations = f"{target.subnet},{source.router}" if target.behind_nat else target.subnet
            links.append(f"{source.subnet}:{destinations}:{round_trip / 2:g}")
    return ["python3", "-c", _DELAY_PROGRAM.read_text(), str(PACKET_LOSS), *links]


def _script_command(name: str, *arguments: str) -> list[str]:
    """Return a Compose command that runs a script from node/. It is inlined, so that every lab uses the same image."""
    script = (_SCRIPT_DIRECTORY / name).read_text().replace("$", "$$")  # Compose would substitute variables
    return ["/bin/sh", "-c", script, name, *arguments]
