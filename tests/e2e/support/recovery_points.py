"""Times and ranges of a database's continuous backup."""

from __future__ import annotations

import json
import time
from typing import Any

from tests.e2e.support.lab import eventually
from tests.e2e.support.postgres import SECONDS, Postgres


def as_option(moment: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S+00:00", time.gmtime(moment))


def next_second() -> int:
    """Return a whole second that separates all earlier commits from all later ones."""
    moment = int(time.time()) + 1
    eventually(lambda: time.time() > moment, 5)
    return moment


def ranges(database: Postgres, volume: str) -> list[dict[str, Any]]:
    return list(json.loads(database.lab.inv("volume.backups", volume, "--json").stdout)["ranges"])


def wait_for_open_range(database: Postgres, volume: str, after: float = 0) -> None:
    eventually(lambda: any(each["open"] and each["end"] > after for each in ranges(database, volume)), SECONDS)
