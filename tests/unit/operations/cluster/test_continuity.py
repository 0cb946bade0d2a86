"""A change to the whole cluster succeeds only if what worked before it works afterwards."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError, NexusError
from fabfile.operations.cluster import continuity

SITE = SimpleNamespace(url="https://shop.example/")


@pytest.mark.parametrize(
    ("down", "working", "error"),
    [
        ([{"old"}, {"old", "web"}, {"old"}], [[SITE], [], [SITE]], ""),
        ([set(), {"web"}, {"web"}], [[SITE]] * 3, "rotated, but these no longer work: web"),
        ([set()] * 3, [[SITE], [], []], "rotated, but these no longer work: https://shop.example/"),
        ([set(), *[HostError("m1", "no leader")] * 2], [[SITE]], "the state of the services is unknown"),
    ],
)
def test_only_a_new_and_lasting_outage_is_an_error(monkeypatch, down, working, error):
    monkeypatch.setattr(continuity, "Session", lambda _: nullcontext(Mock()))
    monkeypatch.setattr(continuity, "Attempts", lambda *_: range(2))
    for name in ("fetch_services_health", "fetch_published_services", "url_targets"):
        monkeypatch.setattr(continuity, name, Mock())
    monkeypatch.setattr(continuity, "down_services", Mock(side_effect=down))
    monkeypatch.setattr(continuity, "find_working_urls", Mock(side_effect=working))
    expected = pytest.raises(NexusError, match=error) if error else nullcontext()
    with expected, continuity.expecting_recovery(Mock(), "rotated"):
        pass
