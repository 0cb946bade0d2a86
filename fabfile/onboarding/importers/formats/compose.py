"""Read Compose files into draft services.

The tables in `compose_keys` define how each key is converted; `tracking` reports every key that was not read.
Two kinds of service are skipped: those that the cluster replaces, such as reverse proxies, and templates for shared keys.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from ....config.services.suggestions import suggested_name
from ....config.yaml.document import YamlDocument
from ....config.yaml.interpolation import VariableLookup
from ..builds import find_builds, read_stage
from ..model import ProjectDraft, ProjectFiles, ServiceDraft, as_mapping
from ..mounts import add_database_volume, find_code_mount, find_writable_directories
from ..networks import add_aliases
from ..ports import parse_port_entry
from ..tracking import TrackedMapping, consume, report_unread_keys, track
from ..values import (
    as_list,
    interpolate_mount,
    is_false,
    try_interpolate,
    unique_names,
)
from .compose_dependencies import apply_dependencies
from .compose_jobs import convert_one_off_services
from .compose_keys import (
    EQUIVALENT_KEYS,
    IGNORED_KEYS,
    KEY_HANDLERS,
    REDUNDANT_IMAGES,
    UNSUPPORTED_KEYS,
    ComposeContext,
    read_top_level_keys,
)
from .compose_merge import compose_values, load_project, resolve_extends
from .compose_networks import apply_links, apply_network_definitions
from .proxy_labels import apply_traefik_middlewares, read_nginx_proxy_env

_TEMPLATE_SERVICE_NAME = re.compile(r"(.*[_-])?(base|common|defaults?|shared|template)([_-].*)?")
_SHELL_ENTRYPOINT = re.compile(r"(\S*/)?(ba|da|a)?sh -[a-z]*c")
_WEB_SERVER_PROXIES = ("caddy",)  # also web servers: an image built from one probably serves its own pages


def read_compose(trees: Sequence[YamlDocument], project_files: ProjectFiles, lookup: VariableLookup) -> ProjectDraft:
    """Merge Compose files and convert their services. Later files take precedence, and skipped services get a note."""
    project = ProjectDraft(from_docker=True, unset_is_empty=True)
    documents = [compose_values(tree) for tree in trees]
    top = load_project(documents, project, project_files, lookup)
    services = top.get("services", {} if any(isinstance(document.get("include"), list) for document in documents) else None)
    if not isinstance(services, dict):
        top, services = {}, top  # Compose file format 1 has the services at the top level
    services = resolve_extends(services, project_files, lookup)
    # The converters read `tracked`. Everything that only inspects the file reads `services`.
    tracked = track({key: value for key, value in top.items() if key != "services"})
    read_top_level_keys(tracked, project, project_files)
    names = unique_names(services, _service_name)
    mounts = [
        (names[name], interpolate_mount(entry, lookup))
        for name, service in services.items()
        for entry in as_list(as_mapping(service).get("volumes"))
    ]
    writable_directories = find_writable_directories(mounts, project_files)
    builds = dict(zip(names.values(), find_builds([*map(as_mapping, services.values())]), strict=True))
    code = tuple(filter(None, (find_code_mount(name, entry, builds[name], project_files) for name, entry in mounts)))
    skipped = {name: reason for name in services if (reason := _skip_reason(name, services, project_files))}
    drafts = {name: ServiceDraft(names[name]) for name in services if name not in skipped}
    for name, draft in drafts.items():
        context = ComposeContext(lookup, project_files, tracked, draft.name, writable_directories, code)
        _read_service(draft, track(as_mapping(services[name])), context)
        if draft.name != name:
            add_aliases(draft, [name])
            draft.note_decision(name, f"renamed to {draft.name}; the old name still resolves")
    # If two services have the same alias or published port, the first one keeps it.
    project.services = sorted(drafts.values(), key=lambda draft: draft.is_disabled)
    apply_links(drafts)
    apply_network_definitions(project, as_mapping(tracked.get("networks")), lookup)
    for name, reason in skipped.items():
        project.add_note("decide", name, reason)
    apply_traefik_middlewares(_index_by_alias(drafts), services)
    _block_routes_of_private_proxies(project, [as_mapping(services[name]) for name in skipped], lookup)
    _mark_locally_built_images(project)
    enabled = {name: draft for name, draft in drafts.items() if not draft.is_disabled}
    apply_dependencies(drafts, services, convert_one_off_services(project, enabled, services))
    _ignore_unused_definitions(tracked, project)
    report_unread_keys(tracked, project.add_note)
    return project


def _ignore_unused_definitions(top: Mapping[str, Any], project: ProjectDraft) -> None:
    """List the volumes and configs that no imported service uses as ignored."""
    for section in ("volumes", "configs"):
        if isinstance(definitions := top.get(section), TrackedMapping):
            for name in sorted(definitions.keys() - definitions.read_keys):
                consume(definitions[name])
                project.add_note("needless", f"{section}.{name}")


def _block_routes_of_private_proxies(
    project: ProjectDraft, skipped: Sequence[Mapping[str, Any]], lookup: VariableLookup
) -> None:
    """Block all routes if a replaced proxy listened only on specific addresses, because the load balancers are public."""
    entries = [try_interpolate(entry, lookup) for service in skipped for entry in as_list(service.get("ports"))]
    ports = [port for entry in entries for port in parse_port_entry(entry)]
    # The other ports of a proxy, such as its dashboard, do not show who could reach the routes.
    web_ports = [port for port in ports if port.container in (80, 443)] or ports
    has_unknown_address = any(re.match(r"\$\{[^}]*\}:.*:", str(entry)) for entry in entries)
    if (web_ports or has_unknown_address) and not any(port.public for port in web_ports):
        for draft in project.services:
            for route in (draft.keys, *draft.keys.get("routes", ())):
                if "domain" in route:
                    draft.deny_access(route, "domain", "its proxy was not public")


def _index_by_alias(drafts: Mapping[str, ServiceDraft]) -> dict[str, ServiceDraft]:
    """Add the services' other DNS names to an index by Compose service name."""
    by_alias = {
        name: draft
        for draft in drafts.values()
        for name in (*draft.keys.get("aliases", ()), *as_list(draft.keys.get("hostname")))
    }
    return {**by_alias, **drafts}


