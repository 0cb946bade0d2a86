"""The programs, keys and units for backups. None of them depends on services.yml: policies are published in Consul."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from nexus_agents.protocol.backups import (
    ADMIN_PORT,
    APPEND_PORT,
    KEY_SERVICE_PORT,
    ManagerSecrets,
    ManagerSettings,
    ServerSettings,
    WorkerSettings,
    key_service_token,
    server_key,
)
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.naming import BACKUPS_SLICE

from ...common.templates import render_template
from ...config.model.cluster import Cluster, Host
from ...config.model.secrets import Secrets
from ...session.artifacts.model import AgentProgram, Artifact, Program
from ...session.facts import paths
from ...session.facts.manifest import Account, File, Manifest, Unit, compute_stamp, text_file
from ...session.workspace.vault.backups import backup_master_key, keyring

# Cleaning a host deletes the home directories of its accounts, so the repositories must not be in one.
SERVER_ACCOUNT = Account("nexus-backup-server", "/nonexistent")
MANAGER_ACCOUNT = Account("nexus-backup-manager", "/nonexistent")


@dataclass(frozen=True, slots=True)
class BackupContext:
    """The inputs of one host's backup manifests. `address` and `managers` are mesh addresses."""

    cluster: Cluster
    host: Host
    address: str
    managers: tuple[str, ...]
    secrets: Secrets
    agents: AgentProgram


@dataclass(frozen=True, slots=True)
class BackupUnitView:
    """Template context of the units: the cluster's name and range, and the directory of the repositories."""

    name: str
    network: str
    path: str = ""


def backup_ports(cluster: Cluster, host: Host) -> tuple[int, ...]:
    """Return the TCP ports that the host's firewall must accept from the mesh."""
    ports = {paths.BACKUP_MANAGER_UNIT: (KEY_SERVICE_PORT,), paths.BACKUP_SERVER_UNIT: (APPEND_PORT, ADMIN_PORT)}
    return tuple(sorted(port for unit in paths.backup_units(cluster, host) for port in ports.get(unit, ())))


def backup_manifests(context: BackupContext, binaries: Mapping[Program, Artifact]) -> Iterator[Manifest]:
    """Yield a manifest for each part that the host has in backups."""
    units = paths.backup_units(context.cluster, context.host)
    if units:  # systemd starts a slice with its first unit
        yield Manifest(files=(_unit_file(context, BACKUPS_SLICE),))
    if paths.BACKUP_SERVER_UNIT in units:
        yield _server_manifest(context, binaries["rest-server"])
    if {paths.BACKUP_MANAGER_UNIT, paths.BACKUP_SCHEDULER_UNIT} & set(units):
        yield Manifest(files=(_binary_file(paths.RESTIC_BINARY, binaries["restic"]),))
    if paths.BACKUP_MANAGER_UNIT in units:
        yield _manager_manifest(context, binaries["restic"])
    if paths.BACKUP_SCHEDULER_UNIT in units:
        yield _scheduler_manifest(context, binaries["restic"])


def _server_manifest(context: BackupContext, rest_server: Artifact) -> Manifest:
    destination = next(d for d in context.cluster.backups.values() if d.host == context.host.name)
    settings = ServerSettings(
        address=context.address, managers=context.managers, path=destination.path, max_size=destination.max_size
    )
    key = server_key(backup_master_key(context.secrets), context.address)
    files = (
        _binary_file(paths.REST_SERVER_BINARY, rest_server),
        _settings_file(paths.BACKUP_SERVER_SETTINGS_FILE, paths.BACKUP_SERVER_KEY_FILE, settings),
        _secret_file(paths.BACKUP_SERVER_KEY_FILE, key, SERVER_ACCOUNT.name),
        _unit_file(context, paths.BACKUP_SERVER_UNIT, destination.path),
    )
    return Manifest((SERVER_ACCOUNT,), (), files, (_unit(context, paths.BACKUP_SERVER_UNIT, rest_server, *files),))


def _manager_manifest(context: BackupContext, restic: Artifact) -> Manifest:
    name, tokens, user = context.host.name, context.secrets.tokens, MANAGER_ACCOUNT.name
    settings = ManagerSettings(
        host=name,
        address=context.address,
        secrets=paths.BACKUP_MANAGER_SECRETS_FILE,
        snapshot_token=paths.BACKUP_SNAPSHOT_TOKEN_FILE,
    )
    workers = context.cluster.hosts_with_role("worker")
    secrets = ManagerSecrets(
        keyring=keyring(context.cluster, context.secrets),
        worker_tokens={worker.name: key_service_token(tokens[f"backup/{worker.name}"].secret) for worker in workers},
    )
    files = (
        _settings_file(paths.BACKUP_MANAGER_SETTINGS_FILE, paths.BACKUP_MANAGER_TOKEN_FILE, settings),
        _secret_file(paths.BACKUP_MANAGER_SECRETS_FILE, json.dumps(to_data(secrets), indent=1), user),
        _secret_file(paths.BACKUP_MANAGER_TOKEN_FILE, tokens[f"backup-manager/{name}"].secret, user),
        _secret_file(paths.BACKUP_SNAPSHOT_TOKEN_FILE, tokens[f"snapshot/{name}"].secret, user),
        _unit_file(context, paths.BACKUP_MANAGER_UNIT),
    )
    return Manifest((MANAGER_ACCOUNT,), (), files, (_unit(context, paths.BACKUP_MANAGER_UNIT, restic, *files),))


def _scheduler_manifest(context: BackupContext, restic: Artifact) -> Manifest:
    settings = WorkerSettings(host=context.host.name, managers=context.managers)
    files = (
        _settings_file(paths.BACKUP_SETTINGS_FILE, paths.BACKUP_TOKEN_FILE, settings),
        _secret_file(paths.BACKUP_TOKEN_FILE, context.secrets.tokens[f"backup/{context.host.name}"].secret, "root"),
        _unit_file(context, paths.BACKUP_SCHEDULER_UNIT),
    )
    return Manifest(files=files, units=(_unit(context, paths.BACKUP_SCHEDULER_UNIT, restic, *files),))


def _binary_file(path: str, artifact: Artifact) -> File:
    return File(path, artifact.sha256, "0755", compressed_path=artifact.packed, note=artifact.origin)


def _settings_file(path: str, token_path: str, settings: ServerSettings | ManagerSettings | WorkerSettings) -> File:
    return text_file(path, json.dumps({"token": token_path, **to_data(settings)}, indent=1) + "\n")


def _secret_file(path: str, text: str, user: str) -> File:
    return text_file(path, text + "\n", "0600", user, user)


def _unit_file(context: BackupContext, name: str, directory: str = "") -> File:
    view = BackupUnitView(context.cluster.name, context.cluster.network, directory)
    return text_file(paths.SYSTEMD_DIRECTORY + name, render_template(f"systemd/{name}.j2", view))


def _unit(context: BackupContext, name: str, *inputs: File | Artifact) -> Unit:
    return Unit(name, compute_stamp((context.agents.sha256, *(item.sha256 for item in inputs))))
