"""Tests of how the primary reads workers, instances and desired services from Consul, and how it writes its plan."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nexus_agents.common.consul import ConsulError, kv_path
from nexus_agents.common.runtime import now
from nexus_agents.orchestrator import cluster_view
from nexus_agents.orchestrator.agent import Orchestrator
from nexus_agents.orchestrator.assignments import (
    MAX_TRANSACTION_BYTES,
    action_event,
    apply_actions,
    fit_transaction,
    refresh_assignments,
)
from nexus_agents.orchestrator.autoscaler import Autoscaler, measured_cpus
from nexus_agents.orchestrator.cluster_view import (
    DEAD_AFTER,
    FLAP_COOLDOWN,
    FLAP_THRESHOLD,
    ClusterView,
    WorkerLiveness,
    observed_instances,
)
from nexus_agents.orchestrator.election.lock import MAX_EVENTS, MAX_OPERATIONS, PRUNE_AFTER, FencedLock, NotPrimaryError
from nexus_agents.orchestrator.election.promotion import PromotionRequest, PromotionTracker
from nexus_agents.orchestrator.election.session import WRITE_TIMEOUT
from nexus_agents.orchestrator.election.waiting import WaitingOrchestrator
from nexus_agents.orchestrator.mesh_probes import MeshProbes
from nexus_agents.orchestrator.placement.model import Action, DesiredService, Instance, Worker, desired_services
from nexus_agents.orchestrator.primary import PrimaryLoop
from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.assignments import Assignment, ReleaseRecord, ReleaseState
from nexus_agents.protocol.codec import MAX_TEXT, encode, from_data, to_data
from nexus_agents.protocol.hosts import Drain, HostRequestStatus, RemainingReason
from nexus_agents.protocol.leadership import Event, EventKind
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.reports import InstanceReport, InstanceState, ReleaseReport, WorkerReport
from nexus_agents.protocol.spec import DesiredServices, Replicas, ServiceSpec
from tests.support.kv_views import kv_view
from tests.support.messages import make_instance_report, make_spec

CONSUL_MAX_OPERATIONS = 64  # per transaction: Consul's maxTxnOps


def worker_hosts(*names: str) -> dict[str, ClusterHost]:
    """Return workers with the subnets 198.19.1.0/24, 198.19.2.0/24 and so on."""
    return {name: ClusterHost(address=f"198.19.{n}.1", roles=("worker",)) for n, name in enumerate(names, 1)}


def inventory(*workers: str) -> list[dict[str, Any]]:
    return [entry(keys.DESIRED_HOSTS, DesiredHosts(range="198.19.0.0/16", hosts=worker_hosts(*workers)))]


def alive(name: str, status: str = "passing") -> dict[str, Any]:
    return {"Node": name, "CheckID": "serfHealth", "ServiceID": "", "Status": status}


def check(host: str, service: str, status: str = "passing", kind: str = "service") -> dict[str, Any]:
    service_id = naming.instance_id(service)
    return {"Node": host, "CheckID": f"{kind}:{service_id}", "ServiceID": service_id, "Status": status}


def entry(key: str, value: object) -> dict[str, Any]:
    body = value if isinstance(value, bytes) else encode(value)
    return {"Key": key, "Value": base64.b64encode(body).decode(), "ModifyIndex": 1}


def observe_worker(liveness: WorkerLiveness, at: float, up: bool) -> Worker:
    """Observe a cluster whose only worker is w1, and return that worker."""
    return liveness.workers(worker_hosts("w1"), [alive("w1", "passing" if up else "critical")], at)["w1"]


# Workers


def test_workers_and_labels_come_from_the_operator() -> None:
    hosts = {
        "m1": ClusterHost(address="198.19.1.1", roles=("manager",)),
        "mw1": ClusterHost(address="198.19.2.1", roles=("manager", "worker"), labels={"zone": "a"}),
    }
    workers = WorkerLiveness().workers(hosts, [alive("m1"), alive("mw1"), alive("unlisted")], 0.0)
    assert workers == {"mw1": Worker("mw1", True, {"zone": "a"})}
    assert workers["mw1"].has_labels({"host": "mw1", "zone": "a"})


def test_a_worker_without_a_serf_check_is_not_alive() -> None:
    """One that has instances gets the usual delay, because its Consul agent may be rejoining."""
    liveness, hosts = WorkerLiveness(), worker_hosts("new", "used")
    assert [w.alive for w in liveness.workers(hosts, [], 0.0, in_use=["used"]).values()] == [False, True]
    assert [w.alive for w in liveness.workers(hosts, [], DEAD_AFTER, in_use=["used"]).values()] == [False, False]


@pytest.mark.parametrize(
    "health",
    [
        [],
        [alive("w1")],
        [alive("w1", "warning")],
        [alive("w2", "critical")],
        [check("w1", "web", "critical")],
        [{**alive("w1", "critical"), "CheckID": "disk"}],
    ],
)
def test_only_its_own_serf_check_marks_a_worker_dead(health: list[dict[str, Any]]) -> None:
    liveness = WorkerLiveness()
    for at in (0.0, 10 * DEAD_AFTER):
        assert liveness.workers(worker_hosts("w1"), [alive("w1"), *health], at)["w1"].alive


def test_worker_is_dead_only_after_a_sustained_failure() -> None:
    """The failure must last for DEAD_AFTER seconds. The worker is alive again as soon as its check passes."""
    liveness = WorkerLiveness()
    samples = [
        (0, True),
        (10, False),
        (10 + DEAD_AFTER - 0.1, False),
        (10 + DEAD_AFTER, False),
        (100, False),
        (101, True),
        (102, False),
        (101 + DEAD_AFTER, False),
        (102 + DEAD_AFTER, False),
    ]
    states = [observe_worker(liveness, at, up).alive for at, up in samples]
    assert states == [True, True, True, False, False, True, True, True, False]


def test_repeated_short_failures_mark_a_worker_as_flapping() -> None:
    """The mark remains until FLAP_COOLDOWN seconds after the last failure."""
    liveness = WorkerLiveness()
    for n in range(FLAP_THRESHOLD):
        assert not observe_worker(liveness, 20.0 * n, True).flapping
        flapping = observe_worker(liveness, 20.0 * n + 10, False).flapping
    assert flapping
    last = 20.0 * (FLAP_THRESHOLD - 1) + 10
    assert observe_worker(liveness, last + FLAP_COOLDOWN - 1, True).flapping
    assert not observe_worker(liveness, last + FLAP_COOLDOWN, True).flapping


def test_long_outage_counts_as_one_death() -> None:
    liveness = WorkerLiveness()
    assert not any(observe_worker(liveness, float(at), False).flapping for at in range(1000))
    assert len(liveness.deaths["w1"]) == 1


def test_deaths_are_counted_per_transition_and_per_worker() -> None:
    liveness = WorkerLiveness()
    nodes = worker_hosts("w1", "w2")
    for at, up in enumerate([True, False, False, False, True, False, True]):
        liveness.workers(nodes, [alive("w1", "passing" if up else "critical"), alive("w2")], float(at))
    assert liveness.deaths == {"w1": [1.0, 5.0]}
    workers = liveness.workers(nodes, [alive("w1", "critical"), alive("w2")], 7.0)
    assert (workers["w1"].flapping, workers["w2"].flapping) == (True, False)
    assert not liveness.workers(nodes, [alive("w1"), alive("w2")], 7.0 + FLAP_COOLDOWN)["w1"].flapping


def test_death_history_is_bounded() -> None:
    """A worker that flaps for months must not use more and more memory."""
    liveness = WorkerLiveness()
    for at in range(200):
        observe_worker(liveness, float(at), at % 2 == 0)
    assert liveness.deaths["w1"] == [193.0, 195.0, 197.0, 199.0]


@given(st.lists(st.tuples(st.floats(0, 4), st.booleans()), max_size=60))
def test_worker_is_dead_exactly_when_continuously_down_long_enough(samples: list[tuple[float, bool]]) -> None:
    liveness, at, since = WorkerLiveness(), 0.0, None
    for pause, up in samples:
        at += pause
        since = None if up else at if since is None else since
        assert observe_worker(liveness, at, up).alive == (since is None or at - since < DEAD_AFTER)


# Instances


def report(state: str = "running", revision: str = "r1", **overrides: Any) -> InstanceReport:
    return make_instance_report(state=InstanceState(state), revision=revision, **overrides)


WORKERS = {name: Worker(name, True) for name in ("w1", "w2")}


@pytest.mark.parametrize(
    ("reported", "reachable", "passing"),
    [(True, True, True), (False, True, False), (True, False, False), (None, True, True)],
)
def test_instance_passes_by_its_report_on_a_reachable_host(reported: bool | None, reachable: bool, passing: bool) -> None:
    reports, workers = {"w1": {"web.2": report(passing=reported)}}, {"w1": Worker("w1", True, reachable=reachable)}
    assert observed_instances(reports, workers) == {("web.2", "w1"): Instance("r1", passing)}


@pytest.mark.parametrize("state", ["starting", "looping", "stopping", "stopped", "failed", "unknown"])
def test_instance_that_is_not_running_does_not_pass(state: str) -> None:
    instances = observed_instances({"w1": {"web": report(state, passing=True)}}, WORKERS)
    assert instances == {("web", "w1"): Instance("r1", False, InstanceState(state))}


# The view


WATCHED_PATHS = {
    "lock": kv_path(keys.PRIMARY_LOCK),
    "promotion": kv_path(keys.PROMOTION),
    "heartbeat": kv_path(keys.HEARTBEAT),
    "applications": kv_path(keys.APPLICATIONS),
    "desired": kv_path(keys.DESIRED),
    "volumes": kv_path(keys.VOLUMES),
    "standby": kv_path(keys.STANDBY),
    "releases": kv_path(keys.RELEASES),
    "restarts": kv_path(keys.RESTART_REQUESTS),
    "rollouts": kv_path(keys.ROLLOUTS),
    "jobs": kv_path(keys.JOBS),
    "hosts": kv_path(keys.HOST_REQUESTS),
    "reports": kv_path(keys.REPORTS),
    "inventory": kv_path(keys.DESIRED_HOSTS),
    "confirmations": kv_path(keys.CONFIRMATIONS),
    "health": "/v1/health/state/any",
}


def started_watches() -> dict[str, tuple[str, bool]]:
    """Return the path of each watch that a view starts, and whether it accepts stale reads, by name."""
    with patch.object(cluster_view, "Watch") as watch:
        ClusterView(Mock())
    names = {path: name for name, path in WATCHED_PATHS.items()}
    return {names[call.args[1]]: (call.args[1], call.args[3]) for call in watch.call_args_list}


def make_view(**values: Any) -> ClusterView:
    """Return a view whose watches have delivered these values, in Consul's format. No watch thread runs."""
    with patch.object(cluster_view, "Watch") as watch:
        view = ClusterView(Mock(get=Mock(side_effect=ConsulError("not called"))))
    assert watch.call_count == watch.return_value.start.call_count == len(WATCHED_PATHS)
    for call in watch.call_args_list:
        _, path, on_change, _ = call.args
        for name in values:
            if WATCHED_PATHS[name] == path:
                on_change(values[name])
    return view


