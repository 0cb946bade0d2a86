"""Validate common values: names, addresses, ports, paths, durations and versions.

Accepted values end up in shell commands, systemd units, Caddyfiles and HCL, so each validator allows only known-safe input.
See `schema` for how validators report errors.
"""

from __future__ import annotations

import ipaddress
import re

from voluptuous import Invalid, MultipleInvalid

from ...common.formatting import format_interval
from .schema import ExpectedNumberError, ExpectedStringError, Validator, validator

STRING_JSON_SCHEMA = {"type": "string"}

_MAX_LINE_LENGTH = 8192  # characters in one argument or value
# Line breaks, control characters, overrides of the text direction, surrogates, a stray byte order mark, and the
# noncharacters, which systemd rejects. `str.isprintable` would also exclude no-break spaces, joiners and recent emoji.
_NON_TEXT = re.compile(
    "[\x00-\x1f\x7f-\x9f\u2028\u2029\u202d\u202e\ud800-\udfff\ufeff\ufdd0-\ufdef"
    + "".join(f"{chr(plane << 16 | 0xFFFE)}{chr(plane << 16 | 0xFFFF)}" for plane in range(17))
    + "]"
)
_DURATION_UNITS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
_AMOUNT = r"([0-9]{1,9}(\.[0-9]{1,9})?)"
_DURATION = f"({_AMOUNT}h)?({_AMOUNT}m)?({_AMOUNT}s)?({_AMOUNT}ms)?|{_AMOUNT}"
_INTERVAL_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400, "y": 365 * 86400}
_INTERVAL = r"([0-9]{1,9}[smhdwy]){1,4}"
_SIZE = rf"{_AMOUNT} ?([KMGTkmgt])(i?[Bb])?"


def validate_string(value: object) -> str:
    """Accept any string."""
    if not isinstance(value, str):
        raise ExpectedStringError("is not a string")
    return value


def pattern_validator(pattern: str, expected: str, max_length: int = 63, range: str = "") -> Validator:
    """Return a validator for strings that match all of `pattern`. `expected` completes the message `… is not`."""
    compiled = re.compile(pattern)

    @validator({"type": "string", "pattern": f"^({pattern})$", "maxLength": max_length}, range)
    def validate(value: object) -> str:
        if len(validate_string(value)) > max_length:
            raise Invalid(f"is longer than {max_length} characters")
        if not compiled.fullmatch(validate_string(value)):
            raise Invalid(f"is not {expected}")
        return validate_string(value)

    return validate


validate_variable_name = pattern_validator(
    r"[A-Za-z_][A-Za-z0-9_]*", "a valid variable name (letters, digits and _; must not start with a digit)", 128
)


def validate_line(value: object) -> str:
    """Accept a single line without control characters."""
    text = validate_string(value)
    if problem := single_line_error(text):
        raise Invalid(problem)
    return text


def single_line_error(text: str) -> str:
    """Return why `text` is not a valid single line, or an empty string. The message never quotes the text."""
    if len(text) > _MAX_LINE_LENGTH:
        return f"is longer than {_MAX_LINE_LENGTH} characters"
    found = _NON_TEXT.search(text)
    return f"contains a line break, control character or invisible character (U+{ord(found[0]):04X})" if found else ""


validate_service_name = pattern_validator(
    r"[a-z0-9]([a-z0-9_-]*[a-z0-9])?",
    "a valid service name (lower-case letters a-z, digits and inner hyphens)",
    40,
    "`a-z 0-9 _ -`, starting and ending with a letter or digit; up to 40 characters; "
    "not `consul`, `host`, `localhost` or `nexus-…`",
)


def duration_validator(low: float, high: float) -> Validator:
    """Return a validator for durations from `low` to `high` seconds.

    It accepts a number of seconds or a string with units (`500ms`, `10s`, `1m30s`, `1h`), and returns seconds rounded to the
    millisecond.
    """
    string_schema = {"type": "string", "pattern": f"^({_DURATION})$", "minLength": 1}
    expected = (
        f"a duration from {_format_duration(low)} to {_format_duration(high)} (seconds, or with a unit: 500ms, 10s, 1m)"
    )

    @validator(
        {"anyOf": [{"type": "number", "minimum": low, "maximum": high}, string_schema]},
        f"{_format_duration_for_docs(low)} – {_format_duration_for_docs(high)}",
    )
    def validate(value: object) -> float:
        match = isinstance(value, str) and re.fullmatch(_DURATION, value)
        parts = re.findall(r"([0-9.]+)([a-z]*)", str(value)) if match else []
        seconds = sum(float(amount) * _DURATION_UNITS[unit or "s"] for amount, unit in parts) if parts else value
        if isinstance(seconds, bool) or not isinstance(seconds, (int, float)) or not low <= seconds <= high:
            raise Invalid(f"is not {expected}")
        return round(float(seconds), 3)

    return validate


