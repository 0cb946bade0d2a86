"""Generate the key reference and the JSON Schemas from the key declarations."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, fields
from typing import Any

from nexus_agents.protocol.spec import UNVERSIONED_KEYS, ContainerOptions, ServiceSpec

from .inventory.keys import INVENTORY_KEYS
from .model.service import KEY_TO_FIELD, KEY_TO_PARENT_FIELD
from .services.environments import ENVIRONMENTS_KEY
from .services.keys.application import APPLICATION_KEYS
from .services.keys.network import DECLARED_NETWORKS_KEY
from .services.keys.table import SERVICE_KEYS, SERVICE_NAME_KEY
from .yaml import validators
from .yaml.schema import ANY_NAME, Key

_JSON_SCHEMA_DRAFT = "http://json-schema.org/draft-07/schema#"
_INTERPOLATED_PATTERN = r"\$\{|^-?[0-9]+(\.[0-9]+)?$"
_INTERPOLATED_REF = {"$ref": "#/definitions/interpolated"}


@dataclass(frozen=True, slots=True)
class ReferenceRow:
    """The reference entry of one key. All fields are Markdown.

    Attributes:
        key: The dotted path of the key.
        replaces: Whether changing the key replaces running instances: yes, no, or empty if not applicable.
    """

    key: str
    doc: str
    default: str
    range: str
    replaces: str = ""


def service_rows() -> tuple[ReferenceRow, ...]:
    """Return a row for each key of a service. Nested keys follow their parent."""
    rows = [ReferenceRow("*name*", SERVICE_NAME_KEY.doc, "", SERVICE_NAME_KEY.display_range)]
    for key in SERVICE_KEYS:
        replaces = {True: "yes", False: "no"}.get(_replaces_instances(key.name), "no")
        rows.append(ReferenceRow(f"`{key.name}`", key.doc, key.default, key.display_range, replaces))
        rows += [
            ReferenceRow(
                f"`{key.name}.{sub.name}`",
                sub.doc,
                sub.default or ("required" if sub.missing_message else ""),
                sub.display_range,
                "no" if sub.name in UNVERSIONED_KEYS or sub.name.startswith("backup") else replaces,
            )
            for sub in (*key.keys, *key.entry_keys)
        ]
    return tuple(rows)


def _replaces_instances(name: str) -> bool:
    """Return whether the key is part of the revision. Keys of routes, and those that only the operator uses, are not."""
    field = KEY_TO_FIELD.get(KEY_TO_PARENT_FIELD.get(name, name))
    if field is None:
        return name in {item.name for item in fields(ContainerOptions)}
    return field.name in {item.name for item in fields(ServiceSpec)} - UNVERSIONED_KEYS


def inventory_rows() -> tuple[ReferenceRow, ...]:
    """Return a row for each key of hosts.yml."""
    return tuple(_nested_rows(INVENTORY_KEYS, ""))


def _nested_rows(keys: Iterable[Key], prefix: str) -> Iterator[ReferenceRow]:
    for key in keys:
        path = f"{prefix}{key.name}"
        yield ReferenceRow(f"`{path}`", key.doc, key.default, key.display_range)
        yield from _nested_rows(key.keys, f"{path}.")


def plain_text(markdown: str) -> str:
    """Remove the markup from a key's description. A link becomes its text and the path of its page."""
    link = re.compile(r"\[([^][]+)\]\(([\w./-]+\.md[^)]*)\)")
    return link.sub(lambda m: f"{m[1]} ({posixpath.normpath(f'docs/reference/{m[2]}')})", markdown).replace("`", "")


def services_json_schema() -> dict[str, Any]:
    """Return the JSON Schema of services.yml. The parser rejects everything that the schema does, and more."""
    command = {"type": "array", "items": {"type": ["string", "integer"]}, "minItems": 1}
    entry = {"anyOf": [{"type": "string"}, command, _allow_interpolation(_object_schema(SERVICE_KEYS))]}
    services = {"type": "object", "additionalProperties": entry, "description": "the services, by name"}
    return {
        "$schema": _JSON_SCHEMA_DRAFT,
        "title": "services.yml of Nexus Ops",
        "type": "object",
        "required": ["services"],
        "definitions": {"interpolated": {"type": "string", "pattern": _INTERPOLATED_PATTERN}},
        "properties": {
            **{key.name: _property_schema(key) for key in APPLICATION_KEYS},
            "services": services,
            "networks": _property_schema(DECLARED_NETWORKS_KEY),
            "environments": _property_schema(ENVIRONMENTS_KEY),
        },
        "patternProperties": {"^x-": {}},
        "additionalProperties": False,
    }


def _allow_interpolation(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the schema in which each scalar may also be a string with variables, or a quoted number."""
    result = dict(schema)
    for keyword in ("additionalProperties", "items"):
        if isinstance(result.get(keyword), dict):
            result[keyword] = _allow_interpolation(result[keyword])
    if "properties" in result:
        result["properties"] = {name: _allow_interpolation(child) for name, child in result["properties"].items()}
    if "anyOf" in result:
        forms = [_allow_interpolation(form) if _is_collection(form) else form for form in result["anyOf"]]
        return {**result, "anyOf": forms if validators.STRING_JSON_SCHEMA in forms else [*forms, _INTERPOLATED_REF]}
    if _is_collection(result) or (result.keys() <= {"type", "description"} and "string" in result.get("type", "")):
        return result
    annotation = {"description": result.pop("description")} if "description" in result else {}
    return {**annotation, "anyOf": [result, _INTERPOLATED_REF]}


def _is_collection(schema: Mapping[str, Any]) -> bool:
    return schema.get("type") in ("object", "array")


def hosts_json_schema() -> dict[str, Any]:
    """Return the JSON Schema of hosts.yml. The parser rejects everything that the schema does, and more."""
    return {"$schema": _JSON_SCHEMA_DRAFT, "title": "hosts.yml of Nexus Ops", **_object_schema(INVENTORY_KEYS)}


def _object_schema(keys: Iterable[Key]) -> dict[str, Any]:
    """Return the schema of a mapping with these keys, including the dependencies between them."""
    keys = tuple(keys)
    required = [key.name for key in keys if key.missing_message]
    dependencies: dict[str, Any] = {key.name: [needed for needed, _ in key.requires] for key in keys if key.requires}
    dependencies |= {
        k.name: {"anyOf": [{"required": dependencies[k.name]}, {"required": [k.unless]}]} for k in keys if k.unless
    }
    return {
        "type": "object",
        "properties": {key.name: _property_schema(key) for key in keys},
        **({"required": required} if required else {}),
        **({"dependencies": dependencies} if dependencies else {}),
        "additionalProperties": False,
    }


def _property_schema(key: Key) -> dict[str, Any]:
    return {"description": _plain_description(key), **_value_schema(key)}


def _value_schema(key: Key) -> Mapping[str, Any]:
    if not key.keys:
        return key.value_schema
    if key.keys[0].name == ANY_NAME:
        return {"type": "object", "additionalProperties": _value_schema(key.keys[0])}
    mapping = _object_schema(key.keys)
    return {"anyOf": [*key.value_schema["anyOf"], mapping]} if key.value_schema else mapping


def _plain_description(key: Key) -> str:
    """Return the key's description, default and range as plain text."""
    default = f"default: {key.default}" if key.default else ""
    allowed = f"range: {key.display_range}" if key.display_range else ""
    return plain_text("; ".join(filter(None, (key.doc, default, allowed))))