def test_view_is_ready_when_every_watch_has_responded() -> None:
    """A missing key counts as a response. The primary does not plan before the view is ready."""
    assert not make_view().is_ready()
    assert not make_view(**dict.fromkeys(list(WATCHED_PATHS)[1:])).is_ready()
    full = make_view(**dict.fromkeys(WATCHED_PATHS))
    assert full.is_ready()
    assert (full.desired_state()[0], full.reports(), full.promotion_request()) == (None, {}, None)
    assert (full.desired_hosts(), full.health()) == (None, [])


def test_volume_markers_are_not_read_as_worker_reports() -> None:
    """Markers share the report's prefix, and must not hide its releases or job support."""
    worker_report = WorkerReport(epoch=1, releases={"web": ReleaseReport(run_id="1", state=ReleaseState.DONE)})
    entries = [entry(keys.REPORTS.of("w1"), worker_report), entry(keys.VOLUME_MARKERS.of("w1", "data"), True)]
    view = make_view(reports=entries)
    assert (view.reports(), view.release_reports(), view.reporting_hosts()) == (
        {"w1": {}},
        {"w1": worker_report.releases},
        frozenset({"w1"}),
    )


@pytest.mark.parametrize(
    ("value", "services"),
    [
        ({"services": {}}, DesiredServices(services={})),
        ({}, None),
        (b"", None),
        (b"no json", None),
        ({"services": None}, None),
        ({"services": []}, None),
        ([1], None),
        ("x", None),
        (3, None),
    ],
)
def test_invalid_desired_services_differ_from_empty_ones(value: object, services: DesiredServices | None) -> None:
    """Only an explicitly empty value removes services. A corrupt value counts as missing."""
    assert make_view(desired=[entry(keys.DESIRED_SERVICES, value)]).desired_state()[0] == services


