"""Cluster states in which a drill refuses to start."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from fabfile.chaos.runner import preflight
from fabfile.common.refusals import Refusal
from fabfile.health.model import ConsulStatus
from fabfile.health.services import ServicesHealth
from tests.support.refusals import refused


@pytest.mark.parametrize(
    ("status", "reason", "naming"),
    [
        (ConsulStatus(), Refusal.HOST_UNREACHABLE, ()),
        (ConsulStatus("m1"), Refusal.NO_LEADER, ()),
        (
            ConsulStatus("m1", "m1", services_health=ServicesHealth(paused={"w1": "w1 is paused"})),
            Refusal.PLACEMENT_PAUSED,
            ("w1 is paused",),
        ),
    ],
)
def test_drill_is_refused_if_cluster_cannot_self_heal(
    status: ConsulStatus, reason: Refusal, naming: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A FAIL verdict would be meaningless in these states."""
    monkeypatch.setattr(preflight, "fetch_consul_status", lambda _: status)
    with refused(reason, naming=naming):
        preflight.read_cluster_state(Mock())
