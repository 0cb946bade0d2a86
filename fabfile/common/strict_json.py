"""Parse JSON files strictly, rejecting duplicate keys and oversized input."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from typing import Any

from .formatting import quote_value
from .text import NotUtf8Error, decode_text

MAX_JSON_BYTES = 16 << 20  # the secrets of a thousand hosts take about 4 MiB


class JsonError(ValueError):
    """Invalid JSON input. The message is phrased to follow the file's path, and never contains a value from the file."""


def parse_json_object(data: bytes) -> dict[str, Any]:
    """Parse a JSON object. Raises JsonError for any other input, including excessive nesting."""
    if len(data) > MAX_JSON_BYTES:
        raise JsonError(f"is larger than {MAX_JSON_BYTES >> 20} MiB")
    if not data.strip():
        raise JsonError("is empty")
    try:
        parsed = json.loads(decode_text(data, ""), object_pairs_hook=_reject_duplicate_keys, parse_constant=_reject_constant)
    except NotUtf8Error:
        raise JsonError("is not valid UTF-8") from None
    except json.JSONDecodeError as error:
        raise JsonError(f"is not valid JSON (line {error.lineno}: {error.msg})") from None
    except RecursionError:
        raise JsonError("is nested too deeply") from None
    except JsonError:
        raise
    except ValueError:  # Python refuses integers of more than 4300 digits
        raise JsonError("contains a number that is too long") from None
    if not isinstance(parsed, dict):
        raise JsonError("is not a JSON object")
    return parsed


def _reject_duplicate_keys(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    parsed = dict(pairs)
    if len(parsed) < len(pairs):
        duplicate = next(name for name, count in Counter(name for name, _ in pairs).items() if count > 1)
        raise JsonError(f"has a duplicate key {quote_value(duplicate)}")
    return parsed


def _reject_constant(name: str) -> None:
    raise JsonError(f"contains {name}, which is not valid JSON")