def test_new_watch_value_sets_the_changed_event() -> None:
    assert not make_view().changed.is_set()
    assert make_view(health=[]).changed.is_set()


@pytest.mark.parametrize(
    ("values", "free"),
    [
        ({}, False),
        ({"lock": None}, True),
        ({"lock": []}, True),
        ({"lock": [entry(keys.PRIMARY_LOCK, {})]}, True),
        ({"lock": [{**entry(keys.PRIMARY_LOCK, {}), "Session": "s-1"}]}, False),
    ],
)
def test_lock_is_free_when_its_key_is_missing_or_has_no_session(values: dict[str, Any], free: bool) -> None:
    """It does not count as free before the watch has responded."""
    assert make_view(**values).is_lock_free() == free


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"host": "m2"}, PromotionRequest(host="m2", index=1)),
        ({"host": "m2", "ready_session": "s-2"}, PromotionRequest(host="m2", index=1, ready_session="s-2")),
        ({"host": "m2", "ready_session": 7}, PromotionRequest(host="m2", index=1)),
        ({}, None),
        ({"host": ""}, None),
        ({"host": 7}, None),
        ([], None),
        (b"", None),
        (b"no json", None),
    ],
)
def test_promotion_request_is_parsed_or_ignored(value: object, expected: PromotionRequest | None) -> None:
    assert make_view(promotion=[entry(keys.PROMOTION, value)]).promotion_request() == expected


@pytest.mark.parametrize("heartbeat", [[1], "x", 3, {}, {"session": 7}, {"session": "s-0"}, b"no json"])
def test_corrupt_heartbeat_does_not_evict_the_primary(heartbeat: object) -> None:
    """The primary overwrites it a second later."""
    view = make_view(lock=[{**entry(keys.PRIMARY_LOCK, {}), "Session": "s-1"}], heartbeat=[entry(keys.HEARTBEAT, heartbeat)])
    consul: Any = Mock(read=Mock(side_effect=AssertionError("the primary must not be suspected")))
    assert not WaitingOrchestrator(consul, FakeSession(), view, "m2").evict_stalled_primary()  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("reports", "epochs"),
    [([], []), ([{"epoch": 3}, {"epoch": 7}], [3, 7]), ([{"epoch": "9"}, {"epoch": True}, {}, b"no json", [9]], [])],
)
def test_only_integers_count_as_reported_epochs(reports: list[object], epochs: list[int]) -> None:
    entries = [entry(keys.REPORTS.of(f"w{n}"), value) for n, value in enumerate(reports)]
    assert make_view(reports=entries).reported_epochs() == epochs


def test_refresh_rereads_planner_input_with_consistent_reads() -> None:
    """The values that only wake standbys may be stale, and are not read again."""
    old, new = (DesiredServices(services={name: make_spec(name)}) for name in ("old", "new"))
    view = make_view(desired=[entry(keys.DESIRED_SERVICES, old)], lock=None)
    assert view.desired_state()[0] == old
    paths = []

    def get(path: str) -> tuple[int, Any]:
        paths.append(path)
        return 1, [entry(keys.DESIRED_SERVICES, new)] if f"{keys.DESIRED}?" in path else []

    view._consul = Mock(get=get)
    view.refresh_consistent()
    assert view.desired_state()[0] == new
    assert all(path.endswith("consistent") for path in paths)
    assert len(paths) == len([stale for _, stale in started_watches().values() if not stale])


def test_view_decodes_desired_specs_and_reports() -> None:
    view = make_view(
        desired=[entry(keys.DESIRED_SERVICES, DesiredServices(services={"web": make_spec()}))],
        reports=[
            entry(keys.REPORTS.of("w1"), WorkerReport(epoch=1, services={"web": report()})),
            entry(keys.REPORTS.of("w2"), {"at": 0}),
        ],
    )
    assert view.desired_state()[0] == DesiredServices(services={"web": make_spec()})
    assert view.reports() == {"w1": {"web": report()}, "w2": {}}


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"no json",
        b"null",
        b"[]",
        b'"x"',
        b"7",
        b"[7]",
        b'{"services": null}',
        b'{"services": []}',
        b'{"services": [7]}',
        b'{"services": {"web": 7}}',
        b'{"services": {"web": null}}',
        b'{"services": {"web": {}}}',
        b'{"services": {"web": {"state": "running", "cpu": "much"}}}',
        b'{"services": {"web": {"state": "running", "cpu": []}}}',
    ],
)
def test_malformed_report_does_not_affect_other_workers(value: bytes) -> None:
    """A worker can write anything below its own prefix, and must not be able to crash the orchestrators."""
    valid = entry(keys.REPORTS.of("w1"), {"services": {"web": report(cpu=50.0)}})
    view = make_view(reports=[entry(keys.REPORTS.of("w2"), value), valid])
    reports = view.reports()
    assert reports["w1"] == {"web": report(cpu=50.0)}
    instances = observed_instances(reports, WORKERS)
    assert instances["web", "w1"] == Instance("r1", True)
    assert measured_cpus("web", reports) == [50.0]


# Desired services, assignments and events


def spec(revision: str = "r1", low: int = 1, high: int | None = None, **overrides: Any) -> ServiceSpec:
    """Return a spec with `low` replicas; `high` and `cpu` make it autoscaled."""
    replicas = Replicas(
        all=overrides.pop("everywhere", False), min=low, max=low if high is None else high, cpu=overrides.pop("cpu", None)
    )
    return make_spec(revision=revision, replicas=replicas, **overrides)


