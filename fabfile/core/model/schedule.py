"""When a service runs as a job, as a value."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Schedule:
    """Each due time is a minute that fits all fields. An empty field: every one.

    text: as services.yml has it; weekdays: 0 is Sunday
    either: a day is due by `days` or by `weekdays`, as cron has it where both are given; else it must fit both
    time_zone: its name in the IANA database; catch_up: a missed run is made up for, once
    timeout: seconds after which a run is stopped and fails. The spec omits the default, which the worker also knows.
    """

    text: str
    minutes: tuple[int, ...] = ()
    hours: tuple[int, ...] = ()
    days: tuple[int, ...] = ()
    months: tuple[int, ...] = ()
    weekdays: tuple[int, ...] = ()
    either: bool = False
    time_zone: str = "UTC"
    catch_up: bool = False
    timeout: float = field(default=3600.0, metadata={"option": True})
