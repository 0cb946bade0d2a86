"""A sample cluster with its binaries, manifests and facts."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from fabfile.config.model import service
from fabfile.config.model.cluster import Arch, Cluster, Host
from fabfile.config.model.network import MeshNode
from fabfile.config.model.secrets import KeyPair, Secrets, Token
from fabfile.deploy.desired.host import ClusterContext
from fabfile.deploy.desired.host import desired_manifest as host_desired_manifest
from fabfile.session.artifacts.model import AgentProgram, Artifact, Program
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.facts.manifest import Manifest
from fabfile.session.facts.model import Facts, FileFact, UnitFact
from fabfile.session.workspace.vault.credentials import token_names
from nexus_agents.protocol.codec import decode, encode
from nexus_agents.protocol.spec import DesiredServices
from tests.support.hosts.script_host import sha256_hex

HOSTS = (
    Host("m1", "192.0.2.1", ("manager",), labels={"zone": "a", "disk": "ssd"}, advertise="203.0.113.1"),
    Host("w1", "192.0.2.2", ("worker",), labels={"zone": "b"}),
    Host("lb1", "192.0.2.3", ("loadbalancer",)),
    Host("mw1", "192.0.2.4", ("manager", "worker"), primary=True),
    Host("all1", "192.0.2.5", ("manager", "worker", "loadbalancer"), advertise="203.0.113.5"),
)
CLUSTER = Cluster("prod", HOSTS, Path("/ops/hosts.yml"), Path("/ops/.nexus/prod"), "dc1")
ADDRESSES = {
    "m1": HostAddress("10.0.0.1", "203.0.113.1", "10.77.1.1"),
    "w1": HostAddress("10.0.0.2", "10.0.0.2", "10.77.2.1"),
    "lb1": HostAddress("10.0.0.3", "10.0.0.3", "10.77.3.1"),
    "mw1": HostAddress("10.0.0.4", "10.0.0.4", "10.77.4.1"),
    "all1": HostAddress("10.0.0.5", "203.0.113.5", "10.77.5.1"),
}
SECRETS = Secrets(
    "Z29zc2lw" * 5 + "Z28=",
    KeyPair("CA CERT\n", "CA KEY\n"),
    ("CA CERT\n",),
    {h.name: KeyPair(f"CERT {h.name}\n", f"KEY {h.name}\n") for h in HOSTS},
    {name: Token(f"accessor {name}", f"token-of-{name}") for h in HOSTS for name in token_names(h)},
    snapshots="AGE-SECRET-KEY-1" + "GFPYYSJZ" * 6 + "GFPQ4EGAEX",  # 32 times the byte 0x42
    mesh={
        h.name: MeshNode(n, f"public{h.name}".ljust(43, "A") + "=", f"private{h.name}".ljust(43, "A") + "=")
        for n, h in enumerate(HOSTS, 1)
    },
)
AGENTS = AgentProgram("a9" * 32, Path("/cache/agents.gz"), "0.1.0+sample")
CONTEXT = ClusterContext(CLUSTER, "0123456789abcdef", ADDRESSES, SECRETS, AGENTS)
VERSIONS = {"1.8.7": (1, 8, 7), "1.17.0": (1, 17, 0), "1.22.7": (1, 22, 7)}


def make_cluster(**roles: str) -> Cluster:
    """Build a cluster from roles by host name, such as `make_cluster(m1="manager worker")`. Addresses are sequential."""
    hosts = tuple(
        Host(name, f"192.0.2.{n}", tuple(host_roles.split()))  # type: ignore[arg-type]
        for n, (name, host_roles) in enumerate(roles.items(), 1)
    )
    return Cluster("prod", hosts, Path("/ops/hosts.yml"), Path("/ops/.nexus/prod"), "dc1")


def artifact(program: Program, version: str, arch: Arch = "amd64") -> Artifact:
    """Return an artifact without content. Its checksum is derived from the arguments."""
    release = tuple(int(n) for n in version.split("."))
    digest = sha256_hex(f"{program} {version} {arch}".encode())
    return Artifact(
        program,
        (release[0], release[1], release[2]),
        version,
        arch,
        digest,
        1000,
        Path(f"/cache/{digest}.gz"),
        sha256_hex(digest.encode()),
        500,
        f"HashiCorp's release {version}",
    )


def desired_manifest(
    name: str, version: str = "1.22.7", arch: Arch = "amd64", context: ClusterContext = CONTEXT, caddy: str = "2.11.2"
) -> Manifest:
    binaries = {"consul": artifact("consul", version, arch), "caddy": artifact("caddy", caddy, arch)}
    binaries |= {"restic": artifact("restic", "0.18.0", arch), "rest-server": artifact("rest-server", "0.14.0", arch)}
    return host_desired_manifest(context, context.cluster.host(name), binaries)  # type: ignore[arg-type]


def bare_facts(**changes: Any) -> Facts:
    """Return the facts of a Debian host that meets the requirements and has never been deployed to."""
    facts = Facts(
        machine="x86_64",
        bits=64,
        os_id="debian",
        os_version="12",
        os_name="Debian GNU/Linux 12 (bookworm)",
        cpus=2,
        memory_kb=2_000_000,
        disk_kb=10_000_000,
        python=(3, 11, 2),
        systemd=252,
        now=1_700_000_000.0,
        boot_id="b",
        addresses=(("eth0", "10.0.0.9"),),
        default_device="eth0",
        ssh_client=None,
        ssh_port=None,
        ufw=False,
        users=frozenset({"root"}),
        files={},
        not_regular=frozenset(),
        units={},
        stamps={},
        store=frozenset(),
        current=None,
        manifest=Manifest(),
        previous=None,
        pending=None,
        lock=None,
    )
    return replace(facts, **changes)


def active(enabled: bool = True) -> UnitFact:
    return UnitFact("loaded", "active", "running", enabled)


def facts_for(manifest: Manifest, **changes: Any) -> Facts:
    """Return the facts of a host that matches `manifest` exactly."""
    files = {f.path: FileFact(f.sha256, f.mode, f.owner, f.group, len(f.content or b""), f.content) for f in manifest.files}
    facts = bare_facts(
        users=frozenset({"root", *(a.name for a in manifest.accounts)}),
        files=files,
        units={u.name: active() for u in manifest.units},
        stamps={u.name: u.stamp for u in manifest.units},
        store=frozenset(f.sha256 for f in manifest.files),
        current=manifest.id,
        manifest=manifest,
    )
    return replace(facts, **changes)


def as_published(services: service.Services, **fields: Any) -> service.Published:
    """Return what a cluster knows after these services were published and read back. `fields` are set on the result."""
    desired = decode(DesiredServices, encode(service.desired_services(services)))
    return replace(service.Published(services=desired.services), **fields)