@pytest.mark.parametrize(
    ("given_spec", "counts", "count"),
    [
        (spec(low=3), {}, 3),
        (spec(low=0), {}, 0),
        (spec(low=2, high=5, cpu=60), {"web": 4}, 4),
        (spec(low=2, high=5, cpu=60), {}, 2),
        (spec(low=2, high=5, cpu=60), {"api": 4}, 2),
        (spec(everywhere=True, low=0), {}, None),
        (spec(everywhere=True, low=0), {"web": 3}, None),
    ],
)
def test_replica_count_is_fixed_autoscaled_or_all_workers(given_spec: Any, counts: Any, count: int | None) -> None:
    assert desired_services({"web": given_spec}, counts) == {"web": DesiredService("web", "r1", count, host_network=True)}


def test_desired_service_has_revision_and_labels() -> None:
    assert desired_services({"web": spec("r7", labels={"disk": "ssd"})}, {})["web"] == DesiredService(
        "web", "r7", 1, {"disk": "ssd"}, host_network=True
    )


SPECS = {name: spec(f"{name}-2") for name in ("api", "web")}


@pytest.mark.parametrize(
    ("actions", "assignments"),
    [
        ("", {"w1": {"web": "old", "api": "old"}}),
        ("place web w2", {"w1": {"web": "old", "api": "old"}, "w2": {"web": "new"}}),
        ("replace web w1", {"w1": {"web": "new", "api": "old"}}),
        ("remove web w1", {"w1": {"api": "old"}}),
        ("remove web w1, remove api w1", {"w1": {}}),
        ("remove web w1, place web w2", {"w1": {"api": "old"}, "w2": {"web": "new"}}),
        ("remove web w9", {"w1": {"web": "old", "api": "old"}, "w9": {}}),
    ],
)
def test_apply_actions_updates_assignments_without_mutating_input(
    actions: str, assignments: dict[str, dict[str, str]]
) -> None:
    """Each action changes one service on one host. Place and replace assign the currently desired spec."""
    before = {"w1": {"web": spec("old"), "api": spec("old")}}
    original = encode(before)
    texts = [text.split() for text in actions.split(", ") if text]
    updated = apply_actions(before, tuple(Action(k, s, h, "r", "reason") for k, s, h in texts), SPECS)  # type: ignore[arg-type]
    expected = {h: {s: SPECS[s] if r == "new" else spec("old") for s, r in o.items()} for h, o in assignments.items()}
    assert updated == expected
    assert encode(before) == original


HOSTS, SERVICES = ("w1", "w2", "w3"), ("api", "web")
ACTIONS = st.lists(
    st.builds(
        Action,
        st.sampled_from(["place", "remove", "replace"]),
        st.sampled_from(SERVICES),
        st.sampled_from(HOSTS),
        st.just("r"),
        st.just("reason"),
    ),
    max_size=8,
)


@given(ACTIONS, ACTIONS)
def test_applying_actions_in_two_batches_equals_one_batch(first: list[Action], second: list[Action]) -> None:
    once = apply_actions({}, (*first, *second), SPECS)
    assert apply_actions(apply_actions({}, tuple(first), SPECS), tuple(second), SPECS) == once


def test_action_event_has_kind_service_host_and_reason() -> None:
    assert action_event(Action("place", "web", "w1", "r1", "2 desired, 1 assigned")) == Event(
        kind=EventKind.PLACE, service="web", target="w1", text="place web on w1: 2 desired, 1 assigned"
    )


# Writes to Consul


class FakeStore:
    """The parts of Consul's KV store that the primary uses, including the transaction size limit."""

    def __init__(self, values: Mapping[str, object] | None = None) -> None:
        self.values: dict[str, Any] = to_data(values or {})
        self.sizes: list[int] = []
        self.released = False
        self.holder = "s-1"

    def prefetched(self, _: Iterable[str]) -> nullcontext[None]:
        return nullcontext()

    def get(self, path: str) -> tuple[int, Any]:
        prefix, _, query = path.removeprefix("/v1/kv/").partition("?")
        matches = sorted(key for key in self.values if key.startswith(prefix))
        return 1, (matches if "keys" in query else [entry(key, self.values[key]) for key in matches]) or None

    def read(self, key: str, consistent: bool = False) -> Any:
        assert consistent
        return kv_view(self.values).get(key)

    def transact(self, operations: Iterable[Mapping[str, Any]], timeout: float) -> int:
        written = list(operations)
        assert timeout <= WRITE_TIMEOUT
        assert written[0] == {"Verb": "check-session", "Key": keys.PRIMARY_LOCK, "Session": "s-1"}
        assert written[1] == {"Verb": "check-index", "Key": keys.EPOCH, "Index": 0}
        self.sizes.append(len(written))
        if len(written) > CONSUL_MAX_OPERATIONS:
            raise ConsulError("Transaction contains too many operations", 413)
        if self.holder != "s-1":
            raise ConsulError("failed session check", 409)
        for o in written[2:]:
            if o["Verb"] == "delete":
                self.values.pop(o["Key"], None)
            elif o["Verb"] == "unlock":
                assert (o["Key"], o["Session"]) == (keys.PRIMARY_LOCK, "s-1")
                self.released = True
            elif o["Verb"] != "check-index":
                self.values[o["Key"]] = json.loads(base64.b64decode(o["Value"]))
        return 1

    def placed(self) -> dict[str, set[str]]:
        """Return the assigned service names by host."""
        return {k.split("/")[2]: set(v["services"]) for k, v in self.values.items() if k.endswith("/services")}

    def events(self) -> list[dict[str, Any]]:
        return [value for key, value in sorted(self.values.items()) if key.startswith(keys.EVENTS)]


class FakeSession:
    """The session of the orchestrator under test."""

    id = "s-1"


