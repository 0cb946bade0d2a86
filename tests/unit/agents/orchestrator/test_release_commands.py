"""Tests of release commands: where they run, how their results are handled, and what is placed in the meantime."""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from nexus_agents.common.consul import parse_view
from nexus_agents.orchestrator.placement.model import MemoryClaim, ObservedState, VolumePlacement, desired_services
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.orchestrator.release_commands import ReleaseStep, next_release_step, read_releases, ready_specs
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import ReleaseAssignment, ReleaseRecord, ReleaseState
from nexus_agents.protocol.codec import from_data
from nexus_agents.protocol.leadership import Event, EventKind
from nexus_agents.protocol.reports import ReleaseReport
from nexus_agents.protocol.spec import Replicas, RolledBackVersion, ServiceSpec, VolumeMount
from tests.support.messages import make_spec
from tests.support.samples.placements import action_texts, observed


def spec(name: str = "web", revision: str = "r2", replicas: int = 1, **overrides: Any) -> ServiceSpec:
    return make_spec(
        name, revision=revision, replicas=Replicas(min=replicas, max=replicas), **{"release": ("migrate",), **overrides}
    )


@dataclass
class Cluster:
    """Simulated release keys in Consul and release reports from workers. `at` is the primary's clock."""

    specs: list[ServiceSpec]
    workers: str = "w1 w2"
    assignments: str = ""
    values: dict[str, tuple[int, Any]] = field(default_factory=dict)
    reports: dict[str, dict[str, ReleaseReport]] = field(default_factory=dict)
    volume_placements: dict[str, VolumePlacement] = field(default_factory=dict)
    at: float = 1000.0
    allocatable_mb: int | None = None
    claims: dict[tuple[str, str], MemoryClaim] = field(default_factory=dict)

    @property
    def state(self) -> ObservedState:
        state = observed(self.workers, self.assignments)
        workers = {name: replace(worker, allocatable_mb=self.allocatable_mb) for name, worker in state.workers.items()}
        return replace(state, workers=workers, claims=self.claims, volume_placements=self.volume_placements)

    def releases(self) -> Any:
        return read_releases(
            parse_view(
                (
                    {"Key": key, "Value": base64.b64encode(json.dumps(value).encode()).decode(), "ModifyIndex": index}
                    for key, (index, value) in self.values.items()
                    if key.startswith(keys.RELEASES)
                )
            )
        )

    def step(self) -> ReleaseStep:
        """Plan the next release step and apply it as Consul would. A failed condition fails the test."""
        self.at += 1
        specs = {s.name: s for s in self.specs}
        desired = desired_services(specs, {})
        step = next_release_step(specs, desired, self.releases(), self.reports, self.state, 3, self.at)
        for o in step.operations:
            index = self.values.get(o["Key"], (0, None))[0]
            if o["Verb"] in ("cas", "check-index"):
                assert index == o["Index"], o
            if o["Verb"] == "delete":
                del self.values[o["Key"]]
            elif o["Verb"] in ("cas", "set"):
                self.values[o["Key"]] = (int(self.at), json.loads(base64.b64decode(o["Value"])))
        return step

    def record(self, name: str = "web") -> ReleaseRecord:
        return from_data(ReleaseRecord, self.values[keys.RELEASES.of(name)][1])

    def assigned_releases(self, host: str) -> dict[str, str]:
        """Return the revisions of the release commands assigned to this worker, by service."""
        _, value = self.values.get(keys.RELEASE_ASSIGNMENTS.of(host), (0, {"epoch": 0, "releases": {}}))
        return {name: assigned.spec.revision for name, assigned in from_data(ReleaseAssignment, value).releases.items()}

    def report(self, state: str, reason: str = "", name: str = "web") -> None:
        record = self.record(name)
        self.reports = {record.host: {name: ReleaseReport(run_id=record.run_id, state=ReleaseState(state), reason=reason)}}

    def actions(self) -> list[str]:
        """Return the actions that the placement planner would take now."""
        specs = {s.name: s for s in self.specs}
        assignments = {
            host: {name: spec(name, revision, release=()) for name, revision in revisions.items()}
            for host, revisions in self.state.assignments.items()
        }
        ready, held = ready_specs(specs, self.releases(), self.state, assignments)
        desired = {name: replace(s, held=name in held) for name, s in desired_services(ready, {}).items()}
        return action_texts(plan_placement(self.state, desired).actions)


def test_rolling_update_waits_for_the_release_command() -> None:
    """The command runs on the worker that gets the first new instance."""
    cluster = Cluster([spec(replicas=2)], "w1 w2 w3", "web@w1 web@w2")
    assert cluster.actions() == []
    assert cluster.step().event == Event(
        kind=EventKind.RELEASE, service="web", text="run the release command of web on w3 for version r2"
    )
    assert (cluster.assigned_releases("w3"), cluster.actions()) == ({"web": "r2"}, [])
    cluster.report("running")
    assert cluster.step().operations == ()
    cluster.report("done")
    assert cluster.step().event == Event(
        kind=EventKind.RELEASE, service="web", text="the release command of web on w3 succeeded"
    )
    assert (cluster.assigned_releases("w3"), cluster.record().state) == ({}, "done")
    assert "spec" not in cluster.values[keys.RELEASES.of("web")][1]
    assert cluster.actions() == ["place web w3"]
    assert cluster.step().operations == ()


