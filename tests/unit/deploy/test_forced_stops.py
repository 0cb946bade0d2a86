"""The warning about an instance that was killed during an update."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError
from fabfile.common.resources import REMOTE_DIR
from fabfile.deploy.forced_stops import KILL_MESSAGE, forced_stop_warnings
from tests.unit.config.services.keys.test_rollout import parse


def update(run: Mock, order: str, seconds: float) -> list[str]:
    before, after = ({"web": parse(web=f"image: {image}, update: {order}").service("web").spec()} for image in "ab")
    return forced_stop_warnings([Mock(run=run)], before, after, seconds)


def test_only_a_logged_kill_is_reported() -> None:
    run = Mock(side_effect=[Mock(stdout=b"a line"), Mock(stdout=b""), HostError("w1", "unreachable")])
    assert ["stop_signal" in "".join(update(run, "stop-first", 18)) for _ in range(3)] == [True, False, False]


@pytest.mark.parametrize(("order", "seconds"), [("start-first", 60), ("stop-first", 9)])
def test_ordinary_update_queries_no_host(order: str, seconds: float) -> None:
    assert not update(Mock(side_effect=AssertionError), order, seconds)


def test_message_is_that_of_the_script() -> None:
    assert f'"{KILL_MESSAGE.format("$1")}"' in next(REMOTE_DIR.rglob("stop-instance.sh")).read_text()
