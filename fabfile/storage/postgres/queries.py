"""Run commands and SQL in a database's container, whether it has one member or three."""

from __future__ import annotations

from collections.abc import Sequence

from nexus_agents.protocol import naming

from ...common.errors import NexusError
from ...config.model.postgres import SERVER, Database
from ...health.queries import find_service
from ...health.services import ServicesHealth
from ...session.context import Session
from ...session.ssh.errors import checked

_TIMEOUT = 120.0  # seconds; PostGIS takes the longest to create


def find_server(health: ServicesHealth, database: Database) -> tuple[str, str]:
    """Return the host and the name of an instance. Each member reaches the leader. Raises NexusError if none runs."""
    servers = [find_service(health, spec.name) for spec in database.members or database.specs]
    running = [(server.name, i) for server in servers for i in server.instances if not i.host_down]
    if not running:
        raise NexusError(f"{database.name} is not running on any host", "inv status")
    server, instance = max(running, key=lambda candidate: candidate[1].passing)
    return instance.host, naming.instance_name(server, instance.slot)


def run_in_server(session: Session, health: ServicesHealth, database: Database, argv: Sequence[str], stdin: str = "") -> str:
    """Return the stdout of a command. Raises NexusError if it fails."""
    host, instance = find_server(health, database)
    command = ["docker", "exec", "--interactive", naming.instance_id(instance), *argv]
    result = session[host].run(command, [stdin.encode()], timeout=_TIMEOUT)
    return checked(session[host].host, result).stdout.decode(errors="replace")


def run_sql(session: Session, health: ServicesHealth, database: Database, sql: str) -> list[str]:
    """Run one transaction as the superuser, in the application's database, and return its rows. Raises NexusError."""
    # The owner can set its database's search path, which must not choose the functions that the superuser calls.
    options = ["-XqAt", "--set=VERBOSITY=terse", "--command", f"SET search_path = pg_catalog; {sql}"]
    options.append(f"--dbname={database.specs[-1].env['POSTGRES_DB']}")  # if it is missing, `admin` would use another one
    return run_in_server(session, health, database, (*SERVER, "admin", *options)).splitlines()
