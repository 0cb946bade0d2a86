"""Generate the passwords of new databases, and refuse credentials that existing data would not accept.

A plan stores nothing, yet a saved plan must be valid on another machine. A new password is therefore derived from the
cluster's CA key. The deploy stores it as an ordinary secret before any host gets it, and it is never derived again.
"""

from __future__ import annotations

import hmac
import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import InputError, ValidationError
from ...config.model.cluster import Cluster
from ...config.model.postgres import ADMIN_PASSWORD_VARIABLE, PASSWORD_VARIABLE
from ...config.model.secrets import Secrets, ServiceSecret, ServiceSecrets, scoped_secret_name
from ...config.model.service import Published, Service, Services
from ...config.services.keys.secrets import database_secret_names
from ...config.services.postgres import POSTGRES_HINT
from ...session.console.output import print_message
from ...session.context import Session
from ...session.state.operations import ClusterVault
from ..volumes.postgres import read_copies


def plan_passwords(
    session: Session, services: Services, hosts: Collection[str], published: Published, secrets: Secrets
) -> dict[str, str]:
    """Return the passwords that the databases lack, by scoped secret name. Changes nothing.

    Args:
        hosts: The reachable hosts, which may have data that the cluster has no record of.

    Raises:
        InputError: Existing data has another owner, or its password is not set.
    """
    missing = database_secret_names(services) - secrets.app_values(services.app).keys()
    databases, existing = [service for service in services if service.postgres], set(published.volume_hosts)
    if unplaced := {s.pinned_volumes[0] for s in databases if missing.intersection(s.secrets.values())} - existing:
        workers = session.select(host for host in session.cluster.hosts_with_role("worker") if host.name in hosts)
        existing.update(volume for volume in unplaced if read_copies(workers, volume))
    option = f" --env {services.environment}" if services.environment else ""
    with_data = (database for database in databases if database.pinned_volumes[0] in existing)
    if errors := [error for database in with_data for error in _find_errors(database, published, missing, option)]:
        raise InputError([error.render(services.file_name) for error in errors], POSTGRES_HINT)
    # With the counter, a database that is removed with its secrets and created again gets other passwords.
    changes = secrets.services.changes if secrets.services else 0
    keys = (scoped_secret_name(services.app, name) for name in sorted(missing))
    return {key: _derive(secrets, f"password {key} {changes}")[:48] for key in keys}


def _find_errors(
    database: Service, published: Published, missing: Collection[str], option: str
) -> Iterator[ValidationError]:
    deployed = [spec for spec in published.services.values() if database.pinned_volumes[0] in spec.pinned_volumes]
    is_adopted = any(not spec.engine for spec in deployed)  # so it has yet to gain the superuser
    for variable in (PASSWORD_VARIABLE,) if is_adopted else (PASSWORD_VARIABLE, ADMIN_PASSWORD_VARIABLE):
        if (name := database.secrets[variable]) in missing:
            advice = f"store its current password: inv secrets.set {name}{option}"
            yield database.error_at((), f"has data, but the secret {name} is not set; {advice}")
    server = next((spec for spec in deployed if spec.name == database.name or spec.is_member), None)
    if server and (account := _account(server)) and account != _account(database):
        advice = "set env: {{POSTGRES_USER: {}, POSTGRES_DB: {}}}".format(*account)
        yield database.error_at(("env",), f"the existing data has another owner or database name; {advice}")


def _account(spec: ServiceSpec) -> tuple[str, str] | None:
    """Return the owner and the database, with the official image's defaults. None if they come from secrets or files."""
    hidden = {*spec.secrets, *spec.secret_env, *(name.removesuffix("_FILE") for name in spec.env if name.endswith("_FILE"))}
    owner = spec.env.get("POSTGRES_USER", "postgres")
    return None if hidden & {"POSTGRES_USER", "POSTGRES_DB"} else (owner, spec.env.get("POSTGRES_DB", owner))


def _derive(secrets: Secrets, purpose: str) -> str:
    return hmac.digest(secrets.authority.key.encode(), purpose.encode(), "sha256").hex()


def with_passwords(secrets: Secrets, passwords: Mapping[str, str]) -> Secrets:
    """Add the result of `plan_passwords`. A secret that has been set in the meantime keeps its value."""
    stored = secrets.services or ServiceSecrets(_derive(secrets, "service secrets"))
    if passwords.keys() <= stored.values.keys():
        return secrets
    added = {key: ServiceSecret(value, int(time.time()), stored.changes + 1) for key, value in passwords.items()}
    return replace(secrets, services=replace(stored, changes=stored.changes + 1, values={**added, **stored.values}))


def store_passwords(cluster: Cluster, passwords: Mapping[str, str]) -> None:
    """Store the result of `plan_passwords` on the managers. Raises RefusedError without a majority."""
    if passwords:
        ClusterVault(cluster).update(lambda secrets: with_passwords(secrets, passwords))
        print_message(f"generated secrets: {', '.join(passwords)}")
