"""Render the desired end state as plain files, so that all tools deploy the same bytes."""

from __future__ import annotations

import gzip
import os
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from fabfile.common.errors import NexusError
from fabfile.config.model.cluster import Cluster
from fabfile.deploy.cluster_flow import prepare_cluster
from fabfile.deploy.plan.observe import observe_cluster
from fabfile.session.artifacts.model import Artifact
from fabfile.session.context import Session
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.facts.manifest import Directory, File, Manifest
from fabfile.session.facts.paths import CONSUL_CONFIG_FILE
from tests.bench.harness.measure import Progress
from tests.bench.harness.targets import Entry, HostFiles

UNIT = "/etc/systemd/system/consul.service"
CONFIG = "/etc/consul.d"


@dataclass(frozen=True, slots=True)
class EndState:
    """The files to deploy. Both directories have one subdirectory per host.

    Attributes:
        directory: The files exactly as Nexus Ops deploys them, with Consul on the mesh.
        meshless_directory: The same files with Consul on the hosts' own addresses, for a tool that creates no mesh.
        binary: The unpacked Consul.
    """

    directory: Path
    meshless_directory: Path
    binary: Path
    version: str
    host_files: Mapping[str, HostFiles]


def prepare(cluster: Cluster, work: Path, progress: Progress) -> EndState:
    """Render every host's files and unpack Consul. All hosts must be reachable and have the same architecture."""
    with Session(cluster) as session:
        plan = prepare_cluster(
            session, observe_cluster(session.reporting_to(progress), cluster.hosts, read_only=True), cluster.hosts
        )
    consul = plan.binaries["consul"]
    if len(consul) != 1:
        raise NexusError(f"the hosts have different architectures: {', '.join(consul)}")
    directory, meshless = work / "files", work / "files-meshless"
    for stale in (directory, meshless):
        shutil.rmtree(stale, ignore_errors=True)
    host_files = {name: _write(host_plan.desired, directory / name) for name, host_plan in plan.host_plans.items()}
    shutil.copytree(directory, meshless)
    for name in host_files:
        config = meshless / name / source_name(CONSUL_CONFIG_FILE)
        config.write_bytes(with_own_addresses(config.read_bytes(), plan.addresses.values()))
    artifact = next(iter(consul.values()))
    return EndState(directory, meshless, unpack(artifact, work), artifact.version_text, host_files)


def with_own_addresses(config: bytes, addresses: Iterable[HostAddress]) -> bytes:
    """Replace each mesh address in a Consul configuration with the host's own address."""
    for address in addresses:
        config = config.replace(f'"{address.mesh}"'.encode(), f'"{address.bind}"'.encode())
    return config


def _write(manifest: Manifest, directory: Path) -> HostFiles:
    """Write the Consul files of a host's manifest to `directory`."""
    directory.mkdir(mode=0o700, parents=True)
    files = [file for file in manifest.files if file.path == UNIT or file.path.startswith(CONFIG + "/")]
    for file in files:
        (directory / source_name(file.path)).write_bytes(file.content or b"")
    return HostFiles(
        tuple(_entry(d) for d in manifest.directories if f"{d.path}/".startswith(CONFIG + "/")),
        tuple({**_entry(f), "source": source_name(f.path)} for f in files if f.path != UNIT),
    )


def source_name(path: str) -> str:
    """Return the local file name for a path on a host, such as `etc_consul.d_consul.hcl`."""
    return path.strip("/").replace("/", "_")


def _entry(item: File | Directory) -> Entry:
    return {"path": item.path, "mode": item.mode, "owner": item.owner, "group": item.group}


def unpack(artifact: Artifact, work: Path) -> Path:
    """Decompress the binary and return its path. It is cached under its checksum for later runs."""
    path = work / f"{artifact.program}-{artifact.sha256[:16]}"
    if not path.exists():
        new = path.with_suffix(".new")
        with gzip.open(artifact.packed) as source, new.open("wb") as out:
            shutil.copyfileobj(source, out, 1 << 20)
        new.chmod(0o755)
        os.replace(new, path)
    return path
