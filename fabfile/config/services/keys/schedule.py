"""The `schedule` key: cron and OnCalendar expressions for jobs.

A service with a schedule is a job. The schedule is a five-field cron expression, a cron alias such as `@daily`, or a subset
of systemd's OnCalendar syntax.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from voluptuous import Invalid, Schema

from nexus_agents.protocol.spec import Schedule

from ...yaml import schema, validators
from ...yaml.schema import Key, validator
from ...yaml.validators import duration_validator

_MONTHS = (
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
)
_WEEKDAYS = ("sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday")
_DAYS_IN_MONTH = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)  # in a leap year
_CRON_ALIASES = {
    "hourly": "0 * * * *",
    "daily": "0 0 * * *",
    "midnight": "0 0 * * *",
    "monthly": "0 0 1 * *",
    "yearly": "0 0 1 1 *",
    "annually": "0 0 1 1 *",
}
# The week starts on Sunday in cron and on Monday in systemd.
_WEEKLY_ALIASES = {"@weekly": "0 0 * * 0", "weekly": "0 0 * * 1"}
INVALID_SCHEDULE_MESSAGE = "is not a schedule such as 0 3 * * * (minute hour day month weekday), @daily or Mon..Fri 04:00"
# [weekdays] [[year-]month-day] [hour:minute[:second]]
_ON_CALENDAR = re.compile(
    r"(?:(?P<weekdays>[A-Za-z][A-Za-z.,]*)(?:\s+|$))?"
    r"(?:(?:(?P<year>[0-9*./,]+)-)?(?P<month>[0-9*./,]+)-(?P<day>[0-9*./,]+)(?:\s+|$))?"
    r"(?:(?P<hour>[0-9*./,]+):(?P<minute>[0-9*./,]+)(?::(?P<second>[0-9*./,]+))?)?"
)

MAX_JOB_TIMEOUT = 7 * 86400  # seconds
validate_timeout = duration_validator(0.1, MAX_JOB_TIMEOUT)
_JOB_EXITS_REASON = "a job runs to completion"
# The keys that a job cannot have, each with the reason.
KEYS_INVALID_FOR_JOBS: Mapping[str, str] = {
    "port": f"{_JOB_EXITS_REASON}, so it does not accept connections",
    "ports": f"{_JOB_EXITS_REASON}, so it does not accept connections",
    "publish": f"{_JOB_EXITS_REASON}, so it does not accept connections",
    "domain": f"{_JOB_EXITS_REASON}, so the load balancers cannot route to it",
    "routes": f"{_JOB_EXITS_REASON}, so the load balancers cannot route to it",
    "check": f"{_JOB_EXITS_REASON}, and its exit code shows whether it succeeded",
    "replicas": "each run uses one worker",
    "release": "run that step in the job's own command",
    "update": "a new version takes effect on the next run",
    "auto_revert": "a failed run never reverts a job",
    "drain_timeout": f"{_JOB_EXITS_REASON}, so it has no requests to finish",
}


def parse_schedule(text: str) -> Schedule:
    """Parse an expression into a schedule in UTC without catch-up. Raises Invalid if it is malformed or never occurs."""
    fields = text.split()
    if text.lower() == "@reboot":
        raise Invalid("is not supported; a service without a schedule starts when its host boots")
    expansion = _WEEKLY_ALIASES.get(text.lower()) or _CRON_ALIASES.get(text.lower().removeprefix("@"))
    if expansion or (len(fields) == 5 and ":" not in text):
        schedule = _parse_cron(text, (expansion or text).split())
    elif len(fields) in (6, 7) and ":" not in text:
        raise Invalid(f"has {len(fields)} fields; cron has five: minute, hour, day, month, weekday")
    else:
        schedule = _parse_on_calendar(text)
    if not _can_occur(schedule):
        raise Invalid("never occurs: none of those months has that day")
    return schedule


def _parse_cron(text: str, fields: Sequence[str]) -> Schedule:
    minute, hour, day, month, weekday = fields
    return Schedule(
        text=text,
        minutes=_parse_field(minute, 0, 59),
        hours=_parse_field(hour, 0, 23),
        days=_parse_field(day, 1, 31),
        months=_parse_field(month, 1, 12, _MONTHS),
        weekdays=_parse_field(weekday, 0, 6, _WEEKDAYS),
        day_or_weekday=not (day.startswith("*") or weekday.startswith("*")),
    )


def _parse_on_calendar(text: str) -> Schedule:
    """Parse OnCalendar syntax, except for years and seconds. The time defaults to midnight."""
    match = _ON_CALENDAR.fullmatch(text)
    if not text or not match:
        raise Invalid(INVALID_SCHEDULE_MESSAGE)
    if match["year"] not in (None, "*") or (match["second"] or "0").strip("0"):
        raise Invalid("specifies a year or seconds; only month, day, weekday, hour and minute are supported")
    fields = {name: (value or "*").replace("..", "-") for name, value in match.groupdict().items()}
    if match["hour"] is None:
        fields |= {"hour": "0", "minute": "0"}
    return Schedule(
        text=text,
        minutes=_parse_field(fields["minute"], 0, 59),
        hours=_parse_field(fields["hour"], 0, 23),
        days=_parse_field(fields["day"], 1, 31),
        months=_parse_field(fields["month"], 1, 12),
        weekdays=_parse_field(fields["weekdays"], 0, 6, _WEEKDAYS),
    )


def _parse_field(text: str, low: int, high: int, names: Sequence[str] = ()) -> tuple[int, ...]:
    """Expand a field such as `*`, `5`, `1-5`, `*/15`, `10-20/5`, `1,3` or `mon-fri`. An empty result means every value."""
    values: set[int] = set()
    for part in text.split(","):
        first, dash, last, step = _split_range(part)
        start = low if first == "*" else _parse_field_value(first, low, high, names)
        end = _parse_field_value(last, low, high, names) if dash else high if first == "*" or step else start
        if end < start and names is _WEEKDAYS:  # wraps around, as in fri-mon
            end += 7
        if end < start:
            raise Invalid(f"has a range that ends before it starts: {part[:20]}")
        values |= {number % 7 if names is _WEEKDAYS else number for number in range(start, end + 1, step or 1)}
    return () if len(values) == high - low + 1 else tuple(sorted(values))


def _split_range(part: str) -> tuple[str, str, str, int]:
    """Split `first-last/step` into (first, dash, last, step). Missing parts are empty, and a missing step is 0."""
    match = re.fullmatch(r"(\*|[0-9]{1,2}|[A-Za-z]{3,9})(?:(-)([0-9]{1,2}|[A-Za-z]{3,9}))?(?:/([0-9]{1,2}))?", part)
    if not match or (match[1] == "*" and match[2]) or (match[4] and not int(match[4])):
        raise Invalid(INVALID_SCHEDULE_MESSAGE)
    return match[1], match[2] or "", match[3] or "", int(match[4] or 0)


def _parse_field_value(text: str, low: int, high: int, names: Sequence[str]) -> int:
    """Parse a number or a name. A weekday can also be 7, which is Sunday like 0."""
    if text.isdecimal():
        if low <= int(text) <= high + (names is _WEEKDAYS):
            return int(text)
        raise Invalid(f"is invalid: {text} is out of range ({low}-{high})")
    for number, name in enumerate(names, low):
        if text.lower() in (name, name[:3]):
            return number
    raise Invalid(INVALID_SCHEDULE_MESSAGE)


def _can_occur(schedule: Schedule) -> bool:
    if schedule.day_or_weekday or not schedule.days:
        return True
    return any(min(schedule.days) <= _DAYS_IN_MONTH[month - 1] for month in schedule.months or range(1, 13))


@validator({"type": "string", "maxLength": 200}, "`0 3 * * *`, `@daily`, `Mon..Fri 04:00`")
def validate_schedule_expression(value: object) -> Schedule:
    """Parse a cron expression, an alias or an OnCalendar expression into a schedule in UTC."""
    text = " ".join(validators.validate_string(value).split())
    if len(text) > 200:
        raise Invalid("is longer than 200 characters")
    return parse_schedule(text)


@validator({"type": "string", "maxLength": 60}, "an IANA time zone, such as `Europe/Berlin`")
def validate_time_zone(value: object) -> str:
    """Validate a time zone name.

    The lookup only catches typos, and is skipped if this machine has no time zone database. The primary uses its own
    database to compute run times.
    """
    name = validators.validate_string(value)
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9+-]*([/_][A-Za-z0-9+-]+)*", name) or len(name) > 60:
        raise Invalid("is not a time zone such as Europe/Berlin")
    if not _is_known_time_zone(name) and _is_known_time_zone("Europe/Berlin"):
        raise Invalid("is not an IANA time zone such as Europe/Berlin")
    return name


def _is_known_time_zone(name: str) -> bool:
    try:
        ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        return False
    # A case-insensitive file system also finds europe/berlin, but the managers would not.
    return _time_zone_spellings().get(name.lower(), name) == name


@cache
def _time_zone_spellings() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones()}


SCHEDULE_KEYS = (
    Key(
        "cron",
        validate_schedule_expression,
        "when the job runs: a cron expression, an alias or an OnCalendar expression",
        "required",
        "is required: when the job runs",
    ),
    Key("time_zone", validate_time_zone, "the time zone of the schedule", "`UTC`"),
    Key(
        "catch_up",
        validators.validate_boolean,
        "run once to catch up if a scheduled run could not start on time",
        "`false`",
    ),
)
_SCHEDULE_SCHEMA = Schema(schema.schema_for_keys(SCHEDULE_KEYS))


@validator({"anyOf": [validate_schedule_expression.schema]}, validate_schedule_expression.range)
def validate_schedule(value: object) -> Schedule:
    """Validate an expression, or a mapping with `cron`, `time_zone` and `catch_up`."""
    if not isinstance(value, dict):
        return validate_schedule_expression(value)  # type: ignore[no-any-return]
    values = _SCHEDULE_SCHEMA(value)
    schedule: Schedule = values["cron"]
    return replace(schedule, time_zone=values.get("time_zone", "UTC"), catch_up=values.get("catch_up", False))


def find_schedule_conflicts(service: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (key, message) for each key of an unvalidated service that conflicts with `schedule` or requires it."""
    if "schedule" in service:
        yield from (
            (key, f"cannot be used with schedule: {reason}")
            for key, reason in KEYS_INVALID_FOR_JOBS.items()
            if key in service
        )
    elif "timeout" in service:
        with suppress(Invalid):  # the key's validator reports an invalid duration
            if validate_timeout(service["timeout"]) > 3600:
                yield "timeout", "must be at most 1h, except for a job"


SCHEDULE_KEY = Key(
    "schedule",
    validate_schedule,
    "makes the service a [job](../guides/services.md#schedule-a-job) that runs once at each scheduled time, on one worker",
    "the service runs continuously",
    keys=SCHEDULE_KEYS,
)
