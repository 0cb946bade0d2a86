"""Test serializing and parsing secrets.json. Errors name the location and never include a secret."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict, replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.strict_json import JsonError
from fabfile.config.model.secrets import ServiceSecret, ServiceSecrets
from fabfile.session.workspace.vault.serialization import UnknownFieldError, parse_secrets, serialize_secrets
from tests.support.samples.cluster import SECRETS

SERVICE_SECRETS = ServiceSecrets("ab", 2, {"KEY": ServiceSecret("a 'ü'\n$b\n", 1_700_000_000, 2)})
COMPLETE = replace(
    SECRETS,
    management="m",
    gossip_next="n",
    retired=("r",),
    serial=3,
    spare={"x": SECRETS.certs["m1"]},
    services=SERVICE_SECRETS,
    snapshots="s",
)
FREE_NAMES = [("certs",), ("tokens",), ("spare",), ("mesh",), ("services", "values")]  # mappings with arbitrary keys
UNEXPECTED_VALUES: list[Any] = [None, True, 0, -1, 1.5, "", "\ud800", [], {}, [None], {"a": 1}, [[]], "SECRET \u20ac"]


def all_paths(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yield the path of every nested value, starting with the root."""
    yield path
    items = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, (list, tuple)) else ()
    for key, item in items:
        yield from all_paths(item, (*path, key))


def with_value(raw: Any, path: tuple[Any, ...], value: Any) -> Any:
    if not path:
        return value
    copy = dict(raw) if isinstance(raw, dict) else list(raw)
    copy[path[0]] = with_value(raw[path[0]], path[1:], value)
    return copy


def test_secrets_round_trip() -> None:
    """Fields that earlier versions did not write get their defaults."""
    assert parse_secrets(serialize_secrets(COMPLETE)) == COMPLETE
    older = {k: v for k, v in asdict(SECRETS).items() if k not in ("serial", "spare", "services")}
    older["authority"] = {k: v for k, v in older["authority"].items() if k != "issuer"}
    assert parse_secrets(json.dumps(older).encode()) == SECRETS


def test_truncated_text_is_rejected() -> None:
    text = serialize_secrets(COMPLETE).rstrip()
    for end in range(0, len(text), 7):
        with pytest.raises(JsonError):
            parse_secrets(text[:end])


def test_missing_or_unknown_field_is_named_at_any_depth() -> None:
    raw = json.loads(serialize_secrets(COMPLETE))
    for path in all_paths(raw):
        node = raw
        for key in path:
            node = node[key]
        if isinstance(node, dict) and path not in FREE_NAMES:
            with pytest.raises(UnknownFieldError, match="future_field"):
                parse_secrets(json.dumps(with_value(raw, path, {**node, "future_field": 1})).encode())
            for name in node.keys() - {"serial", "spare", "services", "snapshots", "mesh", "issuer"}:
                with pytest.raises(JsonError, match=f"{name} is missing"):
                    parse_secrets(json.dumps(with_value(raw, path, {k: v for k, v in node.items() if k != name})).encode())


@given(st.sampled_from(list(all_paths(json.loads(serialize_secrets(COMPLETE))))), st.sampled_from(UNEXPECTED_VALUES))
def test_unexpected_value_round_trips_or_is_rejected_without_leaking(path: tuple[Any, ...], value: Any) -> None:
    raw = with_value(json.loads(serialize_secrets(COMPLETE)), path, value)
    parsed, message = None, ""
    try:
        parsed = parse_secrets(json.dumps(raw).encode())
    except JsonError as error:
        message = str(error)
    assert parsed is None or json.loads(serialize_secrets(parsed)) == raw
    assert "SECRET" not in message
    assert message.isprintable()


JSON = st.recursive(st.none() | st.integers() | st.text(), lambda v: st.lists(v) | st.dictionaries(st.text(), v))


@given(st.binary() | JSON.map(lambda v: json.dumps(v).encode()))
def test_arbitrary_content_is_rejected(content: bytes) -> None:
    with pytest.raises(JsonError):
        parse_secrets(content)


def test_deeply_nested_json_is_rejected() -> None:
    for content in (b"[" * 100_000, b'{"gossip":' * 100_000, b'{"certs": ' + b"[" * 200_000 + b"]" * 200_000 + b"}"):
        with pytest.raises(JsonError, match="nested too deeply"):
            parse_secrets(content)
