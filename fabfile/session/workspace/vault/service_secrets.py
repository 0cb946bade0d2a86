"""Set, unset and check the secrets that services use."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from secrets import token_hex

from nexus_agents.protocol.applications import DEFAULT_APP

from ....common.errors import InputError, RefusedError
from ....common.paths import display_path
from ....common.refusals import Refusal
from ....config.inventory.alerts import alert_secret_names, check_alert_secrets
from ....config.inventory.dns import read_dns_secret
from ....config.inventory.registries import check_registry_passwords, inventory_uses_of_secret, used_registries
from ....config.model.cluster import Cluster
from ....config.model.secrets import PREVIOUS_PREFIX, Secrets, ServiceSecret, ServiceSecrets, scoped_secret_name
from ....config.model.service import Services
from ....config.services.keys.certificates import find_certificate_errors, find_wildcard_errors
from ....config.services.keys.secrets import all_secret_names, check_service_secrets, database_secret_names
from ....config.services.keys.volumes import BACKUP_HINT, find_unknown_repositories
from ..state import StateDirectory
from .backups import check_backup_secrets
from .store import Vault


def load_service_secrets(cluster: Cluster, app: str = DEFAULT_APP, *, previous: bool = False) -> ServiceSecrets:
    """Return an application's secrets, which may be empty. Raises NexusError if the vault cannot be read."""
    secrets = Vault(cluster.state).load()
    return secrets.services.for_app(app, previous=previous) if secrets and secrets.services else ServiceSecrets("")


def require_secrets(cluster: Cluster, services: Services) -> None:
    """Check the secrets that the configuration refers to, before any host is contacted.

    Raises:
        InputError: A secret that a service or a setting in hosts.yml needs is not set, a certificate cannot be served,
            a domain cannot get a certificate, or a volume's backup repository does not exist.
    """
    if errors := find_wildcard_errors(services, cluster):
        raise InputError(errors, "see docs/guides/domains.md")
    if alert_secret_names(cluster.alerts):
        check_alert_secrets(cluster, Vault(cluster.state).load())
    if cluster.dns:
        read_dns_secret(cluster, Vault(cluster.state).load())
    if services.source and any(service.volume_backups for service in services):
        errors = [error.render(services.source.name) for error in find_unknown_repositories(services, cluster)]
        if errors:
            raise InputError(errors, BACKUP_HINT)
    if cluster.backups:
        check_backup_secrets(cluster, Vault(cluster.state).load())
    registries = used_registries(services) & cluster.registries.keys()
    if registries or any(all_secret_names(service) for service in services):
        secrets = Vault(cluster.state).load()
        check_service_secrets(services, secrets, database_secret_names(services))
        check_registry_passwords(cluster, registries, secrets)
        if errors := find_certificate_errors(services, secrets, time.time()):
            raise InputError(errors, "see docs/guides/domains.md")


def set_secret(
    cluster: Cluster,
    name: str,
    value: str,
    at: int,
    app: str = DEFAULT_APP,
    *,
    vault: Vault | None = None,
    overwrite: bool = True,
) -> bool:
    """Set a secret and return whether it changed. Create the vault if the cluster has not been deployed yet.

    Args:
        at: The time of the change, in Unix seconds.
        app: The application that owns it. The secrets of hosts.yml are stored with those of the default application.
        vault: Where to store it. By default only on this machine, which suits a cluster that has not been deployed.
        overwrite: Whether it may have another value, which becomes its previous one. If not, RefusedError is raised.
    """
    key = scoped_secret_name(app, name)

    def change(current: ServiceSecrets) -> ServiceSecrets:
        if key in current.values and current.values[key].value == value:
            return current
        if key in current.values and not overwrite:
            raise RefusedError(Refusal.CONCURRENT_CHANGE, f"another command has just set {key}", "run this command again")
        changes = current.changes + 1
        return replace(current, changes=changes, values={**_retire(current, key), key: ServiceSecret(value, at, changes)})

    _ensure_vault(cluster)
    return _update_service_secrets(vault or Vault(cluster.state), change)


def _retire(secrets: ServiceSecrets, key: str) -> dict[str, ServiceSecret]:
    """Return the values, in which that of `key`, if it has one, has become its previous value."""
    values = dict(secrets.values)
    if key in values:
        values[PREVIOUS_PREFIX + key] = values.pop(key)
    return values


def unset_secret(cluster: Cluster, name: str, app: str = DEFAULT_APP, *, vault: Vault | None = None) -> bool:
    """Remove one of an application's secrets, retain its value as the previous one, and return whether it was set."""
    return _replace_values(cluster, lambda current: _retire(current, scoped_secret_name(app, name)), vault)


def app_secret_names(cluster: Cluster, app: str, deployed: Cluster) -> tuple[str, ...]:
    """Return the sorted names with a current or previous value, except those that either version of hosts.yml uses."""
    names = {*load_service_secrets(cluster, app).values, *load_service_secrets(cluster, app, previous=True).values}
    inventories = (cluster, deployed) if app == DEFAULT_APP else ()
    return tuple(name for name in sorted(names) if not any(inventory_uses_of_secret(each, name) for each in inventories))


def delete_secrets(
    cluster: Cluster, names: Iterable[str], app: str, *, only_previous: bool = False, vault: Vault | None = None
) -> bool:
    """Permanently delete secrets of an application with their previous values. Return whether there were any."""
    prefixes = (PREVIOUS_PREFIX,) if only_previous else (PREVIOUS_PREFIX, "")
    keys = {prefix + scoped_secret_name(app, name) for name in names for prefix in prefixes}
    return _replace_values(cluster, lambda current: {k: v for k, v in current.values.items() if k not in keys}, vault)


def _replace_values(
    cluster: Cluster, edit: Callable[[ServiceSecrets], dict[str, ServiceSecret]], vault: Vault | None
) -> bool:
    def change(current: ServiceSecrets) -> ServiceSecrets:
        values = edit(current)
        return current if values == current.values else replace(current, changes=current.changes + 1, values=values)

    return load_service_secrets(cluster).key != "" and _update_service_secrets(vault or Vault(cluster.state), change)


def _update_service_secrets(vault: Vault, change: Callable[[ServiceSecrets], ServiceSecrets]) -> bool:
    changed = False

    def apply(secrets: Secrets) -> Secrets:
        nonlocal changed
        current = secrets.services or ServiceSecrets(token_hex(32))
        new = change(current)
        changed = new != current
        return replace(secrets, services=new) if changed else secrets

    vault.update(apply)
    return changed


def _ensure_vault(cluster: Cluster) -> None:
    """Create the vault if it is missing.

    A cluster ID is created with it, so that a deploy still detects a running cluster whose state directory was lost.
    """
    if Vault(cluster.state).load() is not None:
        return
    state = StateDirectory(cluster.state)
    if state.cluster_id is not None:
        hint = "make a manager reachable, or run inv secrets.import FILE; for a new cluster, inv plan creates them"
        raise RefusedError(
            Refusal.SECRETS_MISSING, f"the cluster's secrets are missing from {display_path(cluster.state)}", hint
        )
    state.ensure_cluster_id()
    Vault(cluster.state).ensure(cluster)