def test_first_deploy_waits_for_the_release_command() -> None:
    cluster = Cluster([spec()])
    assert cluster.actions() == []
    cluster.step()
    cluster.report("done")
    cluster.step()
    assert cluster.actions() == ["place web w1"]


def test_failed_release_is_retried_only_by_a_deploy() -> None:
    """In the meantime, the old version is still healed and scaled."""
    cluster = Cluster([spec(replicas=2)], "w1 w2 w3", "web@w1 web@w2")
    cluster.step()
    cluster.report("failed", "it ended with 1")
    cluster.step()
    waiting = "is waiting: its release command failed on w3: it ended with 1; the next deploy retries it"
    for _ in range(3):
        step = cluster.step()
        assert (step.operations, step.waiting) == ((), {"web": waiting})
    cluster.workers = "w1 w2:dead w3"
    assert cluster.actions() == ["place web w3", "remove web w2"]
    cluster.workers, cluster.specs = "w1 w2 w3", [spec(replicas=3)]
    assert cluster.actions() == ["place web w3"]
    cluster.specs = [spec(replicas=0)]
    assert sorted(cluster.actions()) == ["remove web w1", "remove web w2"]
    assert cluster.step().waiting == {}
    cluster.specs = [spec(replicas=2)]
    first = cluster.record().run_id
    del cluster.values[keys.RELEASES.of("web")]  # as the deploy does
    cluster.step()
    assert (cluster.record().state, cluster.record().run_id == first) == ("running", False)


def test_newer_revision_gets_its_own_release() -> None:
    """A running release is not interrupted. One that failed or has not started is replaced at once."""
    cluster = Cluster([spec()])
    cluster.step()
    cluster.report("running")
    cluster.specs = [spec(revision="r3")]
    assert cluster.step().operations == ()
    cluster.report("pull-failed", "no such image")
    cluster.step()
    assert (cluster.record().revision, cluster.record().state) == ("r3", "running")
    cluster.report("failed", "it ended with 1")
    cluster.step()
    cluster.specs = [spec(revision="r4")]
    cluster.step()
    assert (cluster.record().revision, cluster.record().state) == ("r4", "running")


def test_release_moves_from_a_dead_worker_to_another() -> None:
    """The old assignment is removed so that it does not run when the worker returns. Reports of other runs are ignored."""
    cluster = Cluster([spec()])
    cluster.step()
    cluster.report("running")
    cluster.workers = "w1:dead w2"
    cluster.step()
    assert (cluster.assigned_releases("w1"), cluster.assigned_releases("w2"), cluster.record().host) == (
        {},
        {"web": "r2"},
        "w2",
    )
    cluster.reports = {
        "w1": {"web": ReleaseReport(run_id="another", state=ReleaseState.DONE)},
        "w2": {"web": ReleaseReport(run_id="another", state=ReleaseState.FAILED)},
    }
    assert cluster.step().operations == ()


def test_release_runs_on_the_volume_host_or_places_the_volume() -> None:
    """The release may be the first writer of the volume. It waits while the volume's host is dead."""
    volume = (VolumeMount(source="data", target="/srv"),)
    cluster = Cluster([spec(volumes=volume)])
    volume_operations = [o for o in cluster.step().operations if o["Key"] == keys.VOLUMES.of("data")]
    assert [(o["Verb"], json.loads(base64.b64decode(o["Value"]))["host"]) for o in volume_operations] == [("cas", "w1")]

    cluster = Cluster([spec(volumes=volume)], volume_placements={"data": VolumePlacement("w2", None, 0)})
    cluster.step()
    assert cluster.assigned_releases("w2") == {"web": "r2"}
    cluster.workers = "w1 w2:dead"
    assert cluster.step().waiting == {"web": "is waiting for w2, which has its data"}
    assert cluster.assigned_releases("w2") == {"web": "r2"}

    cluster = Cluster([spec(volumes=volume)], "w1 w2:dead", volume_placements={"data": VolumePlacement("w2", None, 0)})
    assert (cluster.step().operations, cluster.step().waiting) == ((), {"web": "is waiting for w2, which has its data"})


def test_revision_with_instances_needs_no_release() -> None:
    """A deleted record must not cause a migration to run again."""
    cluster = Cluster([spec(revision="r1")], assignments="web@w1")
    assert (cluster.step().operations, cluster.actions()) == ((), [])


def test_rolled_back_version_runs_no_release() -> None:
    """Its release ran when it was first deployed, and must not block the rollback."""
    cluster = Cluster([spec(revision="r0", rolled_back_from=RolledBackVersion(version="x"))], assignments="web@w1")
    assert cluster.step() == ReleaseStep()


