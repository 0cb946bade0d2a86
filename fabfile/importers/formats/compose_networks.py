"""Report what a Compose file's networks and host names provided.

In a cluster, every service reaches every other one, by its service name only.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import combinations
from typing import Any

from ..model import ProjectDraft, ServiceDraft, as_mapping
from ..values import as_list, is_true

_OPEN_NETWORK = "the service can now reach the internet and all other services, and they can reach it"


def report_names(draft: ServiceDraft, key: str, names: Any) -> None:
    """Report the additional names of a service. Addresses in variables are rewritten, but not those in files."""
    if others := [str(name) for name in as_list(names) if name != draft.name]:
        draft.note_unsupported(key, f"{', '.join(others)} no longer resolves; use {draft.name}, also in mounted files")
    else:
        draft.note_ignored(key)


def read_hostname(draft: ServiceDraft, value: Any) -> None:
    resolves = "" if value == draft.name else f", and {value} no longer resolves; use {draft.name}"
    draft.note_unsupported("hostname", f"the container's host name is generated{resolves}")


def read_links(draft: ServiceDraft, value: Any) -> None:
    links = [str(link).partition(":") for link in as_list(value)]
    if aliases := [alias for name, _, alias in links if alias not in ("", name)]:
        draft.note_unsupported("links", f"{', '.join(aliases)} no longer resolves; use the name of the service")
    else:
        draft.note_ignored("links")


def read_network_mode(draft: ServiceDraft, value: Any) -> None:
    if value == "host":
        draft.keys["network"] = "host"
    elif value == "none":
        draft.note_unsupported("network_mode", f"none: {_OPEN_NETWORK}")
    elif str(value).startswith(("service:", "container:")):
        draft.note_unsupported("network_mode", f"{value}: services cannot share a network namespace")
    else:
        draft.note_unsupported("network_mode", f"{value}: the service is no longer separated from the other services")


def read_networks(draft: ServiceDraft, value: Any) -> None:
    draft.note_ignored("networks")
    for name in as_mapping(value):
        settings = as_mapping(value[name])
        if aliases := settings.get("aliases"):
            report_names(draft, f"networks.{name}.aliases", aliases)
        if any([settings.get("ipv4_address"), settings.get("ipv6_address")]):
            draft.note_unsupported(
                "networks",
                "static addresses are not supported; other services connect by name, and publish opens a host port",
            )


def report_lost_isolation(
    project: ProjectDraft, drafts: Mapping[str, ServiceDraft], services: Mapping[str, Any], networks: Mapping[str, Any]
) -> None:
    """Report internal networks and services that had no network in common, and close the ports that were not reachable.

    Args:
        drafts: The drafts, by Compose service name.
        networks: The top-level network definitions.
    """
    internal = {name for name in networks if is_true(as_mapping(networks[name]).get("internal"))}
    joined = {}
    for name, draft in drafts.items():
        service = as_mapping(services[name])
        if not (mode := service.get("network_mode")):
            value = service.get("networks") or "default"
            joined[draft.name] = {*map(str, as_mapping(value) or as_list(value))}
        is_internal = not mode and joined[draft.name] <= internal
        if is_internal:
            draft.note_unsupported("networks", f"{', '.join(sorted(joined[draft.name]))} was internal: {_OPEN_NETWORK}")
        if is_internal or mode == "none":  # Docker does not publish the ports of such a container
            draft.exposed_ports = [replace(port, host=None, public=False) for port in draft.exposed_ports]
    if pairs := [f"{a} and {b}" for a, b in combinations(joined, 2) if not joined[a] & joined[b]]:
        listed = "; ".join(pairs[:3]) + (f"; {len(pairs) - 3} more pairs" if len(pairs) > 3 else "")
        project.add_note("lost", "networks", f"services without a common network can now reach each other: {listed}")
