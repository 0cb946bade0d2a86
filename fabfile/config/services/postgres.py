"""Validate an entry with `postgres`, and make it a single server. `storage/postgres/expand.py` adds members later."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace

from nexus_agents.protocol.spec import CheckKind, HealthCheck

from ...common.errors import KeyPath, ValidationError
from ..model import postgres
from ..model.postgres import SERVER, PostgresSettings
from ..model.service import Service, Services
from .network_warnings import can_connect
from .qualify import MAX_QUALIFIED_LENGTH

POSTGRES_HINT = "see docs/guides/postgres.md"
NEAR_HINT = "see docs/guides/networks.md#run-across-clouds"

# Crash recovery can take long, and a restart would only begin it again.
_SERVER_CHECK = HealthCheck(kind=CheckKind.EXEC, command=(*SERVER, "check"), interval=5.0, timeout=5.0, start_period=3600.0)
_RESTART_AFTER = 600.0  # seconds; on a busy host, the check of a healthy server can time out for minutes

_MANAGED_PARAMETER = re.compile(
    r"port|listen_addresses|unix_socket_\w+|data_directory|(config|hba|ident|external_pid)_file|include(_\w+)?"
)
_REPLICATION_PARAMETER = re.compile(
    r"synchronous_standby_names|primary_\w+|recovery_(target\w*|min_apply_delay)|restore_command|promote_trigger_file"
    r"|hot_standby|wal_log_hints|cluster_name|wal_(sender|receiver)_timeout|default_transaction_read_only"
)
# The only values with which no acknowledged commit is lost, and an absent member cannot fill the leader's disk.
_SAFE_VALUES = {
    "fsync": ("on|true|yes|1", "on"),
    "full_page_writes": ("on|true|yes|1", "on"),
    "synchronous_commit": ("on|true|yes|1|remote_apply", "on or remote_apply"),
    "data_sync_retry": ("off|false|no|0", "off"),
    "wal_level": ("replica|logical", "replica or logical"),
    "max_slot_wal_keep_size": (r"[0-9].*", "a limit such as 10GB"),
}
# Patroni silently uses its default instead of a lower value.
_MINIMUMS = {
    "max_connections": 25,
    "max_locks_per_transaction": 32,
    "max_replication_slots": 4,
    "max_wal_senders": 3,
    "max_worker_processes": 2,
}


def as_server(service: Service, settings: PostgresSettings) -> Service:
    """Complete the service of an entry with `postgres`. The deploy adds the script that it runs."""
    env = {postgres.PARAMETER_PREFIX + name.lower().replace(".", "__"): text for name, text in settings.parameters.items()}
    env[postgres.VERSION_VARIABLE] = str(settings.version)
    env[postgres.VOLUME_VARIABLE] = next((volume.target for volume in service.volumes), "")
    return replace(
        service,
        postgres=settings,
        engine=postgres.ENGINE,
        env={**service.env, **env},
        options=replace(service.options, entrypoint=(*SERVER, "serve")),
        check=_SERVER_CHECK,
        restart_after=_RESTART_AFTER,
        backup=(*SERVER, "dump"),
        restore=(*SERVER, "load"),
    )


def find_database_errors(services: Services) -> Iterator[ValidationError]:
    """Yield the errors between each qualified database, its parameters and the other services."""
    for database in services:
        if database.postgres:
            problems = (*_own_problems(database), *_parameter_problems(database.postgres))
            yield from (database.error_at(*problem) for problem in problems)
            for other in services:
                yield from (other.error_at(*problem) for problem in _conflicts(other, database))


def member_names_of(database: str) -> list[str]:
    return [f"{database}-{number}" for number in range(1, postgres.MEMBERS + 1)]


def _own_problems(database: Service) -> Iterator[tuple[KeyPath, str]]:
    if [volume.is_pinned and not volume.read_only for volume in database.volumes] != [True]:
        yield ("volumes",), "must be one named volume that is neither shared nor read-only; remove the key for the default"
    for n, file in enumerate(database.files):
        if file.target.startswith("/docker-entrypoint-initdb.d"):
            yield ("files", n), "is not run with postgres; use a release command, or inv postgres.psql --admin < FILE"
    if len(name := member_names_of(database.name)[0]) > MAX_QUALIFIED_LENGTH:
        yield (), f"the full name of its member {name} is longer than {MAX_QUALIFIED_LENGTH} characters; shorten it"


def _parameter_problems(settings: PostgresSettings) -> Iterator[tuple[KeyPath, str]]:
    is_replicated = settings.members > 1
    for written, value in settings.parameters.items():
        key, name = ("postgres", "parameters", written), written.lower()
        pattern, advice = _SAFE_VALUES.get(name, (".*", ""))
        if _MANAGED_PARAMETER.fullmatch(name) or (is_replicated and _REPLICATION_PARAMETER.fullmatch(name)):
            yield key, "is managed by Nexus Ops; remove it"
        elif is_replicated and not re.fullmatch(pattern, value.lower()):
            yield key, f"this value is unsafe for a database with three members; use {advice}"
        elif is_replicated and name in _MINIMUMS and not (value.isdecimal() and float(value) >= _MINIMUMS[name]):
            yield key, f"must be at least {_MINIMUMS[name]} with three members"


def _conflicts(service: Service, database: Service) -> Iterator[tuple[KeyPath, str]]:
    """Names are reserved with one member too, so that the database can grow."""
    name = database.short_name
    for taken in sorted({*member_names_of(name)} & {service.short_name, *service.aliases, service.hostname or ""}):
        yield (), f"the name {taken} is reserved for a member of the database {name}; choose another one"
    admin_secret = database.secrets[postgres.ADMIN_PASSWORD_VARIABLE]
    if service.postgres and service.secrets[postgres.PASSWORD_VARIABLE] == admin_secret:
        advice = f"set secrets: {{{postgres.PASSWORD_VARIABLE}: ANOTHER_NAME}}"
        yield ("secrets",), f"its password {admin_secret} is also that of the superuser of {name}; {advice}"
    if service is not database:
        for volume in {*service.pinned_volumes} & {*database.pinned_volumes}:
            yield service.volume_key(volume), f"is the volume of the database {name}; use another one"
    if service.database == name and not can_connect(service, database):
        yield ("database",), f"{name} is on none of this service's networks; add a common one to networks"


def find_near_errors(services: Services) -> Iterator[ValidationError]:
    """Yield an error for each service that cannot use its `near`. An environment inherits that key, but no route."""
    for service in services:
        if service.near and (service.all_routes or not services.environment) and (problem := _near_problem(service)):
            yield service.error_at(("near",), problem)


def _near_problem(service: Service) -> str:
    if not service.all_routes or service.is_static_site:
        return "applies only to requests that load balancers send to instances; add domain, or remove it"
    if any(route.sticky for route in service.all_routes):
        return "cannot be used with sticky, which keeps clients on distant instances; remove one of them"
    if service.replicas.min != service.replicas.max:
        return (
            "cannot be used with autoscaling, because new instances on other hosts get no requests; set replicas to a number"
        )
    return ""
