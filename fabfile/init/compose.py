"""Read a project's Compose files, and choose the service that gets the domain."""

from __future__ import annotations

import re

from nexus_agents.protocol.spec import PortProtocol

from ..config.services.keys.image import database_data_directory
from ..config.services.private_names import looks_private
from ..importers.convert import read_drafts
from ..importers.dockerfile import is_http_port
from ..importers.model import ProjectDraft, ServiceDraft
from ..importers.ports import read_nginx_domains
from ..workspace.services_file import SERVICES_FILE
from .model import ANY_DOMAIN, Application
from .repository import Repository

_WEB_NAMES = ("nginx", "proxy", "frontend", "web", "app")  # the outermost layer first
# Data stores, brokers, mail catchers and debuggers. Compose files publish them for development, often without a password.
_DEVELOPMENT_PORTS = (1025, 1433, 3306, 5005, 5432, 5672, 6379, 8025, 9092, 9200, 9229, 9230, 11211, 15672, 27017)
_DATABASE_CONSOLE = re.compile(
    r"(.*/)?(adminer|phpmyadmin|pgadmin4|pgweb|mongo-express|redis-commander|redisinsight)([:@].*)?"
)


def read_compose_project(repository: Repository, name: str, domain: str, app: Application) -> ProjectDraft:
    """Read a Compose file, and give the domain to its web service. Notes and steps are added to `app`."""
    project = read_drafts({name: repository.read(name)}, repository.files, repository.lookup)
    for other in repository.names:
        if other != name and re.fullmatch(r"(docker-)?compose[.-].+\.ya?ml", other):
            command = f"inv service.import {name},{other} --output {SERVICES_FILE} --yes"
            app.notes.append(f"{other} was not read; to include it: {command}")
    for draft in project.services:
        _unpublish_development_ports(draft)
    if routed := [
        draft for draft in project.services if "domain" in draft.keys and not _is_local_tool(repository, draft, project)
    ]:
        replace_domain(repository, routed, domain)
    elif web := _find_web_service(project, include_private=domain != ANY_DOMAIN):
        draft, port = web
        draft.listen_port = port
        names, with_tls = read_nginx_domains(draft, repository.files.read)
        draft.keys["domain"] = names if names and domain == ANY_DOMAIN else domain
        if with_tls and port != 443:
            app.steps.append(f"Remove TLS and redirects to HTTPS from {', '.join(with_tls)}: the load balancer does both")
    return project


def _is_local_tool(repository: Repository, draft: ServiceDraft, project: ProjectDraft) -> bool:
    """Return whether a service has only private names, and is not clearly the application. It must not become public."""
    if not all(map(looks_private, repository.domains_of(draft.keys))):
        return False
    if _DATABASE_CONSOLE.fullmatch(str(draft.keys.get("image", ""))):
        return True
    others = [other for other in project.services if other is not draft and not is_database(other)]
    if not others or draft.name in _WEB_NAMES:
        return False
    sites = [other for other in others if "domain" in other.keys or any(port.public for port in other.exposed_ports)]
    return not builds_image(draft) or any(_web_rank(site) <= _web_rank(draft) for site in sites)


def replace_domain(repository: Repository, routed: list[ServiceDraft], domain: str) -> None:
    """Replace the main domain of a proxy's configuration if --domain names another, or if it works only locally."""
    names = [name for draft in routed for name in repository.domains_of(draft.keys)]
    if domain in names or (domain == ANY_DOMAIN and not all(n.endswith("localhost") for n in names)):
        return
    old = min(routed, key=_web_rank).keys["domain"]
    for route in (route for draft in routed for route in (draft.keys, *draft.keys.get("routes", ()))):
        if route.get("domain") == old:
            route["domain"] = domain


def _unpublish_development_ports(draft: ServiceDraft) -> None:
    is_console = _DATABASE_CONSOLE.fullmatch(str(draft.keys.get("image", "")))
    for n, port in enumerate(draft.exposed_ports):
        if port.public and (is_console or (port.container in _DEVELOPMENT_PORTS and port.host not in (80, 443))):
            draft.exposed_ports[n] = port.unpublished()
            draft.note_decision(
                "ports", f"{port.container} is now reachable only within the cluster; publish opens it again"
            )


def builds_image(draft: ServiceDraft) -> bool:
    """Return whether the service's `build` describes an image, and not a command."""
    return (
        "build" in draft.keys and not isinstance(draft.keys["build"], list) and not {"static", "command"} & draft.keys.keys()
    )


def is_database(draft: ServiceDraft) -> bool:
    """Return whether the service runs a well-known data store."""
    return bool(database_data_directory(str(draft.keys.get("image", ""))))


def _web_rank(draft: ServiceDraft) -> tuple[int, bool]:
    """Sort the application before tools such as a database's web interface."""
    return (*_WEB_NAMES, draft.name).index(draft.name), not builds_image(draft)


def _find_web_service(project: ProjectDraft, *, include_private: bool) -> tuple[ServiceDraft, int] | None:
    """Return the service and container port that visitors most likely use.

    Args:
        include_private: Also consider the application's ports that were unpublished or limited to one address.
    """
    candidates = [
        (draft, port)
        for draft in project.services
        if not (is_database(draft) or draft.is_disabled or {"schedule", "domain"} & draft.keys.keys())
        for port in draft.exposed_ports
        if port.protocol == PortProtocol.TCP
        if port.public
        or (include_private and (draft.name in _WEB_NAMES or builds_image(draft) or len(project.services) == 1))
        if port.host == 443 or is_http_port(port.host or 0) or is_http_port(port.container) or draft.name == "web"
    ]
    if not candidates:
        return None
    draft, port = min(
        candidates, key=lambda c: (c[1].host != 80, c[1].host != 443, _web_rank(c[0]), not is_http_port(c[1].container))
    )
    return draft, port.container
