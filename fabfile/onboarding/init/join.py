"""Add the application in a directory to a cluster that is already deployed. Its project gets no hosts.yml."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from voluptuous import Invalid

from nexus_agents.protocol.applications import DEFAULT_APP

from ...common.errors import InputError, RefusedError
from ...common.refusals import Refusal
from ...config.model.application import list_applications
from ...config.model.cluster import Cluster, Host
from ...config.model.service import Published
from ...config.services.keys.application import validate_app_name
from ...session.consul_client.published_services import read_published_services
from ...session.context import Session
from ...session.state.discovery import discover_cluster
from ...session.workspace.services_file import SERVICES_FILE, load_application
from ..importers.writer import render_application_keys
from .model import ANY_DOMAIN, Application, Request


def find_cluster(request: Request, entry_points: Cluster, env: Mapping[str, str]) -> Cluster:
    """Discover the cluster that the requested servers belong to, and cache its state.

    Raises RefusedError if none of the servers is a manager.
    """
    try:
        cluster, _ = discover_cluster(replace(entry_points, has_hosts_file=False), env, request.directory)
    except RefusedError as error:
        if error.reason is Refusal.UNKNOWN_CLUSTER:
            error.hint = "to add an application to this cluster, specify one of its managers"
        raise
    return replace(cluster, hosts=tuple(replace(host, key=entry_points.hosts[0].key) for host in cluster.hosts))


def add_application(request: Request, cluster: Cluster, application: Application) -> None:
    """Choose the application's name, and add the `app` and `cluster` keys to its new services.yml.

    If services.yml already exists and has no `cluster`, the operator gets a step to add the keys.

    Raises:
        NexusError: The name is invalid, or the cluster has an application with this name.
    """
    declared = load_application(request.directory)
    is_named = declared.name != DEFAULT_APP
    application.name = declared.name if is_named else _choose_name(request.name, cluster)
    keys = render_application_keys(application.name, _manager_addresses(cluster.hosts))
    if SERVICES_FILE in application.files:
        comment, _, rest = application.files[SERVICES_FILE].partition("\n\n")
        application.files[SERVICES_FILE] = f"{comment}\n\n{keys}\n{rest}"
    elif not declared.cluster:
        missing = keys.splitlines()[1:] if is_named else keys.splitlines()  # the first line is `app`
        application.steps.insert(0, f"Add to {SERVICES_FILE}: {' and '.join(missing)}")
    if request.key:
        application.steps.append(f"Add {request.key} to your SSH agent or ssh_config: {SERVICES_FILE} cannot name a key")
    if ANY_DOMAIN in application.domains:
        application.steps.append(
            f"Set a domain in {SERVICES_FILE} if another application already serves {ANY_DOMAIN}, which only one can"
        )


def _choose_name(name: str, cluster: Cluster) -> str:
    """Return `name` if it is valid and unused. A removed application keeps its name while it has volumes and secrets."""
    try:
        validate_app_name(name)
    except Invalid as error:
        raise InputError([f"{name} {error.msg}"], "name the application with --name") from None
    with Session(cluster) as session:
        published = read_published_services(session.stale_store) or Published()
    if any(application.name == name for application in list_applications(published)):
        message = f"the cluster {cluster.name} already has an application named {name}"
        hint = f"if this is its directory, restore its {SERVICES_FILE}; otherwise choose another name with --name"
        raise RefusedError(Refusal.OTHER_CLUSTER, message, hint)
    return name


def _manager_addresses(hosts: Sequence[Host]) -> list[str]:
    """Return every manager as `[user@]host[:port]`, so that the project works while one manager is down."""
    return [
        (f"{host.user}@" if host.user else "")
        + (f"[{host.ssh}]" if ":" in host.ssh else host.ssh)
        + (f":{host.port}" if host.port not in (None, 22) else "")
        for host in hosts
        if host.has_role("manager")
    ]
