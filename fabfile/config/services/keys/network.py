"""The `network`, `networks`, `aliases` and `hostname` keys, and the top-level `networks`.

Two services can connect to each other only if they share a network. A network belongs to one application unless it is
`shared`. DNS names are the same on all networks of an application, so each name belongs to one of its services.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from voluptuous import Invalid, Schema

from nexus_agents.protocol.network import DEFAULT_NETWORK, DNS_DOMAIN, HOST_NAMES
from nexus_agents.protocol.spec import NetworkMode

from ....common.errors import KeyPath, ValidationError
from ....common.formatting import quote_value
from ...yaml import schema, validators
from ...yaml.document import YamlDocument
from ...yaml.schema import Key, entry_name_validator, validator

RESERVED_NAMES = ("consul", "host", "localhost")  # `host` would resolve as host.nexus.internal
SHARED_NETWORK_PREFIX = "shared."  # the name of a private network cannot contain a dot
_DNS_LABEL = re.compile(r"[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?")
_MAX_HOSTNAME_LENGTH = 64  # the kernel's HOST_NAME_MAX
_KEYS_THAT_NEED_A_NETWORK = ("port", "ports", "publish", "domain", "routes", "networks", "aliases", "dns")

_Problems = Iterator[tuple[KeyPath, str]]  # the paths are relative to a service


@validator({"enum": ["host", "none"]}, "`host` or `none`")
def validate_network_mode(value: object) -> NetworkMode:
    """Validate an alternative to the cluster network."""
    if value not in ("host", "none"):
        raise Invalid("is not host or none; to join named networks, use networks: [NAME]")
    return NetworkMode(str(value))


@validator(
    {"type": "array", "items": validators.validate_identifier.schema, "minItems": 1},
    "`default`, or names from the top-level `networks`",
)
def validate_network_names(value: object) -> tuple[str, ...]:
    """Return the networks of a service, sorted so that their order does not change its revision."""
    if value == []:
        raise schema.MessageOnlyError("is empty; for a service without a network, use network: none")
    if not isinstance(value, list):
        raise Invalid("is not a list of network names, such as [default, back]")
    return tuple(sorted(set(Schema([validators.validate_identifier])(value))))


def validate_dns_name(value: object) -> str:
    """Validate an additional name of a service, and return it in lower case."""
    name = validators.validate_string(value).lower()
    labels = name.split(".")
    if len(name) > 200 or labels[-1].isdigit() or not all(map(_DNS_LABEL.fullmatch, labels)):
        raise Invalid("is not a DNS name such as db or db.example.org")
    if name in (*RESERVED_NAMES, *HOST_NAMES) or f".{name}".endswith((f".{DNS_DOMAIN}", ".consul", ".localhost")):
        raise Invalid("is a reserved name; choose another one")
    return name


@validator({"type": "array", "items": validators.STRING_JSON_SCHEMA}, "DNS names that no other service has")
def validate_aliases(value: object) -> tuple[str, ...]:
    """Return the aliases, sorted."""
    if not isinstance(value, list):
        raise Invalid("is not a list of names, such as [db, db.example.org]")
    return tuple(sorted(set(Schema([validate_dns_name])(value))))


@validator(validators.STRING_JSON_SCHEMA, f"a DNS name that no other service has; up to {_MAX_HOSTNAME_LENGTH} characters")
def validate_hostname(value: object) -> str:
    """Validate the host name of a container."""
    if len(name := validate_dns_name(value)) > _MAX_HOSTNAME_LENGTH:
        raise Invalid(f"is longer than {_MAX_HOSTNAME_LENGTH} characters")
    return name


NETWORK_KEYS = (
    Key(
        "networks",
        validate_network_names,
        "the [networks](../guides/networks.md) that the service joins; it can connect only to services that share one",
        "`[default]`",
    ),
    Key(
        "network",
        validate_network_mode,
        "`host`: use the host's addresses and ports, with one instance per host and no isolation; `none`: only loopback",
        "each instance has its own address; `host` in the short form",
    ),
    Key("aliases", validate_aliases, "additional DNS names of the service", "none"),
    Key(
        "hostname",
        validate_hostname,
        "the container's host name, which is also a DNS name of the service",
        "`INSTANCE-HOST`; with a named volume, `SERVICE-0` or the name that it had before it got one",
        requires=(("image", "requires image; to give a command another DNS name, use aliases"),),
    ),
)
NETWORK_OPTION_KEYS = (
    Key("internal", validators.validate_boolean, "the network gives no access to the internet or to the hosts", "`false`"),
    Key(
        "shared",
        validators.validate_boolean,
        "the network also connects to [other applications](../guides/applications.md) that declare it as shared",
        "`false`: it is private to this application",
    ),
)
_OPTIONS_SCHEMA = Schema(schema.schema_for_keys(NETWORK_OPTION_KEYS))
DECLARED_NETWORKS_KEY = Key(
    "networks",
    {entry_name_validator(validators.validate_identifier): lambda value: _OPTIONS_SCHEMA({} if value is None else value)},
    "the networks that services can join, by name",
    schema={
        "type": "object",
        "additionalProperties": {"anyOf": [{"type": "null"}, schema.json_schema_for_keys(NETWORK_OPTION_KEYS)]},
    },
)


def network_fields(service: Mapping[str, Any], declared: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `network`, `networks` and `internal` fields of a validated service.

    Args:
        declared: The options of each network in the top-level `networks`.
    """
    if "network" in service:
        return {"network": service["network"]}
    networks = service.get("networks", (DEFAULT_NETWORK,))
    internal = all(_is_internal(name, declared) for name in networks)
    names = (SHARED_NETWORK_PREFIX + name if declared.get(name, {}).get("shared") else name for name in networks)
    return {"network": NetworkMode.CLUSTER, "networks": tuple(sorted(names)), "internal": internal}