def make_primary(store: FakeStore, tmp_path: Path, specs: Mapping[str, Any] | None, **overrides: Any) -> Orchestrator:
    """Return m1 as the primary of epoch 3, with the workers w0, w1 and w2. No threads are started."""
    workers = ("w0", "w1", "w2")
    desired = None if specs is None else [entry(keys.DESIRED_SERVICES, {"services": specs})]
    orchestrator = object.__new__(Orchestrator)
    orchestrator._host, orchestrator._view = (
        "m1",
        make_view(
            **{  # type: ignore[assignment]
                "lock": None,
                "promotion": None,
                "desired": desired,
                "reports": None,
                "inventory": inventory(*workers),
                **overrides,
                "health": [*map(alive, workers), *overrides.get("health", ())],
            }
        ),
    )
    orchestrator._lock = FencedLock(store, FakeSession(), "m1", tmp_path / "epoch")  # type: ignore[arg-type]
    orchestrator._lock._lock_session, orchestrator._lock.epoch = "s-1", 3
    orchestrator._lock._lease.renew(now())
    orchestrator._primary_loop = PrimaryLoop(store, orchestrator._lock, orchestrator._view, MeshProbes(lambda _: False))  # type: ignore[arg-type]
    orchestrator._view.refresh_consistent = Mock()  # type: ignore[method-assign]  the watches' values are current
    orchestrator._is_primary, orchestrator._last_logged, orchestrator._promotions = True, ("", 0.0), PromotionTracker()
    return orchestrator


def run_cycles(orchestrator: Orchestrator, store: FakeStore, limit: int = 100) -> None:
    """Run cycles until one writes nothing. After a Consul error, reload the assignments as the real loop does."""
    for _ in range(limit):
        before = len(store.sizes)
        try:
            orchestrator._act_as_primary()
        except ConsulError:
            orchestrator._primary_loop.invalidate()
        if len(store.sizes) == before:
            return
    raise AssertionError(f"still writing after {limit} cycles; operations: {store.sizes[-5:]}")


def test_plan_and_its_events_are_written_in_one_transaction(tmp_path: Path) -> None:
    """Only the assignments of changed hosts are written, with the current epoch."""
    store = FakeStore({keys.ASSIGNMENTS.of("w0"): Assignment(epoch=2, services={"api": spec()})})
    orchestrator = make_primary(store, tmp_path, {"api": spec(), "web": spec("r7", 2)})
    run_cycles(orchestrator, store)
    assert store.sizes == [2 + 2 + 2 + 2]  # the fence, the table and ledger, assignments, events
    assert store.placed() == {"w0": {"api"}, "w1": {"web"}, "w2": {"web"}}
    assert store.values[keys.ASSIGNMENTS.of("w1")] == to_data(Assignment(epoch=3, services={"web": spec("r7", 2)}))
    assert store.values[keys.ASSIGNMENTS.of("w0")]["epoch"] == 2
    assert [(e["kind"], e["service"], e["target"], e["epoch"], e["host"]) for e in store.events()] == [
        ("place", "web", "w1", 3, "m1"),
        ("place", "web", "w2", 3, "m1"),
    ]


@pytest.mark.parametrize(
    "corrupt", [[1], "x", 3, {"services": [1]}, {"services": {"web": 1}}, {"epoch": 2, "services": {"web": {}}}, None]
)
def test_corrupt_assignment_is_overwritten(tmp_path: Path, corrupt: Any) -> None:
    store = FakeStore({keys.ASSIGNMENTS.of("w0"): corrupt})
    run_cycles(make_primary(store, tmp_path, {"web": spec("r7", 3)}), store)
    assert store.placed() == {"w0": {"web"}, "w1": {"web"}, "w2": {"web"}}


def test_spec_change_within_a_revision_updates_the_assignment(tmp_path: Path) -> None:
    """No event is written. An assignment of another revision is left to the rolling update."""
    store = FakeStore(
        {
            keys.ASSIGNMENTS.of("w0"): Assignment(epoch=2, services={"api": spec(), "web": spec("r7")}),
            keys.ASSIGNMENTS.of("w1"): Assignment(epoch=2, services={"api": spec(check_host="api.test")}),
        }
    )
    newest = {"api": spec("r1", 2, check_host="api.test"), "web": spec("r7", check_host="web.test")}
    run_cycles(make_primary(store, tmp_path, newest), store)
    assert store.values[keys.ASSIGNMENTS.of("w0")] == to_data(Assignment(epoch=3, services=newest))
    assert store.values[keys.ASSIGNMENTS.of("w1")]["services"] == {"api": to_data(newest["api"])}
    assert store.events() == []
    assert refresh_assignments({"w0": {"api": spec("r0")}}, newest, 3, 24)[1] == []


def test_assignment_refresh_is_split_across_transactions(tmp_path: Path) -> None:
    assignments = {f"w{n}": {"api": spec()} for n in range(60)}
    newest = {"api": spec(check_host="api.test")}
    counts = []
    while True:
        assignments, operations = refresh_assignments(assignments, newest, 3, 24)
        counts.append(len(operations))
        if not operations:
            break
    assert counts == [24, 24, 12, 0]
    large = {"api": replace(newest["api"], env={"A": "x" * 200_000})}
    assert (
        len(refresh_assignments({"w0": {"api": spec()}, "w1": {"api": spec()}, "w2": {"api": spec()}}, large, 3, 24)[1]) == 1
    )


def test_service_that_is_no_longer_desired_is_removed(tmp_path: Path) -> None:
    """An empty assignment remains for the worker to read."""
    store = FakeStore({keys.ASSIGNMENTS.of("w0"): Assignment(epoch=2, services={"api": spec()})})
    run_cycles(make_primary(store, tmp_path, {}), store)
    assert store.values[keys.ASSIGNMENTS.of("w0")] == {"epoch": 3, "services": {}}


UNREADABLE = {**to_data(spec()), "check": {"kind": "from-a-newer-release"}}


@pytest.mark.parametrize("assigned", [to_data(spec()), UNREADABLE])
def test_a_service_with_an_unreadable_spec_is_left_unchanged(tmp_path: Path, assigned: dict[str, Any]) -> None:
    """Its assignment survives a write to the same host. It is removed only when it is no longer desired."""
    key = keys.ASSIGNMENTS.of("w0")
    store = FakeStore({key: {"epoch": 2, "services": {"api": assigned}}})
    run_cycles(make_primary(store, tmp_path, {"api": UNREADABLE, "web": spec(low=3)}), store)
    assert store.values[key]["services"] == {"api": assigned, "web": to_data(spec(low=3))}
    run_cycles(make_primary(store, tmp_path, {"web": spec(low=3)}), store)
    assert store.placed()["w0"] == {"web"}


