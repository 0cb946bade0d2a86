"""Read a Compose file's networks, aliases and links."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from nexus_agents.protocol.network import DEFAULT_NETWORK

from ....config.yaml.interpolation import VariableLookup
from ..model import ProjectDraft, ServiceDraft, as_mapping
from ..networks import add_aliases, join_network
from ..tracking import ignore_keys
from ..values import as_list, empty_if_unset, is_true, try_interpolate, unique_names


def read_network_mode(draft: ServiceDraft, value: Any, lookup: VariableLookup) -> None:
    """Read `network_mode`. Docker's default bridge is separate from the project's default network."""
    if mode := str(try_interpolate(value, lookup)):
        join_network(draft, "bridge" if mode == "default" else mode, "network_mode")


def read_service_networks(draft: ServiceDraft, value: Any, lookup: VariableLookup) -> None:
    """Read a service's `networks`, which is a list of names or a mapping with settings."""
    names = value if isinstance(value, dict) else as_list(value)
    draft.keys["networks"] = [str(try_interpolate(name, lookup)) for name in names]
    for name in as_mapping(value):
        settings = as_mapping(value[name])
        add_aliases(draft, as_list(settings.get("aliases")))
        if any([settings.get("ipv4_address"), settings.get("ipv6_address")]):
            draft.note_unsupported(
                "networks",
                "static addresses are not supported; other services connect by name, and publish opens a host port",
            )


def apply_links(drafts: Mapping[str, ServiceDraft]) -> None:
    """Make the name in each `SERVICE:NAME` link an alias of that service. `drafts` is keyed by Compose service name."""
    for draft in drafts.values():
        for target, _, alias in (link.partition(":") for link in draft.links):
            if target in drafts:
                add_aliases(drafts[target], [alias])
            else:
                draft.note_unsupported("links", f"{target} is not an imported service")


def apply_network_definitions(project: ProjectDraft, definitions: Mapping[str, Any], lookup: VariableLookup) -> None:
    """Read the top-level `networks`, and replace the keys in each service's `networks` with the networks' names.

    A network with a `name` keeps it, so that several imported files can share it.
    """
    settings = {key: as_mapping(definitions[key]) for key in definitions}
    named = {key: name for key in settings if (name := _explicit_name(key, settings[key], lookup))}
    # Compose prefixes the other networks with the project's name, so they never coincide with a named one.
    unnamed = [key for key in (DEFAULT_NETWORK, *settings) if key not in named]
    names = named | unique_names(unnamed, str, taken={*named.values(), "host", "none", "bridge"})
    for key in settings:
        _read_definition(project, key, names[key], settings[key], lookup)
    for draft in project.services:
        for key in draft.keys.pop("networks", None) or ([] if "network" in draft.keys else [DEFAULT_NETWORK]):
            join_network(draft, names.get(key, key), "networks")


def _explicit_name(key: str, settings: Mapping[str, Any], lookup: VariableLookup) -> str:
    external = try_interpolate(settings.get("external"), lookup)
    name = settings.get("name") or as_mapping(external).get("name") or (key if is_true(external) else "")
    return str(try_interpolate(empty_if_unset(str(name), lookup), lookup))


def _read_definition(
    project: ProjectDraft, key: str, name: str, settings: Mapping[str, Any], lookup: VariableLookup
) -> None:
    internal, external, driver = (try_interpolate(settings.get(k), lookup) for k in ("internal", "external", "driver"))
    if is_true(internal):
        project.internal_networks.add(name)
    elif "$" in str(internal):
        project.internal_networks.add(name)
        project.add_note("decide", f"networks.{key}.internal", f"{internal} is not set; the network is now internal")
    if is_true(external) or as_mapping(external):
        project.add_note(
            "decide",
            f"networks.{key}",
            "was defined elsewhere; set shared: true to reach other applications, and internal: true if it was internal",
        )
    if driver not in (None, "bridge", "overlay"):
        project.add_note("lost", f"networks.{key}.driver", f"{driver} is not supported; use publish or network: host")
    if is_true(try_interpolate(settings.get("enable_ipv6"), lookup)):
        project.add_note("lost", f"networks.{key}.enable_ipv6", "instances have only IPv4 addresses")
    for ignored in ignore_keys(settings, f"networks.{key}", "attachable", "labels"):
        project.add_note("needless", ignored)
