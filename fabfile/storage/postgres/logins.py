"""Keep the passwords in a running database equal to its secrets.

Members store the passwords in their replicated data, so a restart cannot apply them. The operator sends these commands,
which therefore suit every recipe.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from ...common.errors import NexusError, RefusedError
from ...common.refusals import Refusal
from ...config.model.postgres import ADMIN, ADMIN_PASSWORD_VARIABLE, PASSWORD_VARIABLE, SERVER, Database, find_databases
from ...config.model.secrets import Secrets
from ...config.model.service import Services
from ...health.queries import fetch_services_health
from ...health.services import ServicesHealth
from ...session.console.output import print_warnings
from ...session.context import Session
from .plan import DatabaseChanges, PasswordChange
from .queries import run_in_server

_GUIDE = "docs/guides/postgres.md#change-passwords"
# The official image trusts connections from 127.0.0.1. Before a session exists, libpq reports an error only as text.
_LOG_IN = """
error=$(PGPASSWORD=$(cat) PGCONNECT_TIMEOUT=3 psql -XqAtw -h "$HOSTNAME" -U "$1" -d "$2" -c '' 2>&1) && exit
[[ $error == *'password authentication failed'* ]] && echo rejected || { echo "${error%%$'\\n'*}" >&2; exit 1; }
"""
# The container may still have the superuser's previous password.
_AS_ADMIN = f'IFS= read -r {ADMIN_PASSWORD_VARIABLE}; export {ADMIN_PASSWORD_VARIABLE}; exec "$@"'


@dataclass(frozen=True, slots=True)
class _Login:
    """A role, and the secret that has its password."""

    role: str
    database: str
    secret: str
    password: str = field(repr=False)


def _logins(database: Database, secrets: Secrets) -> tuple[_Login, _Login]:
    """Return the logins of the owner and of the superuser."""
    server = database.specs[-1]
    values = secrets.app_values(server.app)
    owner, admin = server.secrets[PASSWORD_VARIABLE], server.secrets[ADMIN_PASSWORD_VARIABLE]
    return (
        _Login(server.env["POSTGRES_USER"], server.env["POSTGRES_DB"], owner, values[owner]),
        _Login(ADMIN, "template1", admin, values[admin]),
    )


def _is_rejected(session: Session, health: ServicesHealth, database: Database, login: _Login) -> bool:
    """Log in as a client does. Raises NexusError if that fails for another reason than the password."""
    argv = ("bash", "-c", _LOG_IN, "login", login.role, login.database)
    return bool(run_in_server(session, health, database, argv, login.password))


def with_password_changes(session: Session, changes: DatabaseChanges, services: Services) -> DatabaseChanges:
    """Add the owners whose secret has changed. `services` must have their digests.

    Raises:
        RefusedError: Three members are stopped, cannot be checked, or reject the superuser's secret.
    """
    desired, found = find_databases(services), []
    for plan in changes.plans:
        old, new = plan.state.deployed, desired[plan.name]
        if not (old and old.service.engine) or old.specs[-1].secrets_digest == new.specs[-1].secrets_digest:
            continue
        (owner, admin), stays_replicated = _logins(new, changes.secrets), bool(old.members and new.members)
        if (stop := changes.published.stops.get(plan.name)) and stop.for_recovery:
            continue  # a restored database gets the current secrets when it first starts
        if stays_replicated and stop:
            message = f"the secrets of {plan.name} cannot change while it is stopped"
            raise RefusedError(Refusal.SERVICE_INELIGIBLE, message, f"inv service.start {plan.name}")
        try:
            health = fetch_services_health(session)
            is_admin_rejected = stays_replicated and _is_rejected(session, health, old, admin)
            if not is_admin_rejected and _is_rejected(session, health, old, owner):
                found.append(PasswordChange(old, owner.role, owner.password, admin.password))
        except NexusError as error:
            # Any other server applies both when it starts. Members that do not run may need this deploy to recover.
            message = f"cannot check the changed secrets of {plan.name}: {error.first_line}"
            if stays_replicated and any(member.status for member in plan.state.members):
                raise RefusedError(Refusal.CLUSTER_UNHEALTHY, message, "deploy once inv status is healthy") from error
            if stays_replicated:
                print_warnings([message])
            continue
        if is_admin_rejected:
            raise RefusedError(
                Refusal.SECRET_IN_USE,
                f"the members of {plan.name} replicate with the superuser's password, and reject the new {admin.secret}",
                f"enter the same value here, and deploy at once: {_password_command(plan.name, ADMIN)}\n"
                f"or undo the change: inv secrets.set {admin.secret} --previous\n{_GUIDE}",
            )
    return replace(changes, password_changes=tuple(found))


def apply_password_changes(session: Session, changes: Sequence[PasswordChange]) -> None:
    """Change the passwords. psql sends only a hash, so no log gets one. Raises NexusError."""
    for change in changes:
        commands = ("SET default_transaction_read_only = off", f'\\password "{change.role}"')
        psql = (*SERVER, "admin", "-Xq", "-d", "template1", "--set=ON_ERROR_STOP=1", *(f"--command={c}" for c in commands))
        stdin = "".join(f"{line}\n" for line in (change.admin_password, change.password, change.password))
        health = fetch_services_health(session)
        run_in_server(session, health, change.database, ("bash", "-c", _AS_ADMIN, "admin", *psql), stdin)


def check_owner_logins(session: Session, health: ServicesHealth, services: Services, secrets: Secrets) -> None:
    """Raise NexusError if one of the databases rejects its owner's secret. Other failed logins cause a warning."""
    stopped = {service.name for service in health.services if service.is_stopped}
    for name, database in find_databases(s for s in services if s.entry_name not in stopped).items():
        owner, _ = _logins(database, secrets)
        try:
            is_rejected = _is_rejected(session, health, database, owner)
        except NexusError as error:
            print_warnings([f"{owner.role} cannot log in to {name}: {error.first_line}"])
            continue
        if is_rejected:
            raise NexusError(
                f"{name} rejects the password of {owner.role} in the secret {owner.secret}",
                f"store the database's password, and deploy: inv secrets.set {owner.secret}\n"
                f"or give it that of the secret: {_password_command(name, owner.role)}\n{_GUIDE}",
            )


def _password_command(name: str, role: str) -> str:
    return f"inv postgres.psql {name} --admin -- -c '\\password {role}'"