def test_unreadable_spec_retains_its_state_and_blocks_a_drain(tmp_path: Path) -> None:
    state = {keys.JOBS.of("api"): {"at": 1.0}, keys.RELEASES.of("api"): ReleaseRecord(state=ReleaseState.DONE)}
    store = FakeStore({**state, keys.ASSIGNMENTS.of("w0"): {"epoch": 2, "services": {"api": UNREADABLE}}})
    jobs, releases = ([entry(key, value)] for key, value in state.items())
    hosts = [entry(keys.DRAINS.of("w0"), Drain())]
    run_cycles(make_primary(store, tmp_path, {"api": UNREADABLE}, jobs=jobs, releases=releases, hosts=hosts), store)
    assert state.keys() <= store.values.keys()
    drain = from_data(HostRequestStatus, store.values[keys.HOST_REQUEST_STATUS]).drain_of("w0")
    assert drain is not None
    assert (drain.remaining["api"].code, drain.remaining["api"].stuck) == (RemainingReason.SPEC_UNREADABLE, True)


def test_only_changed_reports_are_decoded_again() -> None:
    first, second = (entry(keys.REPORTS.of(host), WorkerReport(services={"web": report()})) for host in ("w1", "w2"))
    view = make_view(reports=[first, second])
    before = view.reports()
    view._on_entries(keys.REPORTS, [dict(first), entry(keys.REPORTS.of("w2"), WorkerReport())])
    assert view.reports()["w1"] is before["w1"]
    assert view.reports()["w2"] == {}


def test_missing_desired_services_key_changes_no_assignment(tmp_path: Path) -> None:
    """Running services must survive the restore of an old snapshot."""
    store = FakeStore({keys.ASSIGNMENTS.of("w0"): Assignment(epoch=2, services={"api": spec()})})
    run_cycles(make_primary(store, tmp_path, None), store)
    assert store.values[keys.ASSIGNMENTS.of("w0")] == to_data(Assignment(epoch=2, services={"api": spec()}))
    assert store.values[keys.NETWORK_TABLE]["services"].keys() == {"api"}


def test_a_primary_that_lost_its_lock_writes_nothing(tmp_path: Path) -> None:
    """The rejected write ends the leadership term immediately."""
    store = FakeStore()
    store.holder = "s-2"
    orchestrator = make_primary(store, tmp_path, {"web": spec()})
    with pytest.raises(NotPrimaryError):
        orchestrator._act_as_primary()
    assert not orchestrator._lock.held
    assert store.values == {}


def test_promoted_primary_deletes_the_request_and_continues(tmp_path: Path) -> None:
    """Once the host named by `inv host.promote` is primary, the key is deleted, so that no host hands over again."""
    store = FakeStore({keys.PROMOTION: {"host": "m1"}})
    orchestrator = make_primary(store, tmp_path, {"web": spec()}, promotion=[entry(keys.PROMOTION, {"host": "m1"})])
    orchestrator._act_as_primary()
    assert keys.PROMOTION not in store.values
    assert store.placed() == {"w0": {"web"}}


def test_primary_hands_over_once_the_promoted_host_is_ready(tmp_path: Path) -> None:
    """Until then it keeps working. Then it writes an event, releases the lock and stops acting."""
    store = FakeStore()
    orchestrator = make_primary(
        store, tmp_path, {"web": spec()}, promotion=promotion_entries("m2"), health=can_be_primary("m2")
    )
    orchestrator._act_as_primary()
    assert orchestrator._lock.held
    assert store.placed() == {"w0": {"web"}}
    store = FakeStore()
    orchestrator = make_primary(
        store, tmp_path, {"web": spec()}, promotion=promotion_entries("m2", ready_session="s-2"), health=can_be_primary("m2")
    )
    orchestrator._act_as_primary()
    assert store.released
    assert not orchestrator._lock.held
    assert [e["kind"] for e in store.events()] == ["resigned"]
    assert store.placed() == {}


def test_autoscaled_count_is_stored_with_its_event(tmp_path: Path) -> None:
    """The count must survive a failover."""
    store = FakeStore({keys.REPLICA_COUNTS: {"web": 3}})
    run_cycles(make_primary(store, tmp_path, {"web": spec(low=1, high=2, cpu=50)}), store)
    assert store.values[keys.REPLICA_COUNTS] == {"web": 2}
    assert [e["kind"] for e in store.events()] == ["scale", "place", "place"]


@pytest.mark.parametrize("count", [1, 54, 55, 56, 61, 64, 200])
def test_large_plan_is_split_to_fit_the_transaction_limit(count: int, tmp_path: Path) -> None:
    store = FakeStore()
    run_cycles(make_primary(store, tmp_path, {f"s{n}": spec() for n in range(count)}), store)
    assert max(store.sizes) <= CONSUL_MAX_OPERATIONS
    assert sum(map(len, store.placed().values())) == count
    assert [e["kind"] for e in store.events()] == ["place"] * count


@pytest.mark.parametrize("count", [1, 35, 36, 100])
def test_many_scale_changes_fit_the_transaction_limit(count: int, tmp_path: Path) -> None:
    """This happens when the limits of many services change at once."""
    names = [f"s{n}" for n in range(count)]
    store = FakeStore({keys.REPLICA_COUNTS: dict.fromkeys(names, 9)})
    run_cycles(make_primary(store, tmp_path, {name: spec(low=1, high=2, cpu=50) for name in names}), store)
    assert max(store.sizes) <= CONSUL_MAX_OPERATIONS
    assert store.values[keys.REPLICA_COUNTS] == dict.fromkeys(names, 2)
    assert sum(map(len, store.placed().values())) == 2 * count


# Autoscaling


SCALED = {"web": spec(low=2, high=6, cpu=50), "api": spec(low=4), "agent": spec(everywhere=True, low=0)}


def cpus(*percents: float | None, state: str = "running") -> dict[str, dict[str, InstanceReport]]:
    """Return reports with one instance of web per host, at these CPU percentages."""
    return {f"w{n}": {"web": report(state, cpu=cpu)} for n, cpu in enumerate(percents, 1)}


def run_autoscaler(scaler: Autoscaler, reports: Any, seconds: int, specs: Any = SCALED) -> tuple[dict[str, int], list[str]]:
    """Update the autoscaler once per second. Return the final counts and all reasons."""
    counts: dict[str, int] = {}
    reasons: list[str] = []
    for at in range(seconds):
        counts, changes = scaler.update(specs, reports, float(at))
        reasons += changes.values()
    return counts, reasons