def _format_duration(seconds: float) -> str:
    unit = next((u for u in ("h", "m", "s") if seconds >= _DURATION_UNITS[u] and seconds % _DURATION_UNITS[u] == 0), "ms")
    return f"{round(seconds / _DURATION_UNITS[unit])}{unit}"


def _format_duration_for_docs(seconds: float) -> str:
    """Format a duration as `100 ms` or `5 min`."""
    text = _format_duration(seconds)
    amount, unit = re.fullmatch(r"(\d+)(\w+)", text).groups()  # type: ignore[union-attr]
    return f"{amount} {'min' if unit == 'm' else unit}"


def interval_validator(low: int, high: int, example: str) -> Validator:
    """Return a validator for long durations from `low` to `high` seconds, which returns seconds.

    The unit is required, because a bare `30` could mean seconds, days or a number of copies.
    """
    limits = f"{format_interval(low)} to {format_interval(high)}"

    @validator({"type": "string", "pattern": f"^{_INTERVAL}$"}, f"{limits}; the units are `s m h d w y`")
    def validate(value: object) -> float:
        text = value if isinstance(value, str) and re.fullmatch(_INTERVAL, value) else ""
        seconds = sum(int(amount) * _INTERVAL_UNITS[unit] for amount, unit in re.findall(r"([0-9]+)(.)", text))
        if not low <= seconds <= high:
            raise Invalid(f"is not a duration from {limits} with a unit, such as {example} (m is minutes)")
        return float(seconds)

    return validate


def size_validator(low: str, example: str) -> Validator:
    """Return a validator for sizes of at least `low`, such as `1M`. It returns bytes; units are powers of 1024."""

    def parse(value: object) -> int:
        match = re.fullmatch(_SIZE, value) if isinstance(value, str) else None
        return int(float(match[1]) * 1024 ** ("KMGT".index(match[3].upper()) + 1)) if match else 0

    @validator({"type": "string", "pattern": f"^{_SIZE}$"}, f"at least {low}; the units are `K M G T`")
    def validate(value: object) -> int:
        if not parse(low) <= parse(value) < 1 << 60:
            raise Invalid(f"is not a size of at least {low} with a unit, such as {example}")
        return parse(value)

    return validate


def number_validator(low: float, high: float, expected: str, whole: bool = True, range: str = "") -> Validator:
    """Return a validator for numbers from `low` to `high`. `expected` completes the message `… is not`."""

    @validator({"type": "integer" if whole else "number", "minimum": low, "maximum": high}, range or f"{low:g}–{high:g}")
    def validate(value: object) -> int | float:
        types = (int,) if whole else (int, float)
        if isinstance(value, bool) or not isinstance(value, types) or not low <= value <= high:
            raise ExpectedNumberError(f"is not {expected}")
        return value if whole else float(value)

    return validate


validate_host_name = pattern_validator(
    r"[a-z0-9]([a-z0-9-]*[a-z0-9])?",
    "a valid host name (lower-case letters a-z, digits and inner hyphens; RFC 1123)",
    range="`a-z 0-9 -`, starting and ending with a letter or digit; up to 63 characters",
)
validate_identifier = pattern_validator(
    r"[a-z0-9][a-z0-9_-]*",
    "a valid name (lower-case letters, digits, - and _; must start with a letter or digit)",
    range="`a-z 0-9 - _`, starting with a letter or digit; up to 63 characters",
)
validate_user_name = pattern_validator(
    r"[a-z_][a-z0-9_-]*",
    "a valid user name (a-z, 0-9, - and _; must not start with a digit or -)",
    32,
    "`a-z 0-9 - _`; up to 32 characters",
)
validate_label = pattern_validator(
    r"[A-Za-z0-9][A-Za-z0-9._-]*",
    "a valid label (letters, digits, . _ and -; must start with a letter or digit)",
    range="letters, digits, `. _ -`; up to 63 characters",
)


def normalize_ip(value: str) -> str | None:
    """Return the canonical form of an IP address, or None if it is invalid or has an IPv6 zone (`%eth0`)."""
    try:
        return None if "%" in value else str(ipaddress.ip_address(value))
    except ValueError:
        return None


@validator(STRING_JSON_SCHEMA, "an IPv4 address; not loopback, multicast or 0.0.0.0")
def validate_cluster_address(value: object) -> str:
    """Accept an IPv4 address that other hosts can reach."""
    normalized = normalize_ip(validate_string(value).removeprefix("[").removesuffix("]"))
    if normalized is None:
        raise Invalid("is not an IPv4 address")
    if ":" in normalized:
        raise Invalid("is an IPv6 address; set it as advertise instead")
    return validate_endpoint_address(normalized)  # type: ignore[no-any-return]


