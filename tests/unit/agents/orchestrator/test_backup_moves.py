"""Test which member takes the backups of a group's volume."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.orchestrator.placement.model import Instance, ObservedState, VolumePlacement
from nexus_agents.orchestrator.volume_store import next_backup_move
from nexus_agents.protocol import naming
from nexus_agents.protocol.delivery import is_eligible
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import DesiredServices
from tests.support.samples.replicated_volume import database_specs

PUBLISHED = DesiredServices(services=database_specs("w1", "w2", "w3"))


def observe(placement: VolumePlacement | None, *ready: str) -> ObservedState:
    names = {f"w{number}": naming.instance_name(f"db-{number}", 1) for number in (1, 2, 3)}
    return ObservedState(
        workers={},
        assignments={host: {name: "r1"} for host, name in names.items()},
        instances={(name, host): Instance("r1", host in ready) for host, name in names.items()},
        volume_placements={"data": placement} if placement else {},
    )


@pytest.mark.parametrize("placement", [VolumePlacement("w1"), VolumePlacement("removed"), VolumePlacement(""), None])
def test_backups_move_to_a_ready_member(placement: VolumePlacement | None) -> None:
    assert next_backup_move(PUBLISHED, observe(placement, "w3")) == ("data", "w3")


@pytest.mark.parametrize(
    "observed",
    [
        observe(VolumePlacement("w2"), "w1", "w2"),
        observe(VolumePlacement("w1")),
        observe(VolumePlacement("w1", hold=""), "w2"),
        replace(observe(VolumePlacement("w1"), "w2"), stale=frozenset({"w2"})),
    ],
    ids=["ready", "none-ready", "held", "stale-report"],
)
def test_backups_stay(observed: ObservedState) -> None:
    assert next_backup_move(PUBLISHED, observed) is None


def test_taking_the_backups_requires_no_files_of_other_members() -> None:
    host = ClusterHost(address="127.0.0.1", roles=("worker",))
    assert [name for name, spec in PUBLISHED.services.items() if is_eligible(spec, "w2", host, {"data": "w2"})] == [
        "db",
        "db-2",
    ]