def test_only_autoscaled_services_have_a_count() -> None:
    """They start at their minimum, which is not reported as a change."""
    assert run_autoscaler(Autoscaler(), {}, 1) == ({"web": 2}, [])


def test_high_cpu_scales_up_with_a_reason() -> None:
    counts, reasons = run_autoscaler(Autoscaler(), cpus(99.0, 99.0), 300)
    assert counts == {"web": 4}
    counts, _ = run_autoscaler(Autoscaler(), cpus(99.0, 99.0, 99.0, 99.0), 300)
    assert counts == {"web": 6}
    assert reasons[0].startswith("web: 2 to 4 replicas: CPU 99%")


@pytest.mark.parametrize(
    "reports", [{}, cpus(None, None), cpus(99.0, 99.0, state="starting"), {"w1": {}}, {"w1": {"api": report(cpu=99)}}]
)
def test_missing_cpu_measurement_keeps_the_count(reports: Mapping[str, Any]) -> None:
    assert run_autoscaler(Autoscaler(), reports, 300) == ({"web": 2}, [])


def test_new_primary_continues_from_the_stored_count() -> None:
    """The count of an unknown service is dropped on the first update."""
    scaler = Autoscaler()
    scaler.load({"web": 5, "gone": 3})
    assert run_autoscaler(scaler, {}, 2) == ({"web": 5}, [])
    assert scaler.dump() == {"web": 5}


@pytest.mark.parametrize("stored", [None, [], "x", 7, {}])
def test_missing_or_invalid_stored_counts_start_at_the_minimum(stored: object) -> None:
    scaler = Autoscaler()
    scaler.load(kv_view({keys.REPLICA_COUNTS: stored}).mapping(keys.REPLICA_COUNTS))
    assert run_autoscaler(scaler, {}, 1)[0] == {"web": 2}


def test_stored_count_is_clamped_to_new_limits_at_once() -> None:
    scaler = Autoscaler()
    scaler.load({"web": 6})
    counts, reasons = run_autoscaler(scaler, {}, 1, {"web": spec(low=1, high=3, cpu=50)})
    assert (counts, len(reasons)) == ({"web": 3}, 1)


def test_count_is_dropped_when_autoscaling_is_disabled() -> None:
    scaler = Autoscaler()
    scaler.load({"web": 6})
    assert run_autoscaler(scaler, {}, 1, {"web": spec(low=2)}) == ({}, [])
    assert scaler.dump() == {}


@given(st.lists(st.tuples(st.integers(1, 40), st.lists(st.floats(0, 400), max_size=6)), max_size=30))
def test_autoscaled_count_stays_within_its_limits(history: list[tuple[int, list[float]]]) -> None:
    """Every change also has a reason."""
    scaler, at, before = Autoscaler(), 0.0, 2
    for pause, percents in history:
        at += pause
        counts, changes = scaler.update(SCALED, cpus(*percents), at)
        assert 2 <= counts["web"] <= 6
        assert bool(changes) == (counts["web"] != before)
        before = counts["web"]


def test_watches_cover_only_the_required_paths() -> None:
    """Only the watches for the election may use stale reads."""
    assert {name for name, (_, stale) in started_watches().items() if stale} == {"lock", "promotion", "heartbeat"}
    assert {path.split("?")[0] for path, _ in started_watches().values()} == {
        f"/v1/kv/{key}"
        for key in (
            keys.PRIMARY_LOCK,
            keys.PROMOTION,
            keys.HEARTBEAT,
            keys.APPLICATIONS,
            keys.DESIRED,
            keys.DESIRED_HOSTS,
            keys.CONFIRMATIONS,
            keys.STANDBY,
            keys.VOLUMES,
            keys.RELEASES,
            keys.ROLLOUTS,
            keys.RESTART_REQUESTS,
            keys.JOBS,
            keys.REPORTS,
            keys.HOST_REQUESTS,
        )
    } | {"/v1/health/state/any"}


def can_be_primary(host: str) -> list[dict[str, Any]]:
    return [
        alive(host),
        {"Node": host, "CheckID": naming.ORCHESTRATOR_CHECK, "ServiceID": "nexus-orchestrator", "Status": "passing"},
    ]


def promotion_entries(host: str, **overrides: str) -> list[dict[str, Any]]:
    return [entry(keys.PROMOTION, {"host": host, **overrides})]


@pytest.mark.parametrize(
    "health", [[], [alive("m2")], [alive("m2", "critical"), *can_be_primary("m2")[1:]], can_be_primary("m3")]
)
def test_promotion_of_an_unhealthy_manager_is_declined(tmp_path: Path, health: list[dict[str, Any]]) -> None:
    """The host is dead, or its orchestrator check is not passing."""
    store = FakeStore({keys.PROMOTION: {"host": "m2"}})
    make_primary(store, tmp_path, {}, promotion=promotion_entries("m2"), health=health)._act_as_primary()
    assert not store.released
    assert keys.PROMOTION not in store.values
    assert [e["kind"] for e in store.events()] == ["declined"]


def test_failed_handover_is_not_retried(tmp_path: Path) -> None:
    """A host that took the lock because the promoted host did not must keep it, or the lock would circulate forever."""
    store = FakeStore({keys.PROMOTION: {"host": "m2"}})
    orchestrator = make_primary(
        store, tmp_path, {}, promotion=promotion_entries("m2", ready_session="s-2"), health=can_be_primary("m2")
    )
    orchestrator._promotions.lock_acquired(orchestrator._view.promotion_request())
    orchestrator._act_as_primary()
    assert not store.released
    assert keys.PROMOTION not in store.values
    orchestrator._act_as_primary()  # a stale read may still return the request
    assert not store.released
    assert [e["kind"] for e in store.events()] == ["declined"]


def test_old_events_are_pruned_one_batch_per_cycle(tmp_path: Path) -> None:
    count = MAX_EVENTS + 2 * MAX_OPERATIONS + 5
    old = {f"{keys.EVENTS}{n:08d}-00000001": {"kind": "place", "epoch": n} for n in range(count)}
    store = FakeStore()
    store.values.update(old)
    orchestrator = make_primary(store, tmp_path, {})
    orchestrator._lock._unpruned = PRUNE_AFTER
    counts = []
    for _ in range(5):
        orchestrator._act_as_primary()
        counts.append(len(store.events()))
    assert counts == [MAX_EVENTS + MAX_OPERATIONS + 5, MAX_EVENTS + 5, MAX_EVENTS, MAX_EVENTS, MAX_EVENTS]
    assert min(store.values.keys() & old.keys()) == sorted(old)[-MAX_EVENTS]


