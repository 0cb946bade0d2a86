"""Tests of cron due times across time zones, daylight saving changes and irregular dates."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fabfile.config.services.keys.schedule import validate_schedule
from nexus_agents.orchestrator.cron import ScheduleError, latest_due, next_due
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.spec import Schedule


def schedule(text: str, time_zone: str = "UTC", **options: Any) -> Schedule:
    """Return the schedule as an agent sees it, after encoding and decoding."""
    validated = validate_schedule({"cron": text, "time_zone": time_zone, **options})
    return from_data(Schedule, to_data(validated))


def due_times(text: str, time_zone: str, start: str, count: int) -> list[str]:
    """Return the first `count` due times after `start`, in local time."""
    zone, parsed = ZoneInfo(time_zone), schedule(text, time_zone)
    at, times = datetime.fromisoformat(start).replace(tzinfo=zone).timestamp(), []
    for _ in range(count):
        following = next_due(parsed, at)
        assert following is not None
        at = following
        times.append(datetime.fromtimestamp(at, zone).strftime("%m-%d %H:%M%z"))
    return times


@pytest.mark.parametrize(
    ("text", "start", "expected"),
    [
        # 2026-03-29: 02:00 becomes 03:00
        ("30 2 * * *", "2026-03-28T12:00", ["03-29 03:30+0200", "03-30 02:30+0200"]),
        ("0 * * * *", "2026-03-29T00:30", ["03-29 01:00+0100", "03-29 03:00+0200", "03-29 04:00+0200"]),
        ("30 2,3 * * *", "2026-03-29T00:30", ["03-29 03:30+0200", "03-30 02:30+0200"]),
        # 2026-10-25: 03:00 becomes 02:00
        ("30 2 * * *", "2026-10-24T12:00", ["10-25 02:30+0200", "10-26 02:30+0100"]),
        ("30 * * * *", "2026-10-25T02:00", ["10-25 02:30+0200", "10-25 02:30+0100", "10-25 03:30+0100"]),
        # irregular dates
        ("0 0 31 * *", "2026-01-31T12:00", ["03-31 00:00+0200", "05-31 00:00+0200", "07-31 00:00+0200"]),
        ("0 0 29 2 *", "2026-01-01T00:00", ["02-29 00:00+0100"]),
        ("0 0 13 * 5", "2026-01-08T12:00", ["01-09 00:00+0100", "01-13 00:00+0100", "01-16 00:00+0100"]),
        ("Fri *-*-13", "2026-01-01T00:00", ["02-13 00:00+0100", "03-13 00:00+0100", "11-13 00:00+0100"]),
    ],
)
def test_due_times_across_dst_changes_and_irregular_dates(text: str, start: str, expected: list[str]) -> None:
    """No run is skipped, and a schedule with fixed hours runs only once in a repeated hour."""
    assert due_times(text, "Europe/Berlin", start, len(expected)) == expected


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "America/New_York", "Asia/Kolkata", "Australia/Lord_Howe"])
def test_daily_job_runs_once_on_every_day_of_a_year(zone: str) -> None:
    """Includes zones with daylight saving time, and one that shifts by half an hour."""
    parsed = schedule("15 2 * * *", zone)
    at, days = datetime(2027, 12, 31, 12, tzinfo=ZoneInfo(zone)).timestamp(), []
    for _ in range(366):
        at = next_due(parsed, at) or 0
        days.append(datetime.fromtimestamp(at, ZoneInfo(zone)).date())
    assert all(after - before == timedelta(days=1) for before, after in pairwise(days))
    assert days[-1].isoformat() == "2028-12-31"


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 365 * 24), st.sampled_from(["UTC", "Europe/Berlin", "America/New_York"]))
def test_hourly_schedule_matches_the_local_clock(hour: int, zone: str) -> None:
    """The expected times come from a minute-by-minute scan."""
    parsed, start = schedule("7,37 * * * *", zone), 1_767_225_600 + 3600 * hour  # 2026-01-01
    expected = [
        at for at in range(start + 60, start + 4 * 3600, 60) if datetime.fromtimestamp(at, ZoneInfo(zone)).minute in (7, 37)
    ]
    actual, at = [], next_due(parsed, start)
    while at is not None and at < start + 4 * 3600:
        actual.append(at)
        at = next_due(parsed, at)
    assert actual == expected


def test_latest_due_after_a_year_long_outage() -> None:
    until = datetime(2027, 1, 1, 0, 0, 30, tzinfo=UTC).timestamp()
    first = next_due(schedule("* * * * *"), until - 365 * 86400)
    assert first is not None
    assert latest_due(schedule("* * * * *"), first, until) == until - 30
    assert latest_due(schedule("0 3 * * *"), first, first + 5) == first


@pytest.mark.parametrize("overrides", [{"time_zone": "Mars/Olympus"}, {"time_zone": "../x"}, {"time_zone": ""}])
def test_unknown_time_zone_raises_schedule_error(overrides: dict[str, Any]) -> None:
    """A manager without the time zone's data must not guess."""
    with pytest.raises(ScheduleError):
        next_due(replace(schedule("@daily"), **overrides), 0.0)
