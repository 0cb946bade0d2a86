"""Parse the option `--at` into a `Target`. A time without a zone is interpreted in this machine's time zone."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone

from ...common.errors import InputError
from ...common.formatting import format_exact_time, quote_value

_ID = re.compile(r"[0-9a-f]{8,64}")
_COMPACT_DATE = re.compile(r"(20[0-9]{2})(0[1-9]|1[0-2])(0[1-9]|[12][0-9]|3[01])([0-9]{4}|[0-9]{6})?")
_AGE = re.compile(r"([0-9]{1,6}[smhd])+")
_SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "d": 86400}
# ISO 8601, and the forms that psql and PostgreSQL's log print. `fromisoformat` rejects some, such as `09:30 UTC`.
_TIME = re.compile(
    r"""(?P<year>[0-9]{4}) -? (?P<month>[0-9]{2}) -? (?P<day>[0-9]{2})
    ( [T\ ] (?P<hour>[0-9]{2}) ( :? (?P<minute>[0-9]{2}) ( :? (?P<second>[0-9]{2}) ([.,] (?P<fraction>[0-9]+))? )? )?
      \ ? (?P<zone> Z | UTC | (?P<sign>[+-]) (?P<hours>[0-9]{2}) (:? (?P<minutes>[0-5][0-9]))? )? )?""",
    re.VERBOSE,
)
_EXAMPLES = "for example --at '2027-01-31 09:30', --at '2027-01-31 09:30:15+01:00', --at 2h or --at 1a2b3c4d"


@dataclass(frozen=True, slots=True)
class Newest:
    """The newest backup or recovery point. `is_explicit` is True for `--at latest` or `--at now`, False without `--at`."""

    is_explicit: bool = False


@dataclass(frozen=True, slots=True)
class Moment:
    """A time in Unix seconds, with at most millisecond precision."""

    at: float


@dataclass(frozen=True, slots=True)
class Age:
    """The time `seconds` ago, according to the cluster's clock."""

    seconds: int


@dataclass(frozen=True, slots=True)
class BackupId:
    """The backup whose ID starts with `prefix`."""

    prefix: str


Target = Newest | Moment | Age | BackupId


def parse_target(text: str) -> Target:
    """Parse a value of `--at`, which is empty if the option was omitted. Raises InputError if it is invalid or ambiguous."""
    if text in ("", "latest", "now"):
        return Newest(is_explicit=bool(text))
    if date := _COMPACT_DATE.fullmatch(text):
        hint = f"write a time as '{date[1]}-{date[2]}-{date[3]} 09:30', or give more digits of the ID"
        raise _invalid(text, "could be a date or the ID of a backup", hint)
    if _ID.fullmatch(text):
        return BackupId(text)
    if _AGE.fullmatch(text):
        return Age(sum(int(count) * _SECONDS_PER_UNIT[unit] for count, unit in re.findall(r"([0-9]+)(.)", text)))
    if not (match := _TIME.fullmatch(text)):
        raise _invalid(text, "must be a time, an age, latest or the ID of a backup", _EXAMPLES)
    try:
        seconds = _to_unix_seconds(match)
    except (ValueError, OverflowError, OSError) as error:
        raise _invalid(text, f"is not a valid time: {error}", _EXAMPLES) from None
    # Rounding up could include a commit that came after the time.
    milliseconds = int((match["fraction"] or "").ljust(3, "0")[:3])
    return Moment(round(seconds + milliseconds / 1000, 3))


def _to_unix_seconds(match: re.Match[str]) -> float:
    """Convert a match of `_TIME` to Unix seconds, ignoring the fraction of a second.

    Raises:
        InputError: The local time is ambiguous or does not exist, as around a daylight saving time change.
    """
    year, month, day, hour, minute, second = (
        int(match[n] or 0) for n in ("year", "month", "day", "hour", "minute", "second")
    )
    time = datetime(year, month, day, hour, minute, second)
    if match["zone"]:
        offset = timedelta(hours=int(match["hours"] or 0), minutes=int(match["minutes"] or 0))
        return time.replace(tzinfo=timezone(-offset if match["sign"] == "-" else offset)).timestamp()
    first, later = time.timestamp(), time.replace(fold=1).timestamp()
    if first < later:
        hint = f"add the zone: --at '{format_exact_time(first)}' or --at '{format_exact_time(later)}'"
        raise _invalid(match[0], "occurred twice in this machine's time zone, because the clocks were set back", hint)
    if first > later:
        hint = f"add the zone, as in --at '{format_exact_time(later)}'"
        raise _invalid(match[0], "does not exist in this machine's time zone, because the clocks were set forward", hint)
    return first


def _invalid(text: str, problem: str, hint: str) -> InputError:
    return InputError([f"--at {quote_value(text)}: {problem}"], hint)
