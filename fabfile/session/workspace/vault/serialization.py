"""Parse, validate and serialize secrets.json.

Every field is validated. A file that is truncated, edited incorrectly or written by a newer version must not be used in
part, or written back without the fields that were not understood.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import asdict, fields
from typing import Any

from ....common.errors import format_key_path
from ....common.strict_json import JsonError, parse_json_object
from ....config.model.network import MeshNode
from ....config.model.secrets import KeyPair, Secrets, ServiceSecret, ServiceSecrets, Token
from ....config.services.keys.secrets import validate_secret_value

FieldPath = tuple[str | int, ...]
_OPTIONAL_FIELDS: Mapping[type, tuple[str, ...]] = {  # an export of any version must still open its backups
    Secrets: ("serial", "spare", "services", "snapshots", "mesh"),
    KeyPair: ("issuer",),
}


class UnknownFieldError(JsonError):
    """The file has a field from a newer version. The message contains the field's path, but never its value."""


def parse_secrets(data: bytes) -> Secrets:
    """Parse the output of `serialize_secrets`. Raises JsonError with the path of an invalid field, but never its value."""
    raw = _check_fields(parse_json_object(data), Secrets, ())
    return Secrets(
        gossip=_parse_string(raw["gossip"], ("gossip",)),
        authority=_parse_key_pair(raw["authority"], ("authority",)),
        trusted=_parse_strings(raw["trusted"], ("trusted",), min_length=1),
        certs=_parse_mapping(raw["certs"], ("certs",), _parse_key_pair),
        tokens=_parse_mapping(raw["tokens"], ("tokens",), _parse_token),
        retired=_parse_strings(raw["retired"], ("retired",)),
        management=_parse_optional_string(raw["management"], ("management",)),
        gossip_next=_parse_optional_string(raw["gossip_next"], ("gossip_next",)),
        serial=_parse_positive_int(raw.get("serial", 1), ("serial",)),
        spare=_parse_mapping(raw.get("spare", {}), ("spare",), _parse_key_pair),
        services=None if raw.get("services") is None else _parse_service_secrets(raw["services"], ("services",)),
        snapshots=_parse_optional_string(raw.get("snapshots"), ("snapshots",)),
        mesh=_parse_mapping(raw.get("mesh", {}), ("mesh",), _parse_mesh_node),
    )


def serialize_secrets(secrets: Secrets) -> bytes:
    """Return the content of secrets.json."""
    return (json.dumps(asdict(secrets), indent=1) + "\n").encode()


def _check_fields(raw: Any, kind: type, path: FieldPath) -> Mapping[str, Any]:
    """Check that `raw` is an object with all required fields of the dataclass `kind`, and no unknown ones."""
    if not isinstance(raw, dict):
        raise _field_error(path, "must be a JSON object")
    names = [field.name for field in fields(kind)]
    for name in raw:
        if name not in names:
            raise UnknownFieldError(f"contains the unknown key {format_key_path((*path, name))}")
    for name in names:
        if name not in raw and name not in _OPTIONAL_FIELDS.get(kind, ()):
            raise _field_error((*path, name), "is missing")
    return raw


def _parse_mapping[T](raw: Any, path: FieldPath, parse_value: Callable[[Any, FieldPath], T]) -> dict[str, T]:
    if not isinstance(raw, dict):
        raise _field_error(path, "must be a JSON object")
    return {_parse_string(name, path): parse_value(value, (*path, name)) for name, value in raw.items()}


def _parse_key_pair(raw: Any, path: FieldPath) -> KeyPair:
    data = _check_fields(raw, KeyPair, path)
    issuer = data.get("issuer", "")
    if not isinstance(issuer, str):
        raise _field_error((*path, "issuer"), "must be a string")
    names = _parse_strings(data["names"], (*path, "names"))
    return KeyPair(_parse_string(data["cert"], (*path, "cert")), _parse_string(data["key"], (*path, "key")), names, issuer)


def _parse_token(raw: Any, path: FieldPath) -> Token:
    data = _check_fields(raw, Token, path)
    return Token(_parse_string(data["accessor"], (*path, "accessor")), _parse_string(data["secret"], (*path, "secret")))


def _parse_mesh_node(raw: Any, path: FieldPath) -> MeshNode:
    data = _check_fields(raw, MeshNode, path)
    public, private = (_parse_optional_string(data[name], (*path, name)) for name in ("public_key", "private_key"))
    for name, key in (("public_key", public), ("private_key", private)):
        if (public or private) and not re.fullmatch(r"[A-Za-z0-9+/]{43}=", key or ""):
            raise _field_error((*path, name), "must be a WireGuard key")
    return MeshNode(_parse_positive_int(data["subnet"], (*path, "subnet")), public, private)


def _parse_service_secrets(raw: Any, path: FieldPath) -> ServiceSecrets:
    data = _check_fields(raw, ServiceSecrets, path)
    values = _parse_mapping(data["values"], (*path, "values"), _parse_service_secret)
    return ServiceSecrets(
        _parse_string(data["key"], (*path, "key")), _parse_positive_int(data["changes"], (*path, "changes")), values
    )


def _parse_service_secret(raw: Any, path: FieldPath) -> ServiceSecret:
    data = _check_fields(raw, ServiceSecret, path)
    try:
        value = validate_secret_value(data["value"])
    except ValueError as error:
        raise _field_error((*path, "value"), str(error)) from None
    return ServiceSecret(
        value, _parse_positive_int(data["at"], (*path, "at")), _parse_positive_int(data["change"], (*path, "change"))
    )


def _parse_strings(raw: Any, path: FieldPath, min_length: int = 0) -> tuple[str, ...]:
    if not isinstance(raw, list) or len(raw) < min_length:
        raise _field_error(path, "must be a list" if not isinstance(raw, list) else "must not be empty")
    return tuple(_parse_string(item, (*path, n)) for n, item in enumerate(raw))


def _parse_optional_string(raw: Any, path: FieldPath) -> str | None:
    return None if raw is None else _parse_string(raw, path)


def _parse_string(raw: Any, path: FieldPath) -> str:
    if not isinstance(raw, str) or not raw or not raw.isascii():
        raise _field_error(path, "must be a non-empty ASCII string")
    return raw


def _parse_positive_int(raw: Any, path: FieldPath) -> int:
    if isinstance(raw, bool) or not isinstance(raw, int) or raw < 1:
        raise _field_error(path, "must be a positive integer")
    return raw


def _field_error(path: FieldPath, message: str) -> JsonError:
    return JsonError(f"{format_key_path(path)} {message}" if path else message)