@validator(STRING_JSON_SCHEMA, "an IPv4 or IPv6 address; not loopback, multicast or 0.0.0.0")
def validate_endpoint_address(value: object) -> str:
    """Accept an IPv4 or IPv6 address that other hosts can reach."""
    normalized = normalize_ip(validate_string(value).removeprefix("[").removesuffix("]"))
    if normalized is None or "%" in normalized:
        raise Invalid("is not an IP address")
    parsed = ipaddress.ip_address(normalized)
    kind = next((name for name in ("loopback", "unspecified", "multicast") if getattr(parsed, f"is_{name}")), "special")
    if kind != "special" or normalized == "255.255.255.255" or getattr(parsed, "ipv4_mapped", None):
        raise Invalid(f"is a reserved address ({kind}); use one that the other hosts can reach")
    return normalized


@validator({"type": "integer", "minimum": 1, "maximum": 65535}, "1–65535")
def validate_port(value: object) -> int:
    """Accept a port number."""
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= 65535:
        raise ExpectedNumberError("is not a port (1-65535)")
    return value


@validator({"type": "boolean"}, "`true` or `false`")
def validate_boolean(value: object) -> bool:
    """Accept `true` or `false`."""
    if not isinstance(value, bool):
        raise Invalid("is not true or false (without quotes)")
    return value


@validator({**STRING_JSON_SCHEMA, "maxLength": 253}, "a DNS name with at least two labels")
def validate_domain(value: object) -> str:
    """Accept a DNS name with at least two labels, and return it in lower case."""
    labels = validate_string(value).lower().split(".")
    labels_valid = all(re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", part) for part in labels)
    if not labels_valid or len(labels) < 2 or len(validate_string(value)) > 253 or labels[-1].isdigit():
        raise Invalid("is not a DNS name such as example.org (use the xn-- form for non-ASCII names)")
    return ".".join(labels)


validate_email = pattern_validator(r"[A-Za-z0-9._+-]+@[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)+", "an email address", 254)


@validator(
    {**STRING_JSON_SCHEMA, "minLength": 1, "maxLength": 1024},
    "a local path, absolute or relative to this file",
)
def validate_local_path(value: object) -> str:
    """Accept a path on the operator's machine that contains nothing that a shell or ssh would expand."""
    if not validate_string(value) or len(validate_string(value)) > 1024 or validate_string(value).startswith("-"):
        raise Invalid("is not a valid path (1 to 1024 characters; must not start with -)")
    if single_line_error(validate_string(value)) or re.search(r"[%$;|&<>\"'`{}*?\\]", validate_string(value)):
        raise Invalid("is not a plain path (no control characters, no % $ ; | & < > \" ' ` { } * ? \\)")
    if re.match(r"~[^/]|~$", validate_string(value)):
        raise Invalid("is not a valid path: only ~/… is expanded")
    return validate_string(value)


@validator(validate_local_path.schema, "a local path; `{arch}` is replaced with the host's architecture")
def validate_binary_path(value: object) -> str:
    """Accept a local path that may contain the placeholder `{arch}` for the host's architecture."""
    validate_local_path(validate_string(value).replace("{arch}", "amd64"))
    return validate_string(value)


def version_validator(program: str, oldest: tuple[int, int, int]) -> Validator:
    """Return a validator for X.Y.Z versions of `program` that are `oldest` or later."""
    minimum = ".".join(str(n) for n in oldest)

    @validator({**STRING_JSON_SCHEMA, "pattern": r"^[0-9]+\.[0-9]+\.[0-9]+$"}, f"{minimum} or later, in quotes")
    def validate(value: object) -> str:
        if not re.fullmatch(r"(0|[1-9][0-9]{0,3})(\.(0|[1-9][0-9]{0,3})){2}", validate_string(value)):
            raise Invalid(f"is not a version of the form X.Y.Z, such as {minimum}")
        if tuple(int(n) for n in validate_string(value).split(".")) < oldest:
            raise Invalid(f"is too old: the oldest supported {program} version is {minimum}")
        return validate_string(value)

    return validate


@validator({"type": "array", "items": {"type": "string"}, "minItems": 1}, "networks or addresses, IPv4 or IPv6")
def validate_networks(value: object) -> list[str]:
    """Accept a non-empty list of IP addresses or networks, and return them in CIDR notation."""
    if not isinstance(value, list) or not value:
        raise Invalid("is not a list of one or more networks, such as [203.0.113.0/24]")
    errors: list[Invalid] = []
    networks: list[str] = []
    for index, network in enumerate(value):
        try:
            text = network if isinstance(network, str) and "%" not in network else ""  # no IPv6 zones
            networks.append(str(ipaddress.ip_network(text)))
        except ValueError:
            errors.append(Invalid("is not a network, such as 203.0.113.0/24 or 203.0.113.7", [index]))
    if errors:
        raise MultipleInvalid(errors)
    return networks
