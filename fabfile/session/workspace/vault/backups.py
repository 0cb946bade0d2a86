"""Derive the keys and logins of the backup repositories from the vault."""

from __future__ import annotations

import hmac

from nexus_agents.protocol.backups import Destination, Keyring, S3Key

from ....common.errors import InputError, RefusedError, ValidationError
from ....common.refusals import Refusal
from ....config.model.cluster import BackupDestination, Cluster
from ....config.model.network import host_address
from ....config.model.secrets import Secrets


def backup_master_key(secrets: Secrets) -> str:
    """Return the key from which all repository passwords are derived, as 64 hex digits.

    It comes from the snapshot identity, which no rotation changes. An export from before backups were enabled therefore
    opens them, and two operators cannot generate different keys. Existing repositories depend on the result.

    Raises:
        RefusedError: The vault is from a version without snapshots, and has not been deployed since.
    """
    if not secrets.snapshots:
        raise RefusedError(Refusal.SECRETS_MISSING, "the cluster's secrets have no key for backups yet", "inv deploy")
    return derive_master_key(secrets.snapshots)


def derive_master_key(recovery_key: str) -> str:
    return hmac.new(recovery_key.encode(), b"backups", "sha256").hexdigest()


def check_backup_secrets(cluster: Cluster, secrets: Secrets | None) -> None:
    """Raise InputError if a secret that `backups` refers to is not set."""
    unset = {
        ("backups", name, key): secret
        for name, destination in cluster.backups.items()
        for key, secret in destination.secret_names.items()
        if not _secret_value(secrets, secret)
    }
    if unset:
        errors = (ValidationError(path, f"the secret {secret} is not set") for path, secret in unset.items())
        hint = "; ".join(f"inv secrets.set {secret}" for secret in dict.fromkeys(unset.values()))
        raise InputError([error.render(cluster.source.name) for error in errors], hint)


def keyring(cluster: Cluster, secrets: Secrets) -> Keyring:
    """Return what opens every repository of the cluster.

    Raises:
        InputError: An S3 key is not set.
        RefusedError: A repository host has never been deployed with these secrets.
    """
    check_backup_secrets(cluster, secrets)
    destinations = {name: _resolve(entry, cluster, secrets) for name, entry in cluster.backups.items()}
    return Keyring(master_key=backup_master_key(secrets), destinations=destinations)


def _resolve(entry: BackupDestination, cluster: Cluster, secrets: Secrets) -> Destination:
    if entry.host:
        if entry.host not in secrets.mesh:
            raise RefusedError(Refusal.SECRETS_MISSING, f"the repository host {entry.host} is not deployed", "inv deploy")
        return Destination(address=host_address(cluster.network, secrets.mesh[entry.host].subnet))

    def pair(access: str, secret: str) -> S3Key:
        return S3Key(access_key=_secret_value(secrets, access), secret_key=_secret_value(secrets, secret))

    return Destination(
        s3=entry.s3,
        region=entry.region,
        key=pair(entry.access_key, entry.secret_key),
        worker_key=pair(entry.worker_access_key, entry.worker_secret_key) if entry.worker_access_key else None,
    )


def _secret_value(secrets: Secrets | None, name: str) -> str:
    stored = secrets.services.values.get(name) if secrets and secrets.services else None
    return stored.value.strip() if stored else ""
