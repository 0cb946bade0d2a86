"""Choose the versions of Consul and Caddy, and fetch the binaries of all programs."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from pathlib import Path

from ...common.formatting import Reporter
from ...config.model.cluster import Arch, BinarySource, Cluster, Host
from ...session.artifacts import binaries
from ...session.artifacts.model import Artifact, Binaries, Program
from ...session.artifacts.vulnerabilities import find_vulnerabilities
from ...session.facts.model import Facts
from ...session.facts.paths import BACKUP_SERVER_UNIT, CADDY_BINARY, CONSUL_BINARY, backup_units
from ...session.workspace.state import StateDirectory


def resolve_binaries(
    cluster: Cluster, selected: Collection[Host], facts: Mapping[str, Facts], state: StateDirectory, report: Reporter
) -> Binaries:
    """Return one version of each program, built for every architecture among the selected hosts.

    A cluster keeps the version that it was first deployed with. A different version in hosts.yml is not recorded right away,
    because the caller may only be showing a plan. Consul's version is recorded as soon as one host has it.
    """
    versions = {
        program: version
        for program, version in state.versions().items()
        if cluster.is_lab or not find_vulnerabilities(program, version) or _may_be_installed(program, cluster, facts)
    }
    installed = {file.sha256 for fact in facts.values() for file in fact.files.values()}
    cache = binaries.cache_dir(os.environ)
    sources: dict[Program, BinarySource] = {"consul": cluster.consul}
    if any(h.has_role("loadbalancer") for h in selected):
        sources["caddy"] = cluster.caddy
    builds: dict[Program, Mapping[Arch, Artifact]] = {}
    for program, binary in sources.items():
        hosts = [h for h in selected if program == "consul" or h.has_role("loadbalancer")]
        arches = sorted({a for h in hosts if (a := facts[h.name].arch)})
        recorded_version = versions.get(program)
        builds[program] = binaries.resolve_binaries(
            program, binary, arches, cache, recorded_version, report, fallback=cluster.is_lab
        )
    record_versions(
        state,
        {
            program: build
            for program, build in builds.items()
            if program not in versions
            or (program == "consul" and any(artifact.sha256 in installed for artifact in build.values()))
        },
    )
    record_caddy_version(state, cluster, builds, facts)
    return {**builds, **_resolve_backup_binaries(cluster, selected, facts, cache, report)}


def _resolve_backup_binaries(
    cluster: Cluster, selected: Collection[Host], facts: Mapping[str, Facts], cache: Path, report: Reporter
) -> Binaries:
    """Return restic and rest-server where they are needed. Their versions follow the toolkit's, so none is recorded."""
    builds: dict[Program, dict[Arch, Artifact]] = {}
    for host in selected:
        for unit in backup_units(cluster, host):
            program: Program = "rest-server" if unit == BACKUP_SERVER_UNIT else "restic"
            if (arch := facts[host.name].arch) and arch not in builds.setdefault(program, {}):
                builds[program][arch] = binaries.resolve_pinned(program, arch, cache, report)
    return builds


def _may_be_installed(program: str, cluster: Cluster, facts: Mapping[str, Facts]) -> bool:
    """Return whether a host has the program, or could not be probed. A `plan` records a version without installing it."""
    hosts, path = (
        (cluster.hosts, CONSUL_BINARY) if program == "consul" else (cluster.hosts_with_role("loadbalancer"), CADDY_BINARY)
    )
    return any(host.name not in facts or path in facts[host.name].files for host in hosts)


def vulnerability_warnings(builds: Binaries) -> list[str]:
    """Return one warning for each known vulnerability of these builds."""
    return [
        f"{vulnerability.describe(version)}; run `inv outdated` for the upgrade steps"
        for program, by_arch in builds.items()
        for version in {artifact.version_text for artifact in by_arch.values()}
        for vulnerability in find_vulnerabilities(program, version)
    ]


def record_versions(state: StateDirectory, builds: Binaries) -> None:
    """Record the versions that the cluster runs or is about to run."""
    state.save_versions({program: next(iter(by_arch.values())).version_text for program, by_arch in builds.items()})


def record_caddy_version(state: StateDirectory, cluster: Cluster, builds: Binaries, facts: Mapping[str, Facts]) -> None:
    """Record Caddy's version once all load balancers have it. `outdated` and `doctor` rely on this record."""
    checksums = {artifact.sha256 for artifact in builds.get("caddy", {}).values()}
    files = [
        facts[h.name].files.get(CADDY_BINARY) if h.name in facts else None for h in cluster.hosts_with_role("loadbalancer")
    ]
    if checksums and all(file and file.sha256 in checksums for file in files):
        record_versions(state, {"caddy": builds["caddy"]})
