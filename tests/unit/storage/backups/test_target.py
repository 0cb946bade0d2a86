"""Tests for parsing `--at`."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from fabfile.common.errors import InputError
from fabfile.common.formatting import format_exact_time
from fabfile.storage.backups.target import Age, BackupId, Moment, Newest, Target, parse_target

EIGHT = 1_800_000_000  # 2027-01-15 08:00 UTC


@pytest.fixture(autouse=True)
def _central_europe(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", Newest()),
        ("latest", Newest(is_explicit=True)),
        ("1h30m", Age(5400)),
        ("1a2b3c4d", BackupId("1a2b3c4d")),
        ("12345678", BackupId("12345678")),
        ("202701315", BackupId("202701315")),
        ("2027-01-15", Moment(EIGHT - 9 * 3600)),
        ("2027-01-15 09:00", Moment(EIGHT)),
        ("2027-01-15T08:00:00Z", Moment(EIGHT)),
        ("20270115T080000Z", Moment(EIGHT)),
        ("2027-01-15 08:00:00.5 UTC", Moment(EIGHT + 0.5)),
        ("2027-01-15 17:00:00.12399+09", Moment(EIGHT + 0.123)),
        ("2027-01-15 04:30:00-0330", Moment(EIGHT)),
        ("2027-01-15 13:30:00+05:30", Moment(EIGHT)),
    ],
)
def test_valid_values(text: str, expected: Target) -> None:
    assert parse_target(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "yesterday",
        "20270131",
        "202701310930",
        "2027-02-30",
        "2027-01-15 08:00+25",
        "2027-01-15 09:00 CET",
        "2027-03-28 02:30",
    ],
)
def test_invalid_or_ambiguous_values(text: str) -> None:
    with pytest.raises(InputError, match="--at"):
        parse_target(text)


def test_repeated_hour_needs_a_zone() -> None:
    with pytest.raises(InputError) as error:
        parse_target("2027-10-31 02:30")
    first, second = (parse_target(text) for text in error.value.hint.split("'")[1::2])
    assert (first, second) == (Moment(1_824_942_600), Moment(1_824_946_200))


def test_every_printed_time_means_itself() -> None:
    for at in (round(EIGHT + milliseconds / 1000, 3) for milliseconds in range(1000)):
        assert parse_target(format_exact_time(at)) == Moment(at)
