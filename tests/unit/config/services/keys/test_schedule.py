"""Tests for `schedule` in services.yml: cron and OnCalendar syntax, conflicting keys and the published spec."""

from __future__ import annotations

from typing import Any

import pytest

from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.spec import Replicas
from tests.unit.config.services.test_parser import RUN, service, web_errors

UNRESTRICTED: dict[str, tuple[int, ...]] = {"minutes": (), "hours": (), "days": (), "months": (), "weekdays": ()}


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        ("0 3 * * *", {"minutes": (0,), "hours": (3,)}),
        ("  0   3 * * *", {"minutes": (0,), "hours": (3,)}),
        (
            "*/20 8-10,22 * jan,DEC mon-fri",
            {"minutes": (0, 20, 40), "hours": (8, 9, 10, 22), "months": (1, 12), "weekdays": (1, 2, 3, 4, 5)},
        ),
        ("* * * * *", {}),
        ("0 0 * * 0-7", {"minutes": (0,), "hours": (0,)}),
        ("0 0 * * 5-7", {"minutes": (0,), "hours": (0,), "weekdays": (0, 5, 6)}),
        ("0 0 13 * 5", {"minutes": (0,), "hours": (0,), "days": (13,), "weekdays": (5,), "day_or_weekday": True}),
        ("0 0 */2 * 5", {"minutes": (0,), "hours": (0,), "days": tuple(range(1, 32, 2)), "weekdays": (5,)}),
        ("@daily", {"minutes": (0,), "hours": (0,)}),
        ("hourly", {"minutes": (0,)}),
        ("@weekly", {"minutes": (0,), "hours": (0,), "weekdays": (0,)}),
        ("weekly", {"minutes": (0,), "hours": (0,), "weekdays": (1,)}),
        ("Mon..Fri 04:00", {"minutes": (0,), "hours": (4,), "weekdays": (1, 2, 3, 4, 5)}),
        ("Sat *-*-1..7 18:30:00", {"minutes": (30,), "hours": (18,), "days": tuple(range(1, 8)), "weekdays": (6,)}),
        ("*-02-29", {"minutes": (0,), "hours": (0,), "days": (29,), "months": (2,)}),
        ("*:0/15", {"minutes": (0, 15, 30, 45)}),
    ],
)
def test_cron_and_calendar_expressions_are_parsed(text: str, fields: dict[str, Any]) -> None:
    """If both day and weekday are given, cron matches either one and systemd requires both."""
    schedule = service(RUN | {"schedule": text}).schedule
    assert schedule is not None
    assert {name: getattr(schedule, name) for name in (*UNRESTRICTED, "day_or_weekday")} == {
        **UNRESTRICTED,
        "day_or_weekday": False,
        **fields,
    }
    assert (schedule.time_zone, schedule.catch_up) == ("UTC", False)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("0 3 * *", "is not a schedule such as 0 3 * * *"),
        ("0 0 3 * * ?", "has 6 fields; cron has five"),
        ("61 * * * *", "61 is out of range (0-59)"),
        ("5-1 * * * *", "has a range that ends before it starts: 5-1"),
        ("0 0 31 2,4 *", "never occurs"),
        ("@reboot", "is not supported; a service without a schedule starts when its host boots"),
        ("monkey", "is not a schedule"),
        ("2026-01-01 04:00", "specifies a year or seconds"),
        ("*/0 * * * *", "is not a schedule"),
        ("0 3 * * *; reboot", "has 6 fields"),
        ("9" * 300, "is longer than 200 characters"),
        (5, "write it in quotes"),
        ({"cron": "@daily", "time_zone": "Europe/Berlinn"}, "is not an IANA time zone"),
        ({"cron": "@daily", "time_zone": "../../etc/passwd"}, "is not a time zone such as Europe/Berlin"),
        ({"time_zone": "UTC"}, "cron: is required: when the job runs"),
        ({"cron": "@daily", "timezone": "UTC"}, "unknown key; did you mean time_zone?"),
    ],
)
def test_invalid_schedule_is_refused(value: object, expected: str) -> None:
    (error,) = web_errors(RUN | {"schedule": value})
    assert error.startswith("schedule")
    assert expected in error


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("port", 8080),
        ("publish", [8080]),
        ("check", "ttl"),
        ("replicas", 2),
        ("replicas", "all"),
        ("ports", [8080]),
        ("release", ["migrate"]),
    ],
)
def test_job_refuses_ports_check_replicas_and_release(key: str, value: object) -> None:
    errors = web_errors(RUN | {"schedule": "@daily", key: value})
    assert any(error.startswith(f"{key}: cannot be used with schedule: ") for error in errors)


def test_job_is_published_with_zero_replicas() -> None:
    """An older orchestrator that does not know about jobs then starts no instances."""
    job = service(RUN | {"schedule": {"cron": "0 3 * * *", "time_zone": "Europe/Berlin", "catch_up": True}})
    assert job.replicas == Replicas(min=0, max=0)
    assert to_data(job.spec())["schedule"] == {
        "text": "0 3 * * *",
        "minutes": [0],
        "hours": [3],
        "days": [],
        "months": [],
        "weekdays": [],
        "day_or_weekday": False,
        "time_zone": "Europe/Berlin",
        "catch_up": True,
    }


def test_schedule_is_omitted_when_unset_and_not_in_revision() -> None:
    assert "schedule" not in to_data(service(RUN).spec())
    assert service(RUN).revision == service(RUN | {"schedule": "@daily"}).revision
