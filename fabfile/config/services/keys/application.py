"""The top-level `app` and `cluster` keys, which name the application and the cluster that it is deployed to."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from voluptuous import Invalid, Schema

from nexus_agents.protocol.applications import DEFAULT_APP

from ....common.errors import ValidationError
from ...inventory.ssh import validate_gateway
from ...yaml import schema, validators
from ...yaml.document import YamlDocument
from ...yaml.schema import Key, validator

MAX_APP_LENGTH = 40  # including the suffix of an environment
# `SERVICE.APP` is a DNS name, so an application must not be named like a domain that resolvers treat specially.
_RESERVED_NAMES = (DEFAULT_APP, "consul", "internal", "local", "localhost", "nexus")

# Without `_`, the qualified names of two named applications can never be equal.
validate_app_syntax = validators.pattern_validator(
    r"[a-z]([a-z0-9-]*[a-z0-9])?",
    "a valid application name (lower-case letters a-z, digits and inner hyphens; must start with a letter)",
    MAX_APP_LENGTH,
)


@validator(validate_app_syntax.schema, f"`a-z 0-9 -`, starting with a letter; up to {MAX_APP_LENGTH} characters")
def validate_app_name(value: object) -> str:
    """Validate the value of `app`."""
    name = str(validate_app_syntax(value))
    if name in _RESERVED_NAMES or name.startswith(("nexus-", f"{DEFAULT_APP}-")):
        raise Invalid(f"is a reserved name ({', '.join(_RESERVED_NAMES)}, {DEFAULT_APP}-…, nexus-…)")
    return name


def _validate_address(value: object) -> Any:
    if isinstance(value, str) and "," in value:
        raise Invalid("has several addresses; write each as its own list entry")
    return validate_gateway(value)


@validator({"type": "array", "items": validators.STRING_JSON_SCHEMA, "minItems": 1}, "a list of `[user@]host[:port]`")
def _validate_cluster(value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or not value:
        raise schema.MessageOnlyError("must list the SSH addresses of the managers, such as [ops@203.0.113.1]")
    return tuple(Schema([_validate_address])(value))


APPLICATION_KEYS = (
    Key(
        "app",
        validate_app_name,
        "the name of the [application](../guides/applications.md), which has its own services, volumes, secrets and "
        "networks. Required in a project without `hosts.yml`",
        "the cluster's default application",
    ),
    Key(
        "cluster",
        _validate_cluster,
        "the SSH addresses of one or more managers, for a project without `hosts.yml`. Requires `app`",
        "the cluster in `hosts.yml`",
    ),
)


def find_application_errors(tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield an error if an unvalidated file could replace the default application of another project's cluster."""
    if isinstance(tree.value, dict) and "cluster" in tree.value and "app" not in tree.value:
        yield tree.error_at(("cluster",), "requires app: a project without hosts.yml must name its application")
