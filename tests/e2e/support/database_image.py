"""Build a PostgreSQL image and load it on the lab's workers.

The image contains Debian's PostgreSQL and is built like the node image, so no registry is needed. It is built only for
tests that use it. The local Docker engine caches it, and each worker node gets a copy.
"""

from __future__ import annotations

import contextlib
import hashlib
import subprocess
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fabfile.common.errors import NexusError
from fabfile.lab import apt, compose, engine, node_image
from fabfile.lab.apt import Log
from fabfile.lab.demo_services import WORKERS
from fabfile.lab.engine import Engine
from fabfile.lab.node_image import bootstrap_image
from fabfile.lab.nodes import STATE_DIRECTORY
from fabfile.lab.os_releases import DEFAULT_RELEASE, SUITES

REPOSITORY = "nexus-lab-postgres"
_RECIPE_DIRECTORY = Path(__file__).parent / "database"
_RECIPE_FILES = ("setup.sh", "run.sh")
_CMD = '["/usr/local/sbin/nexus-lab-postgres"]'
# Documentation, translations and PostgreSQL's JIT compiler, which is twice the size of PostgreSQL itself.
EXCLUDED_PATHS = (
    "/usr/share/doc/*",
    "/usr/share/man/*",
    "/usr/share/locale/*",
    "/usr/lib/llvm-*",
    "/usr/lib/*/libLLVM*",
    "/usr/lib/postgresql/*/lib/bitcode/*",
    "/usr/lib/postgresql/*/lib/llvmjit*",
)
_BUILD_DIRECTORY = "/root/nexus-lab"  # in the root file system, during the build
# Stop the package from creating a default database during installation.
NO_DEFAULT_CLUSTER_HOOKS = (
    'mkdir -p "$1/etc/postgresql-common/createcluster.d"',
    'echo "create_main_cluster = false" >"$1/etc/postgresql-common/createcluster.d/lab.conf"',
)


def bootstrap_command(suite: str) -> list[str]:
    """Return the mmdebstrap command that writes the root file system to stdout as a tar, using the local apt sources."""
    hooks = (
        f'mkdir "$1{_BUILD_DIRECTORY}"',
        f'cp {" ".join(_RECIPE_FILES)} "$1{_BUILD_DIRECTORY}/"',
        f'chroot "$1" sh {_BUILD_DIRECTORY}/setup.sh {_BUILD_DIRECTORY}',
        f'rm -r "$1{_BUILD_DIRECTORY}"',
    )
    return [
        "mmdebstrap",
        "--variant=minbase",
        "--format=tar",
        "--include=postgresql",
        *(f"--dpkgopt=path-exclude={path}" for path in EXCLUDED_PATHS),
        *(f"--essential-hook={hook}" for hook in NO_DEFAULT_CLUSTER_HOOKS),
        *(f"--customize-hook={hook}" for hook in hooks),
        suite,
        "-",
    ]


def image_tag() -> str:
    """Return `nexus-lab-postgres:HASH`. The hash covers all inputs, so a changed recipe is rebuilt."""
    recipe = hashlib.sha256("\0".join((*bootstrap_command(""), _CMD)).encode())
    for name in _RECIPE_FILES:
        recipe.update((_RECIPE_DIRECTORY / name).read_bytes())
    return f"{REPOSITORY}:{recipe.hexdigest()[:12]}"


def can_build() -> bool:
    """Return whether this machine can build the image, which requires root on Debian or Ubuntu."""
    return apt.can_install()


def ensure_database_image(log: Log, nodes: Iterable[str] = WORKERS, root: Path = STATE_DIRECTORY) -> str:
    """Build the image if necessary, load it on the nodes that lack it, and return its tag.

    Raises:
        NexusError: The lab is not running, or the build failed.
    """
    docker = engine.find_engine(root)
    if docker is None:
        raise NexusError("the lab is not running", "start it: inv lab.up")
    tag = image_tag()
    if not docker.run("images", "--quiet", tag).strip():
        _build(docker, tag, root, log)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: load_on_node(docker, tag, node), nodes))
    return tag


def _build(docker: Engine, tag: str, root: Path, log: Log) -> None:
    if not can_build():
        raise NexusError("building the database image requires root on Debian or Ubuntu")
    log("building the database image (once; about a minute)")
    started = time.monotonic()
    node_image.ensure_mmdebstrap(log)
    suite = SUITES[DEFAULT_RELEASE]
    bootstrap_image(
        docker, "database image", bootstrap_command(suite), _RECIPE_DIRECTORY, _CMD, tag, root / "database-image.log"
    )
    for old in set(docker.run("images", "--format", "{{.Repository}}:{{.Tag}}", REPOSITORY).split()) - {tag}:
        with contextlib.suppress(NexusError):
            docker.run("rmi", old)
    log(f"database image ready in {time.monotonic() - started:.0f} s")


def load_on_node(docker: Engine, image: str, node: str) -> None:
    """Copy a local image to the node's Docker, unless the node has an image of that name."""
    container = compose.container_name(node)
    docker.run("exec", container, "systemctl", "start", "docker")
    if docker.run("exec", container, "docker", "images", "--quiet", image).strip():
        return
    with subprocess.Popen(["docker", "save", image], env=docker.env, stdout=subprocess.PIPE) as source:
        load = ["docker", "exec", "--interactive", container, "docker", "load", "--quiet"]
        result = subprocess.run(load, env=docker.env, stdin=source.stdout, capture_output=True, text=True, check=False)
    if source.returncode != 0 or result.returncode != 0:
        raise NexusError(f"loading the database image on {node} failed: {result.stderr.strip() or 'docker save failed'}")
