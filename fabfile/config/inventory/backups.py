"""Declare and validate the `backups` key of hosts.yml."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from voluptuous import Invalid

from ...common.errors import KeyPath
from ..model.cluster import BACKUPS_DIRECTORY, BackupDestination
from ..yaml import validators
from ..yaml.schema import (
    ANY_NAME,
    Key,
    MessageOnlyError,
    did_you_mean,
    entry_name_validator,
    find_missing_dependencies,
    schema_for_keys,
    validator,
)
from .s3_endpoints import correct_bucket_in_host, region_in_host

_COMPONENT = r"/[A-Za-z0-9_][A-Za-z0-9._-]*"
_ENDPOINT = r"[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)*\.?|\[[0-9A-Fa-f:]{3,}\]"
_S3_URL = re.compile(rf"https?://(?:{_ENDPOINT})(?::(?P<port>[0-9]{{1,5}}))?(?P<path>(?:{_COMPONENT})*)/?")
_NOT_A_BUCKET = "is not an endpoint followed by a bucket, such as https://s3.eu-west-1.amazonaws.com/BUCKET/PREFIX"
# The repository server takes ownership of its directory. These belong to others, are temporary, or are hidden from it.
_RESERVED_PATH = re.compile(
    r"/(media|mnt|opt|srv|var(/(backups|lib|local|opt|spool|www))?)"
    r"|/(bin|boot|dev|etc|home|lib(32|64)?|proc|root|run|sbin|sys|tmp|usr|var/(cache|lock|log|run|tmp))(/.*)?"
    r"|/var/lib/(caddy|consul|docker|private|nexus(?!-backups)[^/]*)(/.*)?"
)


@validator(validators.STRING_JSON_SCHEMA, "`https://ENDPOINT/BUCKET` or `https://ENDPOINT/BUCKET/PREFIX`")
def _validate_s3_url(value: object) -> str:
    text = validators.validate_string(value)
    if "@" in text or "?" in text:
        raise MessageOnlyError("must not contain credentials or a query; use access_key and secret_key")
    if len(text) > 512 or not (match := _S3_URL.fullmatch(text)):
        raise Invalid(_NOT_A_BUCKET)
    if match["port"] and not 1 <= int(match["port"]) <= 65535:
        raise Invalid("has a port that is out of range (1-65535)")
    if corrected := correct_bucket_in_host(text):
        raise MessageOnlyError(f"the bucket must be in the path, not in the host name; use {corrected}")
    if not match["path"]:
        raise Invalid(_NOT_A_BUCKET)
    return text.rstrip("/")


@validator(validators.STRING_JSON_SCHEMA, "an absolute path outside the system and home directories")
def _validate_path(value: object) -> str:
    path = validators.validate_string(value).rstrip("/")
    if len(path) > 255 or not re.fullmatch(f"({_COMPONENT})*", path):
        raise Invalid("is not an absolute path (letters, digits, . _ - and /)")
    if not path or _RESERVED_PATH.fullmatch(path):
        raise Invalid("cannot hold backups; use a dedicated directory such as /srv/backups or /mnt/disk/backups")
    return path


@validator(validators.validate_variable_name.schema, "the name of a secret, set with `inv secrets.set NAME`")
def _validate_secret_name(value: object) -> str:
    try:
        return str(validators.validate_variable_name(value))
    except Invalid:  # the value may be the key itself, so it is not shown
        raise MessageOnlyError(
            "must be only the name of a secret, such as S3_KEY; store its value with inv secrets.set NAME"
        ) from None


_ONLY_HOST, _ONLY_S3 = ("host", "applies only with host"), ("s3", "applies only with s3")
_DESTINATION_KEYS = (
    Key("host", validators.validate_host_name, "the host of this cluster that stores the backups", "required without `s3`"),
    Key("path", _validate_path, "the directory on that host", f"`{BACKUPS_DIRECTORY}`", requires=(_ONLY_HOST,)),
    Key(
        "max_size",
        validators.size_validator("1M", "50G"),
        "the space that backups may use on that host",
        "limited by the free space",
        requires=(_ONLY_HOST,),
    ),
    Key(
        "s3",
        _validate_s3_url,
        "a bucket of S3-compatible storage; each cluster needs its own bucket or prefix",
        "required without `host`",
        requires=tuple((key, f"requires {key}: the name of a secret") for key in ("access_key", "secret_key")),
    ),
    Key("region", validators.validate_label, "the bucket's region", "detected", requires=(_ONLY_S3,)),
    Key("access_key", _validate_secret_name, "the access key ID", "required with `s3`", requires=(_ONLY_S3,)),
    Key("secret_key", _validate_secret_name, "the secret access key", "required with `s3`", requires=(_ONLY_S3,)),
    Key(
        "worker_access_key",
        _validate_secret_name,
        "the ID of a second key for the workers, which needs no permission to delete anything but locks",
        "workers use `access_key`",
        requires=(_ONLY_S3, ("worker_secret_key", "requires worker_secret_key")),
    ),
    Key(
        "worker_secret_key",
        _validate_secret_name,
        "the secret of that key",
        "workers use `secret_key`",
        requires=(("worker_access_key", "requires worker_access_key"),),
    ),
)
BACKUPS_KEY = Key(
    "backups",
    {entry_name_validator(validators.validate_identifier): schema_for_keys(_DESTINATION_KEYS)},
    "the repositories for [backups of volumes](../guides/backups.md) and for Consul's snapshots, by name",
    "no scheduled backups",
    keys=(
        Key(
            ANY_NAME,
            schema_for_keys(_DESTINATION_KEYS),
            "one repository: a host of the cluster, or a bucket",
            range=validators.validate_identifier.range,
            keys=_DESTINATION_KEYS,
        ),
    ),
)


def find_backup_errors(config: Mapping[str, Mapping[str, Any]], hosts: Collection[str]) -> Iterator[tuple[KeyPath, str]]:
    """Yield (path below `backups`, message) for errors between keys. Each value must be valid on its own."""
    locations: dict[str, str] = {}
    for name, entry in config.items():
        if ("host" in entry) == ("s3" in entry):
            yield (name,), "requires either host or s3" + (", not both; use two entries" if "host" in entry else "")
            continue
        yield from (((name, key), message) for key, message in find_missing_dependencies(_DESTINATION_KEYS, entry))
        if "worker_access_key" in entry and entry["worker_access_key"] == entry.get("access_key"):
            yield (name, "worker_access_key"), "is the same as access_key, which can delete backups; create a second key"
        key = "host" if "host" in entry else "s3"
        if key == "host" and entry[key] not in hosts:
            advice = did_you_mean(entry[key], hosts) or f"use one of {', '.join(hosts)}"
            yield (name, key), f"{entry[key]} is not a host of this cluster; {advice}"
        elif (first := locations.setdefault(entry[key].rstrip("/"), name)) != name:
            yield (name, key), f"{entry[key]} is already used by {first}; each repository needs its own"


def build_destinations(config: Mapping[str, Mapping[str, Any]]) -> dict[str, BackupDestination]:
    """Build the destinations from the validated `backups` value."""
    return {
        name: BackupDestination(**{"region": region_in_host(entry.get("s3", "")), **entry}) for name, entry in config.items()
    }