def _mark_locally_built_images(project: ProjectDraft) -> None:
    """Set `local` on the services that use an image that another service builds."""
    built = {draft.keys.get("image"): draft.name for draft in project.services if "build" in draft.keys}
    for draft in project.services:
        image = draft.keys.get("image")
        if image in built and "build" not in draft.keys and image is not None:
            draft.keys["local"] = True


def _service_name(compose_name: str) -> str:
    """Return the Compose name if it is a valid service name, and a similar valid name otherwise."""
    if re.fullmatch(r"[a-z0-9]([a-z0-9_-]{0,38}[a-z0-9])?", compose_name):
        return compose_name
    return suggested_name(compose_name) or compose_name


def _read_service(draft: ServiceDraft, service: Mapping[str, Any], context: ComposeContext) -> None:
    consume(service.get("depends_on"))  # converted once all services are known
    # Other keys depend on the build and the image, `volumes` adds to `tmpfs`, and `profiles` overrides `scale`.
    for key in sorted(service, key=lambda key: (key not in ("build", "image", "tmpfs"), key == "profiles")):
        if not any(key in table for table in (EQUIVALENT_KEYS, IGNORED_KEYS, KEY_HANDLERS, UNSUPPORTED_KEYS)):
            continue
        value = service[key]
        if value is None or key in IGNORED_KEYS or (key in UNSUPPORTED_KEYS and (is_false(value) or value == [])):
            consume(value)
            draft.note_ignored(key)
        elif key in EQUIVALENT_KEYS:
            draft.keys[EQUIVALENT_KEYS[key]] = consume(value)
        elif key in KEY_HANDLERS:
            KEY_HANDLERS[key](draft, value, context)
        else:
            consume(value)
            draft.note_unsupported(key, UNSUPPORTED_KEYS[key])
    report_unread_keys(service, draft.add_note)
    args, entrypoint = draft.keys.get("args"), draft.keys.get("entrypoint")
    # A script belongs with its interpreter: it may contain secrets, and the first item of a list must be a single line.
    if args and entrypoint and ("\n" in args[0] or _SHELL_ENTRYPOINT.fullmatch(" ".join(entrypoint))):
        entrypoint += draft.keys.pop("args")
    read_nginx_proxy_env(draft)
    add_database_volume(draft)


def _skip_reason(name: str, services: Mapping[str, Any], project_files: ProjectFiles) -> str:
    """Return why the service is not imported, or an empty string if it is."""
    service = as_mapping(services[name])
    built = service.get("build") is not None
    image = _image_basename(read_stage(service["build"], project_files).base if built else str(service.get("image") or ""))
    if image in _WEB_SERVER_PROXIES and (built or not _is_edge_proxy(service)):
        return ""
    return REDUNDANT_IMAGES.get(image) or _template_skip_reason(name, services)


def _image_basename(image: str) -> str:
    return image.partition("@")[0].rpartition("/")[2].partition(":")[0]


def _is_edge_proxy(service: Mapping[str, Any]) -> bool:
    """Return whether the proxy may be the public entry point: it publishes port 80 or 443, or no port at all."""
    ports = [str(as_mapping(port).get("published") or port) for port in as_list(service.get("ports"))]
    return not ports or any(re.match(r"(.*:)?(80|443)(:|$|/)", port) for port in ports)


def _template_skip_reason(name: str, services: Mapping[str, Any]) -> str:
    """Return a skip reason if the service is only a template for others, such as `base: &base`."""
    service = as_mapping(services[name])
    if not service or not _TEMPLATE_SERVICE_NAME.fullmatch(name) or {"command", "entrypoint", "ports"} & service.keys():
        return ""
    users = [
        other
        for other, keys in services.items()
        if other != name and all(as_mapping(keys).get(key) == value for key, value in service.items())
    ]
    return f"skipped: it only holds the settings shared by {', '.join(users)}" if users else ""