BIG = {f"s{n}": spec(env={"A": "x" * 30_000}) for n in range(20)}


@pytest.mark.slow
def test_large_assignments_are_split_by_transaction_size() -> None:
    """Each transaction has at least one action, and no action is lost or repeated."""
    actions = tuple(Action("place", s, f"w{n}", "r1", "reason") for n in range(3) for s in BIG)
    assignments: Any = {}
    rounds = 0
    while actions:
        applied, assignments, operations = fit_transaction(assignments, actions, BIG, 3)
        assert applied == actions[: len(applied)]
        assert len(applied) == 1 or sum(len(o["Value"]) for o in operations) <= MAX_TRANSACTION_BYTES
        actions, rounds = actions[len(applied) :], rounds + 1
    assert assignments == {f"w{n}": BIG for n in range(3)}
    assert rounds > 3


class FakeLockStore:
    """The parts of Consul that `acquire` uses: the stored epoch, and a transaction that can fail."""

    def __init__(self, epoch: int | None, error: ConsulError | None) -> None:
        self.epoch, self.error = epoch, error
        self.operations: list[Mapping[str, Any]] = []

    def get(self, path: str) -> tuple[int, Any]:
        key = path.removeprefix("/v1/kv/")
        index, value = {keys.EPOCH: (7, self.epoch), keys.PRIMARY_LOCK: (3, None)}[key]
        return index, [{**entry(key, value), "ModifyIndex": index}]

    def transact(self, operations: Iterable[Mapping[str, Any]], timeout: float) -> int:
        assert timeout <= WRITE_TIMEOUT
        self.operations = list(operations)
        if self.error:
            raise self.error
        return 8


@pytest.mark.parametrize(("stored", "local", "epoch"), [(None, "", 1), (4, "4", 5), (4, "9", 10), (9, "4", 10)])
def test_new_epoch_exceeds_all_known_epochs(tmp_path: Path, stored: int | None, local: str, epoch: int) -> None:
    """The local file has the higher epoch after the KV store is restored from an older snapshot."""
    (tmp_path / "epoch").write_text(local)
    lock = FencedLock(store := FakeLockStore(stored, None), FakeSession(), "m1", tmp_path / "epoch")  # type: ignore[arg-type]
    lock.acquire()
    assert lock.epoch == epoch
    assert lock.held
    lock.acquire([20, 5000, 10**9 - 1])  # implausible reports are ignored, and do not hide a valid one
    assert lock.epoch == 21
    assert store.operations[2] == {
        "Verb": "cas",
        "Key": keys.EPOCH,
        "Index": 7,
        "Value": base64.b64encode(b"21").decode(),
    }


@pytest.mark.parametrize(("error", "next_epoch"), [(ConsulError("refused", 409), 5), (ConsulError("no answer"), 6)])
def test_epoch_is_reused_only_after_a_definite_rejection(tmp_path: Path, error: ConsulError, next_epoch: int) -> None:
    """A rejected transaction wrote nothing. After a timeout, the outcome is unknown."""
    store = FakeLockStore(4, error)
    lock = FencedLock(store, FakeSession(), "m1", tmp_path / "epoch")  # type: ignore[arg-type]
    with pytest.raises(ConsulError):
        lock.acquire()
    assert not lock.held
    store.error = None
    lock.acquire()
    assert lock.epoch == next_epoch


def test_crash_looping_instance_is_moved_and_backoff_is_stored(tmp_path: Path) -> None:
    """One transaction has the assignments, the backoff for the next primary, and events with the worker's reason."""
    reason = "crashed 5 times without passing: Address already in use"
    looping = report("looping", restarts=5, failures=5, note=reason)
    reports = [entry(keys.REPORTS.of("w0"), WorkerReport(epoch=2, services={"web": looping}))]
    store = FakeStore({keys.ASSIGNMENTS.of("w0"): Assignment(epoch=2, services={"web": spec()})})
    orchestrator = make_primary(store, tmp_path, {"web": spec()}, reports=reports)
    run_cycles(orchestrator, store)
    assert store.sizes == [2 + 2 + 2 + 1 + 2]
    assert store.placed() == {"w0": set(), "w1": {"web"}}
    assert store.values[keys.PLACEMENT_FAILURES]["web"]["w0"]["reason"] == reason
    assert [e["text"] for e in store.events()] == [
        f"place web on w1: w0 cannot run it ({reason})",
        f"remove web on w0: the worker cannot run it ({reason})",
    ]
    successor = make_primary(store, tmp_path, {"web": spec()}, reports=reports)
    successor._primary_loop.cycle()
    assert successor._primary_loop._backoffs.reasons() == {("web", "w0"): reason}


@pytest.mark.parametrize("failures", [None, "5", 1.5, True])
def test_non_integer_failure_count_is_read_as_zero(failures: object) -> None:
    """A worker may write anything into its report."""
    report = {"revision": "r1", "state": "looping", "failures": failures, "note": "x" * 5000}
    instance = observed_instances(
        make_view(reports=[entry(keys.REPORTS.of("w1"), {"services": {"web": report}})]).reports(), WORKERS
    )["web", "w1"]
    assert instance.failures == 0
    assert len(instance.note) == MAX_TEXT


@pytest.mark.parametrize("value", ["x" * 100_000, ["x"] * 100_000, "\ud800"], ids=["long", "list", "surrogate"])
def test_a_report_cannot_overflow_the_primarys_transaction(value: Any) -> None:
    """These fields are copied into events, job states and the status line."""
    report = {"revision": value, "state": value, "note": value, "run": {"id": "1", "reason": value, "exit_code": 10**4000}}
    bounded = make_view(reports=[entry(keys.REPORTS.of("w1"), {"services": {"web": report}})]).reports()["w1"]
    assert len(json.dumps(to_data(bounded), ensure_ascii=False).encode()) < 2000
    assert bounded["web"].run is not None
    assert bounded["web"].run.id == "1"
