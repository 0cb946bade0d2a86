"""Upgrade a program on the hosts: check the version, update hosts.yml and deploy."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from dataclasses import replace

from ...common.errors import InputError
from ...config.model.cluster import Arch, BinarySource, Cluster, Host
from ...deploy.data_risks import refuse_outdated_hosts
from ...deploy.operations import DeployRequest, apply_deploy, confirm_deploy, prepare_deploy, run_deploy
from ...deploy.plan.compatibility import check_consul_version_change
from ...deploy.plan.observe import probe_hosts
from ...health.queries import fetch_consul_versions
from ...session.artifacts import binaries
from ...session.artifacts.checksums import parse_checksums
from ...session.artifacts.model import BackupProgram, ConfigurableProgram, check_against_pins, checksum_list_url
from ...session.console.output import print_message
from ...session.context import Session
from ...session.workspace.editing import read_config_text
from ...session.workspace.hosts_file import set_binary, with_binary


def check_upgrade(
    cluster: Cluster,
    program: ConfigurableProgram,
    desired: BinarySource,
    hosts: Collection[Host],
    checksums: Sequence[str] = (),
) -> BinarySource:
    """Validate an upgrade and return the source to write to hosts.yml, with the version filled in for a local file.

    Args:
        checksums: The operator's checksums or lists of them, as text. They extend those of `desired`.

    Raises:
        InputError: A checksum is invalid, or one that the hosts need is missing.
        RefusedError: Consul cannot move to this version in one step.
    """
    with Session(cluster) as session:
        if desired.file:
            arches = _fetch_architectures(session, hosts)
            builds = binaries.resolve_binaries(program, desired, arches, binaries.cache_dir(os.environ), None, print_message)
            desired = replace(desired, version=".".join(map(str, next(iter(builds.values())).version)))
        elif checksums:
            desired = _with_checksums(program, desired, checksums, _fetch_architectures(session, hosts))
        # Fail now if hosts.yml cannot be edited.
        with_binary(read_config_text(cluster.source, ""), cluster.source, program, desired)
        if program == "consul" and desired.version:
            running = fetch_consul_versions(session)
            managers = [host.name for host in cluster.hosts_with_role("manager")]
            # Check this before downloading a release.
            check_consul_version_change(running, managers, desired.version, binaries.load_pins(program).all_versions)
    return desired


def _fetch_architectures(session: Session, hosts: Collection[Host]) -> list[Arch]:
    facts, _ = probe_hosts(session, hosts)
    return sorted({arch for host in hosts if (arch := facts[host.name].arch)})


def _with_checksums(
    program: ConfigurableProgram, desired: BinarySource, texts: Sequence[str], arches: Sequence[Arch]
) -> BinarySource:
    version, pins = desired.version or "", binaries.load_pins(program)
    hint = f"download {checksum_list_url(program, version, pins)}\nand run inv upgrade {program} {version} --checksum FILE"
    desired = replace(desired, checksums={**desired.checksums, **parse_checksums(texts, version, arches, pins, hint)})
    check_against_pins(program, desired, pins)
    if missing := [arch for arch in arches if arch not in desired.checksums and not pins.covers(version, arch)]:
        raise InputError([f"--checksum: has no checksum for the {' and '.join(missing)} hosts"], hint)
    return desired


def upgrade_backup_program(
    cluster: Cluster, program: BackupProgram, version: str, hosts: tuple[Host, ...], yes: bool
) -> None:
    """Deploy a version of restic or rest-server. The deploy records it in the cluster's state."""
    refuse_outdated_hosts(cluster)
    request = DeployRequest(command=f"upgrade {program} {version}", hosts=hosts, yes=yes)
    run_deploy(replace(cluster, backup_versions={program: version}), request)


def run_upgrade(
    cluster: Cluster,
    program: ConfigurableProgram,
    desired: BinarySource,
    hosts: tuple[Host, ...],
    yes: bool,
) -> None:
    """Deploy the new version. hosts.yml is updated on confirmation, so any later deploy completes an interrupted upgrade."""
    refuse_outdated_hosts(cluster)
    upgraded = replace(
        cluster.with_binary(program, desired), text=with_binary(cluster.text, cluster.source, program, desired)
    )
    request = DeployRequest(command=f"upgrade {program} {desired.version}", hosts=hosts, yes=yes)
    with Session(upgraded) as session:
        plan = prepare_deploy(session, request)
        if program == "consul" and plan.hosts:  # a resumed upgrade gets a snapshot too
            plan = replace(plan, hosts=replace(plan.hosts, starts_upgrade=True))
        confirm_deploy(session, plan, request)
        set_binary(cluster.source, program, desired)
        print_message(f"{cluster.source.name} now specifies {program} {desired.version}")
        apply_deploy(session, plan, request)
