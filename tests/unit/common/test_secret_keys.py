"""Tell the secret keys of providers from public keys, examples and ordinary code."""

from __future__ import annotations

import base64
import json
import random
from urllib.parse import quote

import pytest

from fabfile.common.secret_keys import find_secret_key
from tests.support.samples.api_keys import AWS_KEY, PUBLIC_KEYS, SECRET_KEYS

_CONTEXTS = ("{}", 'e.init({{k:"{}"}})', "a=`{}`;", r'"sourcesContent":["//\n{}\n"]', r"\u0022{}\u0022", "?k=%22{}%22")


@pytest.mark.parametrize("name", SECRET_KEYS)
def test_secret_key_is_found_in_any_context(name: str) -> None:
    assert [c for c in _CONTEXTS if not find_secret_key(c.format(SECRET_KEYS[name]).encode())] == []


@pytest.mark.parametrize("name", PUBLIC_KEYS)
def test_public_or_example_key_is_not_found(name: str) -> None:
    assert [c for c in _CONTEXTS if find_secret_key(c.format(PUBLIC_KEYS[name]).encode())] == []


def test_example_does_not_hide_a_later_key() -> None:
    assert find_secret_key(f"{PUBLIC_KEYS['AWS example']} {AWS_KEY}".encode()) == ("an AWS access key", 21)


@pytest.mark.parametrize("padding", range(3))
def test_key_in_an_inline_source_map_is_found(padding: int) -> None:
    source_map = base64.b64encode(json.dumps({"sourcesContent": ["?" * padding + f"// {AWS_KEY}"]}).encode())
    key = find_secret_key(b"a()\n//# sourceMappingURL=data:application/json;charset=utf-8;base64," + source_map)
    assert key == ("an AWS access key in a source map", 8)


def test_encoded_data_contains_no_key() -> None:
    data = random.Random(1).randbytes(200_000)  # noqa: S311  test data
    for text in (data, base64.b64encode(data), base64.urlsafe_b64encode(data), base64.b32encode(data), quote(data).encode()):
        assert find_secret_key(text) is None
