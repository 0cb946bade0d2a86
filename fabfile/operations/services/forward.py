"""The `service.forward` command."""

from __future__ import annotations

import time
from urllib.parse import quote

from invoke.context import Context
from paramiko import Channel

from nexus_agents.protocol.spec import NetworkMode, PortProtocol, ServiceSpec

from ...common.errors import InputError, NexusError
from ...config.model.postgres import PASSWORD_VARIABLE, find_databases
from ...health.queries import fetch_service_health, fetch_services_health, find_service, require_not_stopped
from ...session.console.command import command
from ...session.console.inputs import load_inventory
from ...session.console.names import resolve_service
from ...session.console.output import print_errors, print_message
from ...session.context import Session
from ...session.ssh.forwarding import find_free_port, forward_local_port
from ...storage.postgres.queries import run_in_server

_MAX_CONNECTIONS = 200


@command(
    positional=["name"],
    help={
        "name": "service name",
        "port": "local port (default: a free one from 61000)",
        "remote_port": "port on which the program listens (default: that of `port` in services.yml)",
        "password": "include the owner's password in a database's URL",
    },
)
def forward(
    c: Context,
    name: str,
    port: int = 0,
    remote_port: int = 0,
    password: bool = False,
    env: str = "",
    inventory_: str = "",
    debug: bool = False,
) -> None:
    """Forward a port on 127.0.0.1 to a service over SSH, until Ctrl-C. Prints the address, or a database's URL."""
    if not 0 <= remote_port <= 65535:
        raise InputError([f"--remote-port {remote_port} is out of range (1-65535)"], "omit it to use the service's port")
    cluster = load_inventory(inventory_)
    name = resolve_service(cluster, name, env)
    with Session(cluster) as session:
        health = fetch_services_health(session)
        require_not_stopped(find_service(health, name))
        target = select_port(name, health.workload.specs.get(name), remote_port)
        local = find_free_port(port, default_local_port(target))
        address = f"127.0.0.1:{local}"
        if database := find_databases(health.workload.specs.values()).get(name):
            secret = run_in_server(session, health, database, ["printenv", PASSWORD_VARIABLE])[:-1] if password else ""
            address = database_url(database.specs[-1], address, secret)
        elif password:
            raise InputError([f"--password: {name} is not a database with the key postgres"], "omit --password")
        _connect(session, name, target).close()
        with forward_local_port(local, lambda: _connect_client(session, name, target), _MAX_CONNECTIONS):
            try:
                print(address, flush=True)
                advice = " --password adds the password." if database and not password else ""
                print_message(f"Forwarding to {name}. Press Ctrl-C to stop.{advice}")
                while True:
                    time.sleep(0.5)
            except KeyboardInterrupt:
                print_message("closed")


def select_port(name: str, spec: ServiceSpec | None, requested: int) -> int:
    """Return the TCP port of the instances. Raises InputError if the service has none."""
    if spec is None or spec.is_static_site or spec.is_job or spec.network is NetworkMode.NONE:
        raise InputError([f"{name} has no instances that accept connections"], "inv service.list")
    mapped = (mapping.container for mapping in spec.ports if mapping.protocol is PortProtocol.TCP)
    if port := requested or spec.target_port or spec.port or next(mapped, 0):
        return port
    raise InputError([f"{name} has no port in services.yml"], f"inv service.forward {name} --remote-port PORT")


def default_local_port(target: int) -> int:
    """Return a stable port in the unassigned range. On the usual one, a local test suite could reach production."""
    return 61000 + target % 1000


def database_url(server: ServiceSpec, address: str, password: str) -> str:
    """Return the owner's connection URL. `password` may be empty."""
    login = server.env["POSTGRES_USER"] + (f":{quote(password, safe='')}" if password else "")
    return f"postgresql://{login}@{address}/{server.env['POSTGRES_DB']}"


def _connect(session: Session, name: str, port: int) -> Channel:
    """Look the instance up each time: after a deploy, its address can belong to another service."""
    service = fetch_service_health(session, name)
    if not (running := [instance for instance in service.instances if not instance.host_down]):
        raise NexusError(f"{name} is not running on any host", "inv status")
    instance = min(running, key=lambda i: (not i.passing, not i.current))
    return session[instance.host].open_tcp(instance.address or "127.0.0.1", port)


def _connect_client(session: Session, name: str, port: int) -> Channel:
    try:
        return _connect(session, name, port)
    except NexusError as error:
        print_errors(error)
        raise
