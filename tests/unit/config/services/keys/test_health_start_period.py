"""Tests for `check.start_period`: the published spec and how long a deploy waits."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from fabfile.common.errors import InputError
from fabfile.config.model.service import Service, startup_allowance
from fabfile.config.services.parser import parse_services
from nexus_agents.protocol.codec import to_data

SLOW = {"ttl": True, "start_period": "2m"}


def service(check: Any, **settings: Any) -> Service:
    text = yaml.safe_dump({"services": {"db": {"image": "postgres:17", "check": check, **settings}}}, sort_keys=False)
    [parsed] = parse_services(text, Path("services.yml"))
    return parsed


def test_unset_start_period_is_omitted_from_spec() -> None:
    """Changing the pinned revision would restart existing services."""
    plain = service("ttl")
    assert to_data(plain.spec())["check"] == {"kind": "ttl", "path": "", "interval": 2.0, "timeout": 1.0}
    assert plain.revision == "5badb3561485"
    assert to_data(service(SLOW).spec())["check"] == {**to_data(plain.spec())["check"], "start_period": 120.0}


def test_start_period_is_limited_to_one_hour() -> None:
    """A longer period would hide an instance that hangs on startup."""
    with pytest.raises(InputError, match=r"check.start_period: 2h is not a duration from 1s to 1h"):
        service({"ttl": True, "start_period": "2h"})


def test_startup_allowance_scales_with_instances() -> None:
    """Instances start one at a time, with at most one per worker on the host's network."""
    assert startup_allowance([service("ttl"), service(SLOW)], 3) == 120.0
    assert startup_allowance([service(SLOW, replicas=2)], 3) == 240.0
    assert startup_allowance([service(SLOW, replicas="all"), service(SLOW)], 3) == 360.0
    assert startup_allowance([service(SLOW, replicas=9)], 3) == 1080.0
    assert startup_allowance([service(SLOW, replicas=9, network="host")], 3) == 360.0
    assert startup_allowance([service("ttl")], 3) == startup_allowance([], 3) == 0.0
