"""Tests for decoding secret values and deciding whether they fit in an environment variable."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.config.services.keys.secrets import MAX_SECRET_BYTES, decode_secret, fits_env_variable


@pytest.mark.parametrize(
    ("data", "value"),
    [
        (b"hunter2", "hunter2"),
        (b"hunter2\n", "hunter2"),
        (b"hunter2\r\n", "hunter2"),
        (b"\xef\xbb\xbfhunter2\r\n", "hunter2"),
        (b"\xef\xbb\xbfa\r\n\xef\xbb\xbfb\r\n", "a\r\n\ufeffb\r\n"),
        (b" a b ", " a b "),
        (b"a\nb", "a\nb"),
        (b"a\nb\n", "a\nb\n"),
        (b"a\n\n", "a\n\n"),
        ("ü€🚀".encode(), "ü€🚀"),
        (b"$x%n'\"`", "$x%n'\"`"),
        (b"\xef\xbb\xbf" + b"x" * MAX_SECRET_BYTES + b"\r\n", "x" * MAX_SECRET_BYTES),
    ],
)
def test_trailing_newline_is_stripped_only_from_single_line(data: bytes, value: str) -> None:
    """`echo` and editors append a newline to a password, but a PEM key must be preserved byte for byte."""
    assert decode_secret(data) == value


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"", "is empty"),
        (b"\n", "is empty"),
        (b"HUSH\0", "not UTF-8"),
        (b"HUSH\xff", "not UTF-8"),
        (b"HUSH" * MAX_SECRET_BYTES, "longer"),
    ],
)
def test_invalid_secret_is_refused_without_leaking_value(data: bytes, expected: str) -> None:
    with pytest.raises(ValueError, match=expected) as caught:
        decode_secret(data)
    assert "HUSH" not in str(caught.value)


@pytest.mark.parametrize("char", ["\r", "\x1b", "\x7f", "\x0b", "\ufdd0", "\ufffe", "\U0001ffff"])
def test_control_or_noncharacter_does_not_fit_env_variable(char: str) -> None:
    """systemd or Docker would silently truncate or drop the value."""
    assert not fits_env_variable(f"a{char}b")


@given(st.text(st.characters(exclude_categories=["Cc", "Cs", "Cn"]), min_size=1, max_size=50))
def test_short_single_line_fits_env_variable(value: str) -> None:
    assert fits_env_variable(value)
    assert not fits_env_variable("x" * MAX_SECRET_BYTES)