def _is_internal(network: str, declared: Mapping[str, Any]) -> bool:
    return isinstance(options := declared.get(network), dict) and options.get("internal") is True


def find_network_errors(services: Mapping[str, Any], tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield the errors in the network settings and DNS names of all unvalidated services."""
    declared = tree.value.get("networks", {})
    mappings = {name: service for name, service in services.items() if isinstance(service, dict)}
    owners = {name: name for name in services}
    for name, service in mappings.items():
        for path, dns_name in _additional_names(service):
            if (owner := owners.setdefault(dns_name, name)) != name:
                message = f"{dns_name} is already a name of the service {owner}; names must be unique across all networks"
                yield tree.error_at(("services", name, *path), message)
        problems = list(_mode_conflicts(service))
        if "network" not in service and isinstance(declared, dict):
            problems += _membership_problems(service, declared)
        yield from (tree.error_at(("services", name, *path), message) for path, message in problems)


def _additional_names(service: Mapping[str, Any]) -> Iterator[tuple[KeyPath, str]]:
    for path, value in (*_entries(service, "aliases"), (("hostname",), service.get("hostname"))):
        with suppress(Invalid):  # the key's validator reports it
            yield path, validate_dns_name(value)


def _entries(service: Mapping[str, Any], key: str) -> list[tuple[KeyPath, Any]]:
    entries = service.get(key)
    return [((key, n), entry) for n, entry in enumerate(entries)] if isinstance(entries, list) else []


def _mode_conflicts(service: Mapping[str, Any]) -> _Problems:
    if service.get("network") == "none":
        for key in _KEYS_THAT_NEED_A_NETWORK:
            if key in service:
                yield (key,), "cannot be used with network: none; remove it, or put the service on an internal network"
    if service.get("network") != "host":
        return
    if "networks" in service:
        yield ("networks",), "cannot be used with network: host, which has no isolation; remove one of the two keys"
    if "target_port" in service:
        yield ("target_port",), "cannot be used with network: host, where the container listens directly on port"
    sysctls = service.get("sysctls")
    for name in map(str, sysctls if isinstance(sysctls, (dict, list)) else ()):
        if name.startswith("net."):
            message = f"{quote_value(name)} applies to the whole host with network: host; set it in /etc/sysctl.d instead"
            yield ("sysctls",), message


def _membership_problems(service: Mapping[str, Any], declared: Mapping[str, Any]) -> _Problems:
    known = {DEFAULT_NETWORK, *declared}
    joined = {path: name for path, name in _entries(service, "networks") if isinstance(name, str)}
    for path, name in joined.items():
        if name not in known:
            advice = schema.did_you_mean(name, sorted(known)) or "add it to networks at the top level of this file"
            if name in ("host", "none"):
                advice = f"did you mean network: {name}?"
            yield path, f"{quote_value(name)} is not a declared network; {advice}"
    if service.get("publish") and all(_is_internal(name, declared) for name in joined.values() or [DEFAULT_NETWORK]):
        yield ("publish",), "requires a network that is not internal; add one to the service's networks"
