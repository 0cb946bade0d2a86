"""Convert the numbers, sizes and durations that Docker accepts to the spellings of services.yml.

Each function returns an unknown spelling as it is, so that validation reports it. In `${NAME:-default}`, the default is
converted.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from decimal import Decimal
from functools import wraps
from typing import Any

_FLOAT = r"(?:[0-9]{1,18}\.?[0-9]{0,18}|\.[0-9]{1,18})"
_NUMBER = re.compile(rf"[-+]?{_FLOAT}(e[-+]?[0-9])?", re.IGNORECASE)
_PREFIXED_INTEGER = re.compile(r"0(x[0-9a-f]{1,15}|o[0-7]{1,18})", re.IGNORECASE)
_SIZE = re.compile(rf"({_NUMBER.pattern}) ?(?:(?P<unit>[kmgtp])(?:i?b)?|b)?", re.IGNORECASE)
_PLAIN_SIZE = re.compile(r"[0-9]+(\.[0-9]+)? ?[mg](i?b)?", re.IGNORECASE)
_SECONDS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}
_DURATION_PART = re.compile(rf"({_FLOAT})({'|'.join(_SECONDS)})")
_PLAIN_DURATION = re.compile(r"([0-9]+h)?([0-9]+m)?([0-9]+s)?([0-9]+ms)?")
_WITH_DEFAULT = re.compile(r"(\$\{\w+:?-)([^${}]+)\}")


def _converter(convert: Callable[[str], str | None]) -> Callable[[Any], Any]:
    """Extend a function that returns None for an unknown spelling to any value, and to the default of a variable."""

    @wraps(convert)
    def convert_value(value: Any) -> Any:
        if not isinstance(value, str):
            return value
        if match := _WITH_DEFAULT.fullmatch(value):
            return f"{match[1]}{convert_value(match[2])}}}"
        return convert(re.sub(r"(?<=[0-9])_(?=[0-9])", "", value.strip())) or value

    return convert_value


@_converter
def to_number(text: str) -> str | None:
    """Convert a number such as `.5`, `+2`, `1_000`, `5e-1` or `0x10` to plain decimal digits."""
    if _PREFIXED_INTEGER.fullmatch(text):
        return str(int(text, 0))
    return f"{Decimal(text):f}" if _NUMBER.fullmatch(text) else None


@_converter
def to_size(text: str) -> str | None:
    """Convert a size such as `524288k` to `512M`. Without a unit, Docker counts bytes, but services.yml counts MiB."""
    if _PLAIN_SIZE.fullmatch(text) or not (match := _SIZE.fullmatch(text)):
        return text
    size = int(Decimal(match[1]) * 1024 ** " kmgtp".index((match["unit"] or " ").lower()))
    if size <= 0:  # unlimited
        return "0"
    return f"{size >> 20}M" if size >= 1 << 20 else f"{max(1, size >> 10)}K"


@_converter
def to_duration(text: str) -> str | None:
    """Convert a duration such as `.5m` or `1500000us` to seconds."""
    if _PLAIN_DURATION.fullmatch(text) or _DURATION_PART.sub("", text):
        return text
    seconds = sum(float(amount) * _SECONDS[unit] for amount, unit in _DURATION_PART.findall(text))
    return f"{seconds:.3f}".rstrip("0").removesuffix(".") + "s"
