"""Convert Docker's networks and container names."""

from __future__ import annotations

import re
from collections.abc import Iterable

from nexus_agents.protocol.network import DEFAULT_NETWORK

from .model import ProjectDraft, ServiceDraft
from .values import unique_names


def add_aliases(draft: ServiceDraft, names: Iterable[object]) -> None:
    """Add DNS names to the service."""
    for name in map(str, names):
        if name and name.lower() != draft.name and name not in draft.keys.get("aliases", ()):
            draft.keys.setdefault("aliases", []).append(name)


def set_hostname(draft: ServiceDraft, name: str, key: str) -> None:
    """Set the container's host name. Notes refer to the input key `key`."""
    draft.keys["hostname"] = name
    if "$" not in name and name != name.lower():
        draft.note_decision(key, f"{name} becomes {name.lower()}; check data that is stored under the host name")


def join_network(draft: ServiceDraft, network: str, key: str) -> None:
    """Apply one value of Docker's `--network`: a mode, or the name of a network. Notes refer to the input key `key`."""
    if network in ("host", "none"):
        draft.keys["network"] = network
    elif network.startswith(("service:", "container:")):
        # Any other choice could send traffic past a VPN container.
        draft.keys["network"] = "none"
        draft.note_unsupported(
            key,
            f"{network}: services cannot share a network namespace; remove network: none to give it its own address",
            required=True,
        )
    elif "$" in network:
        draft.keys["network"] = "none"
        draft.note_unsupported(
            key, f"{network} is not set, so the service has no network; set it and import again", required=True
        )
    elif network not in draft.keys.setdefault("networks", []):
        draft.keys["networks"].append(network)


def declare_networks(project: ProjectDraft) -> None:
    """Give the networks that are in use valid and distinct names, and remove the settings that have no effect.

    Validation would drop an invalid name, which would put its services on the default network.
    """
    for draft in project.services:
        if "network" in draft.keys:
            draft.keys.pop("networks", None)
        if draft.keys.get("network") == "none":
            draft.keys.pop("aliases", None)
    used = (name for draft in project.services for name in draft.keys.get("networks", ()))
    names = unique_names(used, lambda name: re.sub(r"[^a-z0-9_-]+", "-", name.lower()).lstrip("_-")[:56] or "network")
    for name, valid_name in names.items():
        if name in project.internal_networks:
            project.networks[valid_name] = {"internal": True}
        elif valid_name != DEFAULT_NETWORK:
            project.networks[valid_name] = {}
    for draft in project.services:
        joined = draft.keys.pop("networks", [])
        if draft.keys.get("network") == "none" or (joined and project.internal_networks.issuperset(joined)):
            _unpublish_ports(draft)
        if joined and joined != [DEFAULT_NETWORK]:
            draft.keys["networks"] = [names[name] for name in joined]


def _unpublish_ports(draft: ServiceDraft) -> None:
    if any(port.host for port in draft.exposed_ports):
        draft.note_decision("ports", "not published, as in Docker: the service has no network that leads to the host")
    draft.exposed_ports = [port.unpublished() for port in draft.exposed_ports]
