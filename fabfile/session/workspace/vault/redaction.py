"""Collect the secrets of a cluster, so that they can be redacted."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any

from nexus_agents.protocol.spec import ServiceSpec

from ....common.redaction import SECRET_KEYWORDS
from ....config.model.secrets import Secrets

_URL_USERINFO = re.compile(r"://(\S+)@")  # also matches a password that contains a slash
_LONG_VALUE_LENGTH = 16  # shorter values, such as `production`, are useful to the reader


def collect_secret_values(secrets: Secrets | None, specs: Mapping[str, ServiceSpec]) -> dict[str, str]:
    """Return the values to redact, each mapped to the label that replaces it.

    Besides the vault's secrets, this includes service environment variables that are long or have a secret-like name, and
    the credentials in URLs.
    """
    labels = dict(_secret_fields(secrets))
    for service, spec in specs.items():
        for name, text in spec.env.items():
            label = f"{service}'s {name}"
            if len(text) >= _LONG_VALUE_LENGTH or re.search(SECRET_KEYWORDS, name, re.IGNORECASE):
                labels[text] = label
            for login in _URL_USERINFO.findall(text):
                user, _, password = login.partition(":")
                labels[password or user] = label
    return labels


def _secret_fields(value: Any, path: str = "", hidden: bool = False) -> Iterator[tuple[str, str]]:
    """Yield each string that the vault's classes hide from `repr`, with its path. New fields are covered automatically."""
    if isinstance(value, str) and hidden:
        yield value, path
    elif isinstance(value, Mapping):
        for name, item in value.items():
            yield from _secret_fields(item, f"{path}.{name}", hidden)
    elif is_dataclass(value):
        for field in fields(value):
            yield from _secret_fields(getattr(value, field.name), f"{path}.{field.name}".lstrip("."), not field.repr)
