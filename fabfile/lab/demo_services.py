"""Create the image and the secret that the demo's services need.

The image is built on each worker node from its busybox binary, so no registry is needed. The secret is a random database
password, stored in the vault of the lab's cluster.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ..common.errors import NexusError
from ..session.state.operations import ClusterVault
from ..session.workspace.hosts_file import load_hosts_file
from ..session.workspace.vault.service_secrets import load_service_secrets, set_secret
from . import compose, engine, keys, paths
from .compose import NODES
from .nodes import STATE_DIRECTORY

DEMO_IMAGE = "nexus-lab/boxed:1"
DEMO_SECRET_NAME = "REDIS_PASSWORD"  # must match the lab's services.yml
WORKERS = ("m1", "w1", "w2")
BUILD_SCRIPT = f"""set -eu
systemctl start docker
docker image inspect {DEMO_IMAGE} >/dev/null 2>&1 && exit 0
d=$(mktemp -d)
trap 'rm -rf "$d"' EXIT
mkdir "$d/bin" "$d/www"
cp /bin/busybox "$d/bin/"
echo ok >"$d/www/health"
echo 'hello from a container' >"$d/www/index.html"
tar -C "$d" -c . | docker import \\
  --change 'CMD ["/bin/busybox", "httpd", "-f", "-p", "8081", "-h", "/www"]' - {DEMO_IMAGE} >/dev/null
"""


def worker_nodes(root: Path = STATE_DIRECTORY) -> tuple[str, ...]:
    """Return the nodes that may run services, including the spare once it has joined the cluster."""
    return (*WORKERS, *keys.pinned_nodes(keys.read_known_hosts(root)))


def ensure_demo_image(nodes: Iterable[str] = WORKERS, root: Path = STATE_DIRECTORY) -> None:
    """Start Docker on the nodes and import the image where it is missing.

    Raises:
        NexusError: The lab is not running, or a node cannot run Docker.
    """
    docker = engine.find_engine(root)
    if docker is None:
        raise NexusError("the lab is not running", "start it: inv lab.up")

    def build(node: str) -> None:
        docker.run("exec", "--interactive", compose.container_name(node), "sh", "-s", stdin=BUILD_SCRIPT, timeout=120)

    with ThreadPoolExecutor() as pool:
        list(pool.map(build, nodes))


def ensure_demo_secret() -> None:
    """Set the secret if it is missing. Does nothing if hosts.yml has any host outside the lab."""
    cluster, _ = load_hosts_file(str(paths.ensure_lab_inventory()), os.environ, Path.cwd())
    lab_addresses = {node.ssh for node in NODES}
    if (
        all(host.ssh in lab_addresses for host in cluster.hosts)
        and DEMO_SECRET_NAME not in load_service_secrets(cluster).values
    ):
        set_secret(cluster, DEMO_SECRET_NAME, secrets.token_hex(16), int(time.time()), vault=ClusterVault(cluster))