def test_releases_run_concurrently_and_removed_ones_are_deleted() -> None:
    cluster = Cluster([spec("a"), spec("b")], "w1")
    cluster.step()
    cluster.step()
    assert cluster.assigned_releases("w1") == {"a": "r2", "b": "r2"}
    cluster.report("done", name="a")
    cluster.step()
    assert cluster.assigned_releases("w1") == {"b": "r2"}
    cluster.specs = []
    cluster.step()
    assert keys.RELEASES.of("a") not in cluster.values
    assert cluster.step().operations == ()  # the release of b is still running
    cluster.report("done", name="b")
    cluster.step()
    cluster.step()
    assert not any(key.startswith(keys.RELEASES) for key in cluster.values)


@pytest.mark.parametrize(
    "value", [None, 1, [], {}, {"state": "running"}, {"state": "running", "run_id": 1, "host": 1, "spec": 0}]
)
def test_corrupt_record_does_not_block_the_release(value: Any) -> None:
    """It is ignored, or replaced if its host is unknown."""
    cluster = Cluster([spec()], values={keys.RELEASES.of("web"): (5, value)})
    cluster.step()
    assert cluster.assigned_releases("w1") == {"web": "r2"}


def test_empty_catalog_changes_nothing() -> None:
    cluster = Cluster([spec()])
    cluster.step()
    cluster.workers = ""
    assert cluster.step().operations == ()


def test_shared_volume_is_placed_where_both_services_are_eligible() -> None:
    """The service without a release command is placed first, and must respect the other one's labels."""
    volume = (VolumeMount(source="data", target="/srv"),)
    specs = [spec("db", volumes=volume, labels={"disk": "ssd"}), spec("job", volumes=volume, release=())]
    cluster = Cluster(specs, "w1 w2:disk=ssd")
    assert cluster.actions() == ["place job w2"]
    cluster.step()
    assert cluster.assigned_releases("w2") == {"db": "r2"}


@pytest.mark.parametrize(("everywhere", "actions"), [(True, []), (False, ["remove web w1"])])
def test_old_version_with_a_volume_can_stop_but_not_spread(everywhere: bool, actions: list[str]) -> None:
    old, new = spec(revision="r1", volumes=(VolumeMount(source="data", target="/srv"),)), spec(replicas=0)
    new = replace(new, replicas=replace(new.replicas, all=everywhere))
    state = observed("w1 w2", "web@w1")
    ready, _ = ready_specs({"web": new}, {}, state, {"w1": {"web": old}})
    assert action_texts(plan_placement(state, desired_services(ready, {})).actions) == actions


def test_a_spec_from_a_workers_disk_is_never_the_previous_version() -> None:
    """The previous version is healed and scaled onto other workers while a release is pending."""
    new, forged = {"web": spec()}, spec(revision="r1", user="root", unverified=True)
    assert ready_specs(new, {}, observed("w1 w2", ""), {"w1": {"web": forged}}) == (new, {"web"})


@pytest.mark.parametrize(("state", "host"), [(ReleaseState.PULL_FAILED, "w2"), (ReleaseState.RUNNING, "w1")])
def test_release_that_cannot_start_leaves_a_drained_worker(state: ReleaseState, host: str) -> None:
    cluster = Cluster([spec()])
    cluster.step()
    cluster.report(state)
    cluster.workers = "w1:drained w2"
    cluster.step()
    cluster.step()
    assert (cluster.record().host, bool(cluster.assigned_releases("w1"))) == (host, host == "w1")


@pytest.mark.parametrize(("state", "started"), [(ReleaseState.PULL_FAILED, {"api", "web"}), (ReleaseState.RUNNING, {"api"})])
def test_release_that_cannot_start_does_not_hold_up_others_on_a_full_worker(state: ReleaseState, started: set[str]) -> None:
    claims = {(name, "w1"): MemoryClaim(100, 100) for name in ("api", "web")}
    specs = [spec("api", memory_mb=100), spec(memory_mb=100)]
    cluster = Cluster(specs, "w1", "api@w1 web@w1", allocatable_mb=200, claims=claims)
    cluster.step()
    cluster.report(state, name="api")
    cluster.step()
    assert cluster.assigned_releases("w1").keys() == started


def test_running_release_with_unreadable_spec_stays_assigned() -> None:
    """It is not started a second time, and it survives a rewrite of its host's assignment."""
    cluster = Cluster([spec()], "w1")
    cluster.step()
    cluster.report("running")
    record = cluster.values[keys.RELEASES.of("web")][1]
    record["spec"]["env"] = 1
    assert cluster.step().operations == ()
    cluster.specs.append(spec("api"))
    cluster.step()
    assigned = cluster.values[keys.RELEASE_ASSIGNMENTS.of("w1")][1]["releases"]
    assert (assigned.keys(), assigned["web"]) == ({"api", "web"}, {"run_id": record["run_id"], "spec": record["spec"]})
    cluster.report("done")
    cluster.step()
    assert cluster.record().state is ReleaseState.DONE


def test_waiting_release_with_unreadable_spec_is_assigned_again() -> None:
    cluster = Cluster([spec()], "w1")
    cluster.step()
    cluster.values[keys.RELEASES.of("web")][1]["spec"]["env"] = 1
    cluster.report("waiting")
    cluster.step()
    assert cluster.record().spec == spec()
