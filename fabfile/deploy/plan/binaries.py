"""Choose the version of each program that the hosts run, and fetch its binaries."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from ...common.errors import ArtifactUnavailableError
from ...common.formatting import Reporter
from ...config.model.cluster import Arch, BinarySource, Cluster, Host
from ...session.artifacts import binaries
from ...session.artifacts.model import Artifact, BackupProgram, Binaries, Program
from ...session.artifacts.vulnerabilities import find_vulnerabilities
from ...session.facts.model import Facts
from ...session.facts.paths import (
    BACKUP_SERVER_UNIT,
    CADDY_BINARY,
    CONSUL_BINARY,
    REST_SERVER_BINARY,
    RESTIC_BINARY,
    backup_units,
)
from ...session.state.cache import has_seen_cluster
from ...session.workspace.state import StateDirectory

_BACKUP_BINARIES: Mapping[BackupProgram, str] = {"restic": RESTIC_BINARY, "rest-server": REST_SERVER_BINARY}


def resolve_binaries(
    cluster: Cluster, selected: Collection[Host], facts: Mapping[str, Facts], state: StateDirectory, report: Reporter
) -> Binaries:
    """Return one version of each program, built for every architecture among the selected hosts.

    A cluster keeps the version that it was first deployed with. A different version in hosts.yml is not recorded right away,
    because the caller may only be showing a plan. Consul's version is recorded as soon as one host has it.
    """
    versions = _retained_versions(cluster, facts, state)
    installed = {file.sha256 for fact in facts.values() for file in fact.files.values()}
    cache = binaries.cache_dir(os.environ)
    sources: dict[Program, BinarySource] = {"consul": cluster.consul}
    if any(h.has_role("loadbalancer") for h in selected):
        sources["caddy"] = cluster.caddy
    builds: dict[Program, Mapping[Arch, Artifact]] = {}
    for program, binary in sources.items():
        arches = _architectures(hosts_running(program, cluster, selected), facts)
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
    for program in _BACKUP_BINARIES:
        if arches := _architectures(hosts_running(program, cluster, selected), facts):
            builds[program] = _resolve_backup_program(
                program, cluster, arches, facts, recorded=versions.get(program), cache=cache, report=report
            )
    record_installed_versions(state, cluster, builds, facts)
    return builds


def hosts_running(program: Program, cluster: Cluster, hosts: Collection[Host]) -> tuple[Host, ...]:
    """Return those of the hosts that need the program."""

    def needs(host: Host) -> bool:
        match program:
            case "consul":
                return True
            case "caddy":
                return host.has_role("loadbalancer")
            case "rest-server":
                return BACKUP_SERVER_UNIT in backup_units(cluster, host)
            case "restic":
                return any(unit != BACKUP_SERVER_UNIT for unit in backup_units(cluster, host))

    return tuple(filter(needs, hosts))


def _architectures(hosts: Collection[Host], facts: Mapping[str, Facts]) -> list[Arch]:
    return sorted({arch for host in hosts if (arch := facts[host.name].arch)})


def _retained_versions(cluster: Cluster, facts: Mapping[str, Facts], state: StateDirectory) -> dict[str, str]:
    """Return the recorded versions, except those that only a plan of a new cluster has recorded.

    Hosts without a program do not make a cluster new: `recover` installs the versions that wrote the backups.
    """
    if cluster.is_lab or has_seen_cluster(state.path):
        return state.versions()
    return {program: version for program, version in state.versions().items() if _may_be_installed(program, cluster, facts)}


def _resolve_backup_program(
    program: BackupProgram,
    cluster: Cluster,
    arches: Sequence[Arch],
    facts: Mapping[str, Facts],
    *,
    recorded: str | None,
    cache: Path,
    report: Reporter,
) -> Mapping[Arch, Artifact]:
    """Return the cluster's version, or another pinned one if that is unreachable and no host's binary would be replaced.

    hosts.yml cannot name a file for these programs, so one unreachable site would otherwise block `recover`.
    """
    requested = cluster.backup_versions.get(program)
    version = requested or recorded or _initial_version(program, arches[0], facts, cache, report)
    try:
        return binaries.resolve_binaries(program, BinarySource(version), arches, cache, None, report)
    except ArtifactUnavailableError as error:
        if requested or any(host.name not in facts for host in hosts_running(program, cluster, cluster.hosts)):
            raise
        builds = binaries.resolve_binaries(program, BinarySource(), arches, cache, None, report, fallback=True)
        deployed = {checksum for fact in facts.values() for checksum in _deployed_checksums(program, fact)}
        if not deployed <= {artifact.sha256 for artifact in builds.values()}:
            raise
        report(f"warning: {error.message}; using {builds[arches[0]].version_text} instead")
        return builds


def _initial_version(program: BackupProgram, arch: Arch, facts: Mapping[str, Facts], cache: Path, report: Reporter) -> str:
    """Return the version of a backup program without a record: the one that the hosts have, or else the default."""
    installed: dict[Arch, set[str]] = {}
    for fact in facts.values():
        if fact.arch and (checksums := _deployed_checksums(program, fact)):
            installed.setdefault(fact.arch, set()).update(checksums)
    for host_arch, checksums in sorted(installed.items()):
        if version := binaries.identify_version(program, host_arch, checksums, cache, report):
            return version
    return binaries.resolve_pinned(program, arch, cache, report).version_text


def _deployed_checksums(program: BackupProgram, fact: Facts) -> set[str]:
    """Read the manifest, because the file itself may be damaged."""
    return {file.sha256 for file in fact.manifest.files if file.path == _BACKUP_BINARIES[program]}


def _may_be_installed(program: str, cluster: Cluster, facts: Mapping[str, Facts]) -> bool:
    """Return whether a host has the program, or could not be probed. A `plan` records a version without installing it."""
    hosts, path = (
        (cluster.hosts, CONSUL_BINARY) if program == "consul" else (cluster.hosts_with_role("loadbalancer"), CADDY_BINARY)
    )
    return any(host.name not in facts or path in facts[host.name].files for host in hosts)


def vulnerability_warnings(builds: Binaries) -> list[str]:
    """Return one warning for each version with vulnerabilities that the default version does not have.

    `doctor` and `outdated` list them all, including those whose fix has no pinned checksum yet.
    """
    warnings = []
    for program, by_arch in builds.items():
        in_default = find_vulnerabilities(program, binaries.load_pins(program).default)
        for version in {artifact.version_text for artifact in by_arch.values()}:
            if avoidable := [known for known in find_vulnerabilities(program, version) if known not in in_default]:
                warnings.append(f"{avoidable[0].describe(version)}; run `inv outdated` for the full list and the steps")
    return warnings


def record_versions(state: StateDirectory, builds: Binaries) -> None:
    """Record the versions that the cluster runs or is about to run."""
    state.save_versions({program: next(iter(by_arch.values())).version_text for program, by_arch in builds.items()})


def record_installed_versions(state: StateDirectory, cluster: Cluster, builds: Binaries, facts: Mapping[str, Facts]) -> None:
    """Record a backup program's version once one host has it, and Caddy's once all load balancers have it.

    `outdated` and `doctor` rely on this record.
    """
    for program in _BACKUP_BINARIES:
        deployed = {checksum for fact in facts.values() for checksum in _deployed_checksums(program, fact)}
        if any(artifact.sha256 in deployed for artifact in builds.get(program, {}).values()):
            record_versions(state, {program: builds[program]})
    checksums = {artifact.sha256 for artifact in builds.get("caddy", {}).values()}
    files = [
        facts[h.name].files.get(CADDY_BINARY) if h.name in facts else None for h in cluster.hosts_with_role("loadbalancer")
    ]
    if checksums and all(file and file.sha256 in checksums for file in files):
        record_versions(state, {"caddy": builds["caddy"]})
