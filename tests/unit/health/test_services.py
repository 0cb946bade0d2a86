"""Service health, parsed from Consul's KV store and health checks."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.health.services import HeldVolume, InstanceHealth, ServiceHealth, ServicesHealth
from fabfile.health.services_parser import KV_PREFIXES, parse_services_health
from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.leadership import PrimaryLock
from nexus_agents.protocol.reports import InstanceReport, InstanceState, RecentRestarts, WaitReason
from nexus_agents.protocol.spec import Replicas, ServiceSpec, VolumeMount
from nexus_agents.protocol.view import KvEntry
from nexus_agents.protocol.volumes import VolumeHold, VolumePlacement
from tests.support.consul.kv_entries import entry
from tests.support.kv_views import kv_view
from tests.support.messages import make_instance_report, make_spec

Specs = Mapping[str, object]
Hosts = Mapping[str, Specs]


def spec(revision: str = "r1", low: int = 1, **replicas: Any) -> ServiceSpec:
    return make_spec(revision=revision, replicas=replace(Replicas(min=low, max=low), **replicas))


def report(state: str = "running", revision: str = "r1", note: str = "", passing: bool = True) -> InstanceReport:
    return make_instance_report(revision=revision, state=InstanceState(state), note=note, passing=passing)


def kv(desired: Specs, assignments: Hosts, reports: Hosts, scale: object = None) -> list[KvEntry]:
    entries = [entry(keys.DESIRED_SERVICES, {"services": desired})]
    entries += [entry(keys.ASSIGNMENTS.of(h), {"epoch": 1, "services": o}) for h, o in assignments.items()]
    entries += [entry(keys.REPORTS.of(h), {"epoch": 1, "at": 0, "services": r}) for h, r in reports.items()]
    return [*entries, entry(keys.REPLICA_COUNTS, scale)] if scale is not None else entries


def checks(text: str) -> list[dict[str, Any]]:
    """Build Consul checks: `web@w1` passes, `web@w1!critical` fails, and `@w1!critical` is a failed host."""
    result = []
    for item in text.split():
        instance, _, status = item.partition("!")
        service, host = instance.split("@")
        ids = {"CheckID": f"service:{naming.instance_id(service)}", "ServiceID": naming.instance_id(service)}
        result.append(
            {"Node": host, "Status": status or "passing", **(ids if service else {"CheckID": "serfHealth", "ServiceID": ""})}
        )
    return result


def parse_service(desired: Specs, assignments: Hosts, reports: Hosts, health: str, scale: object = None) -> ServiceHealth:
    [service] = parse_services_health(kv_view(kv(desired, assignments, reports, scale)), checks(health)).services
    return service


WEB = {"web": spec()}
ON_W1 = {"w1": {"web": spec()}}
RUNNING_ON_W1 = {"w1": {"web": report()}}
ALL_PASSING = "@w1"


@pytest.mark.parametrize("history", [None, 7, {"count": "many", "crash_loop": True}])
def test_missing_or_damaged_restart_history_is_ignored(history: object) -> None:
    service = parse_service(WEB, ON_W1, {"w1": {"web": to_data(report()) | {"recent_restarts": history}}}, ALL_PASSING)
    assert (service.is_converged, service.restart_lines()) == (True, [])


@pytest.mark.parametrize(("revision", "stuck"), [("r1", True), ("r0", False)])
def test_crash_loop_is_stuck_only_in_desired_revision(revision: str, stuck: bool) -> None:
    looping = make_instance_report(
        revision=revision, recent_restarts=RecentRestarts(count=3, causes="exit code 1", crash_loop=True)
    )
    [instance] = parse_service(WEB, ON_W1, {"w1": {"web": looping}}, ALL_PASSING).instances
    assert (instance.passing, instance.stuck) == (False, stuck)


def test_kv_prefixes_cover_keys_written_by_agents() -> None:
    agent_keys = (
        keys.DESIRED_SERVICES,
        keys.APPLICATIONS + "shop",
        keys.ROUTES,
        keys.STOP_STATUS,
        keys.ASSIGNMENTS.of("w1"),
        keys.REPORTS.of("w1"),
        keys.REPLICA_COUNTS,
        keys.PLACEMENT_FAILURES,
        keys.BLOCKED_SERVICES,
        keys.SHORTAGES,
        keys.VOLUMES,
        keys.STANDBY_REPORTS.of("w1", "shop"),
        keys.PRIMARY_LOCK,
        keys.EPOCH,
        keys.RELEASES,
        keys.RESTART_REQUESTS.of("web"),
        keys.ROLLOUTS.of("web"),
        keys.APPROVED_VERSIONS.of("web"),
        keys.JOBS.of("backup"),
        keys.DRAINS.of("w1"),
        keys.HOST_REQUEST_STATUS,
        keys.DRILL_HOLD,
        keys.ANONYMOUS_VOLUMES,
        keys.STALE_REPORTS,
        keys.NETWORK_TABLE,
        keys.CONFIRMATIONS.of("w1", "router"),
        keys.DNS_STATUS,
        keys.OWNERSHIP,
        keys.ADDRESS_LEDGER,
        keys.DELIVERY_REPORTS.of("w1"),
        keys.RESPONSES + "lb1",
        keys.APPLICATION_LOCKS + "shop",
    )
    assert [[p for p in KV_PREFIXES if key.startswith(p)] for key in agent_keys] == [[p] for p in KV_PREFIXES]


def test_passing_instance_of_desired_revision_is_converged() -> None:
    service = parse_service(WEB, ON_W1, RUNNING_ON_W1, ALL_PASSING)
    assert service == ServiceHealth("web", 1, (InstanceHealth("w1", InstanceState.RUNNING, True, True),), revision="r1")
    assert service.is_converged
    assert service.passing == 1


@pytest.mark.parametrize(
    ("stored", "directories"),
    [
        ({"web": {"revision": "r1", "paths": ["/data"]}}, ("/data",)),
        ({"api": {"paths": ["/data"]}}, ()),
        ({"web": {"paths": 3}}, ()),
        ({"web": 3}, ()),
        (3, ()),
    ],
)
def test_anonymous_volumes_are_listed_without_affecting_convergence(stored: object, directories: tuple[str, ...]) -> None:
    [service] = parse_services_health(
        kv_view([*kv(WEB, ON_W1, RUNNING_ON_W1), entry(keys.ANONYMOUS_VOLUMES, stored)]), checks(ALL_PASSING)
    ).services
    assert (service.anonymous_volumes, service.is_converged) == (directories, True)


@pytest.mark.parametrize(
    ("reports", "health", "instance"),
    [
        ({}, ALL_PASSING, InstanceHealth("w1", InstanceState.UNKNOWN, False, False)),
        ({"w1": {}}, ALL_PASSING, InstanceHealth("w1", InstanceState.UNKNOWN, False, False)),
        ({"w2": {"web": report()}}, ALL_PASSING, InstanceHealth("w1", InstanceState.UNKNOWN, False, False)),
        ({"w1": {"web": report(passing=False)}}, "@w1", InstanceHealth("w1", InstanceState.RUNNING, False, True)),
        (RUNNING_ON_W1, "@w1!critical", InstanceHealth("w1", InstanceState.UNKNOWN, False, True, host_down=True)),
        (RUNNING_ON_W1, "@w1 @w2!critical", InstanceHealth("w1", InstanceState.RUNNING, True, True)),
        ({"w1": {"web": report("starting")}}, ALL_PASSING, InstanceHealth("w1", InstanceState.STARTING, False, True)),
        (
            {"w1": {"web": report("looping", note="crashed")}},
            "@w1",
            InstanceHealth("w1", InstanceState.CRASH_LOOP, False, True, "crashed"),
        ),
        ({"w1": {"web": report(revision="r0")}}, ALL_PASSING, InstanceHealth("w1", InstanceState.RUNNING, True, False)),
        ({"w1": {"web": report("pulling", "r0")}}, ALL_PASSING, InstanceHealth("w1", InstanceState.PULLING, True, False)),
        (
            {"w1": {"web": report("pull-failed", "r0")}},
            ALL_PASSING,
            InstanceHealth("w1", InstanceState.PULL_FAILED, True, False),
        ),
        ({"w1": {"web": report("waiting", "r0")}}, ALL_PASSING, InstanceHealth("w1", InstanceState.WAITING, True, False)),
        (
            {"w1": {"web": report("pulling", "None", passing=False)}},
            "@w1",
            InstanceHealth("w1", InstanceState.PULLING, False, False),
        ),
    ],
)
def test_instance_health_combines_its_report_and_its_host(reports: Any, health: str, instance: InstanceHealth) -> None:
    service = parse_service(WEB, ON_W1, reports, health)
    assert service.instances == (instance,)
    assert service.is_converged == (instance.passing and instance.current)


@pytest.mark.parametrize(
    ("desired", "scale", "count"),
    [
        (spec(low=3), None, 3),
        (spec(low=0), None, 0),
        (spec(all=True, low=0), None, None),
        (spec(all=True, low=0), {"web": 4}, None),
        (spec(low=3), {"web": 5}, 3),
        (spec(low=2, max=9, cpu=60), None, 2),
        (spec(low=2, max=9, cpu=60), {"other": 5}, 2),
        (spec(low=2, max=9, cpu=60), {"web": 5}, 5),
    ],
)
def test_desired_count_comes_from_spec_or_autoscaler(desired: ServiceSpec, scale: object, count: int | None) -> None:
    assert parse_service({"web": desired}, {}, {}, "", scale).desired == count


def test_removed_service_is_listed_while_still_assigned() -> None:
    service = parse_service({}, ON_W1, RUNNING_ON_W1, ALL_PASSING)
    assert (service.name, service.desired, service.passing, service.is_converged) == ("web", 0, 1, False)
    assert not service.instances[0].current
    assert parse_services_health(kv_view(kv({}, {"w1": {}}, RUNNING_ON_W1)), checks(ALL_PASSING)).services == ()


def test_unassigned_service_is_listed_as_not_converged() -> None:
    service = parse_service(WEB, {}, {}, "")
    assert (service.instances, service.desired, service.is_converged) == ((), 1, False)


def test_services_and_instances_are_sorted_by_name() -> None:
    assignments = {h: {"b": spec(), "a": spec()} for h in ("w2", "w10", "w1")}
    health = parse_services_health(kv_view(kv({"b": spec(), "a": spec()}, assignments, {})), [])
    assert [s.name for s in health.services] == ["a", "b"]
    assert [i.host for i in health.services[0].instances] == ["w1", "w10", "w2"]


def test_json_has_documented_keys() -> None:
    service = parse_service({"web": spec(all=True, low=0)}, ON_W1, RUNNING_ON_W1, ALL_PASSING)
    assert json.loads(json.dumps(service.json())) == {
        "name": "web",
        "app": "default",
        "address": None,
        "desired": "all",
        "passing": 1,
        "hosts": ["w1"],
        "instances": [{"host": "w1", "state": "running", "passing": True, "note": "", "instance": "web", "address": None}],
        "placement_failures": [],
        "waiting_reason": None,
    }
    assert parse_service({"web": spec(low=3)}, {}, {}, "").json()["desired"] == 3


# The primary


@pytest.mark.parametrize(
    ("entries", "services_health"),
    [
        ([], ServicesHealth()),
        ([entry(keys.EPOCH, 7)], ServicesHealth(epoch=7)),
        ([entry(keys.PRIMARY_LOCK, PrimaryLock(host="m1", epoch=7)), entry(keys.EPOCH, 7)], ServicesHealth(epoch=7)),
        (
            [entry(keys.PRIMARY_LOCK, PrimaryLock(host="m1", epoch=7), "s-1"), entry(keys.EPOCH, 7)],
            ServicesHealth(primary="m1", epoch=7),
        ),
        ([entry(keys.PRIMARY_LOCK, b"no json", "s-1"), entry(keys.EPOCH, b"")], ServicesHealth()),
    ],
)
def test_primary_is_holder_of_lock_session(entries: list[KvEntry], services_health: ServicesHealth) -> None:
    """A lock value without a session names a former primary. The epoch has its own key."""
    assert parse_services_health(kv_view(entries), []) == services_health


def test_entries_may_be_an_iterator() -> None:
    entries = [entry(keys.PRIMARY_LOCK, PrimaryLock(host="m1", epoch=7), "s-1"), *kv(WEB, ON_W1, RUNNING_ON_W1)]
    assert parse_services_health(kv_view(iter(entries)), checks(ALL_PASSING)) == parse_services_health(
        kv_view(entries), checks(ALL_PASSING)
    )


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"no json",
        b"null",
        b"[]",
        b'"x"',
        b"7",
        b'{"services": null}',
        b'{"services": []}',
        b'{"services": {"web": 7}}',
        b'{"services": {"web": null}}',
        b'{"services": {"web": {}}}',
        b'{"services": {"web": {"state": null}}}',
    ],
)
def test_corrupt_report_affects_only_its_own_instance(value: bytes) -> None:
    assignments = {**ON_W1, "w2": {"web": spec()}}
    entries = [*kv({"web": spec(low=2)}, assignments, RUNNING_ON_W1), entry(keys.REPORTS.of("w2"), value)]
    [web] = parse_services_health(kv_view(entries), checks(f"{ALL_PASSING} @w2")).services
    assert web.instances[0] == InstanceHealth("w1", InstanceState.RUNNING, True, True)
    assert (web.instances[1].host, web.instances[1].passing) == ("w2", False)


# Convergence

PASSING, FAILING, OUTDATED = (
    InstanceHealth("h", InstanceState.RUNNING, *flags) for flags in [(True, True), (False, True), (True, False)]
)


@pytest.mark.parametrize(
    ("desired", "instances", "converged"),
    [
        (0, (), True),
        (1, (), False),
        (1, (PASSING,), True),
        (1, (FAILING,), False),
        (1, (OUTDATED,), False),
        (0, (PASSING,), False),
        (2, (PASSING,), False),
        (2, (PASSING, PASSING), True),
        (2, (PASSING, FAILING), False),
        (2, (PASSING, PASSING, PASSING), False),
        (2, (PASSING, PASSING, FAILING), False),
        (2, (PASSING, OUTDATED), False),
        (2, (PASSING, PASSING, OUTDATED), False),
        (None, (PASSING, PASSING), True),
        (None, (PASSING, FAILING), False),
        (None, (OUTDATED,), False),
        (None, (), False),
    ],
)
def test_converged_requires_exact_count_passing_and_current(desired: int | None, instances: Any, converged: bool) -> None:
    assert ServiceHealth("web", desired, instances).is_converged == converged


@given(st.one_of(st.none(), st.integers(0, 4)), st.lists(st.sampled_from([PASSING, FAILING, OUTDATED]), max_size=5))
def test_converged_implies_all_instances_passing(desired: int | None, instances: list[InstanceHealth]) -> None:
    service = ServiceHealth("web", desired, tuple(instances))
    if service.is_converged:
        assert service.passing == len(instances)
        assert desired in (None, service.passing)


@pytest.mark.parametrize(
    ("stored", "reason"),
    [({"web": "waits for w1,\x1b[31m which has its data"}, "waits for w1,\\x1b[31m which has its data"), ({}, ""), (7, "")],
)
def test_waiting_reason_is_read_and_escaped(stored: Any, reason: str) -> None:
    entries = [*kv(WEB, ON_W1, RUNNING_ON_W1), entry(keys.BLOCKED_SERVICES, stored)]
    [service] = parse_services_health(kv_view(entries), checks("@w1!critical")).services
    assert (service.waiting_reason, service.json()["waiting_reason"], service.is_converged) == (
        reason,
        reason or None,
        False,
    )


def test_placement_backoff_is_listed_without_affecting_convergence() -> None:
    entries = kv(WEB, ON_W1, RUNNING_ON_W1)
    reason = "not ready for 60 s: its check: 503"
    stored = {"web": {"w2": {"revision": "r1", "until": 1, "reason": reason}, "w3": "?"}, "gone": {}}
    [service] = parse_services_health(
        kv_view([*entries, entry(keys.PLACEMENT_FAILURES, stored)]), checks(ALL_PASSING)
    ).services
    assert service.backoff_hosts == (("w2", reason),)
    assert service.is_converged
    assert service.json()["placement_failures"] == [{"host": "w2", "reason": reason}]
    for corrupt in (["?"], {"web": ["?"]}, {"web": "?"}):
        [service] = parse_services_health(
            kv_view([*entries, entry(keys.PLACEMENT_FAILURES, corrupt)]), checks(ALL_PASSING)
        ).services
        assert service.backoff_hosts == ()


@pytest.mark.parametrize(
    ("record", "host"),
    [
        ({"state": "running", "revision": "r1", "host": "w2"}, "w2"),
        ({"state": "running", "revision": "r0", "host": "w2"}, ""),
        ({"state": "done", "revision": "r1", "host": "w2"}, ""),
        (None, ""),
        ([], ""),
    ],
)
def test_running_release_command_of_desired_revision_is_reported(record: object, host: str) -> None:
    """A release assignment must not be mistaken for an instance assignment."""
    entries = [
        entry(keys.RELEASE_ASSIGNMENTS.of("w1"), {"epoch": 1, "releases": {}}),
        *kv(WEB, {"w1": WEB}, {"w1": {"web": report()}}),
        entry(keys.RELEASE_ASSIGNMENTS.of("w1"), {"epoch": 1, "releases": {}}),
        entry(keys.RELEASES.of("web"), record),
    ]
    [service] = parse_services_health(kv_view(entries), checks(ALL_PASSING)).services
    assert (service.release_command_host, service.passing) == (host, 1)


def test_static_site_is_converged_without_instances() -> None:
    """The load balancers serve it. A service that also has a command still needs its instances."""
    site = parse_service({"web": replace(spec(low=0), static_sha256="a", command=None)}, {}, {}, "")
    app = parse_service({"web": replace(spec(), static_sha256="a")}, {}, {}, "")
    assert (site.is_static, site.is_converged, site.json()["static"]) == (True, True, True)
    assert (app.is_static, app.is_converged) == (False, False)


def test_service_with_unreadable_spec_is_listed() -> None:
    service = parse_service({"web": {"revision": 7}}, {"w1": {"web": {"revision": 7}}}, RUNNING_ON_W1, ALL_PASSING)
    assert (service.name, service.passing, service.is_converged) == ("web", 1, False)


@pytest.mark.parametrize(
    ("fields", "stuck"),
    [
        ({"wait_reason": WaitReason.VOLUME_IN_USE}, False),
        ({"wait_reason": WaitReason.NETWORK_NOT_READY}, False),
        ({"wait_reason": WaitReason.MISSING_INPUT}, True),
    ],
)
def test_waiting_for_volume_or_network_is_not_stuck(fields: dict[str, Any], stuck: bool) -> None:
    waiting = make_instance_report(state=InstanceState.WAITING, **fields)
    assert parse_service(WEB, ON_W1, {"w1": {"web": waiting}}, "@w1").instances[0].stuck == stuck


@pytest.mark.parametrize(
    ("fields", "layers"),
    [
        ({"pulled_layers": 3, "total_layers": 7}, (3, 7)),
        ({"note": "pulling r.test:5000/web:2"}, None),
    ],
)
def test_pull_progress_comes_from_fields(fields: dict[str, Any], layers: tuple[int, int] | None) -> None:
    pulling = make_instance_report(state=InstanceState.PULLING, **fields)
    assert parse_service(WEB, ON_W1, {"w1": {"web": pulling}}, "@w1").instances[0].layers == layers


@pytest.mark.parametrize(
    ("hold", "held"),
    [
        (VolumeHold(command="volume.move data w1"), HeldVolume("data", "volume.move data w1")),
        (VolumeHold(command="deploy", session="running"), HeldVolume("data", "deploy")),
        (VolumeHold(command="deploy", session="ended"), HeldVolume("data", "deploy", is_abandoned=True)),
        (VolumeHold(reason="by hand"), None),
        (None, None),
    ],
)
def test_held_volume_names_its_command(hold: VolumeHold | None, held: HeldVolume | None) -> None:
    specs = {"db": make_spec("db", volumes=(VolumeMount(source="data", target="/data"),)), **WEB}
    entries = [*kv(specs, {}, {}), entry(keys.VOLUMES.of("data"), VolumePlacement(host="w1", hold=hold))]
    entries.append(replace(entry(keys.APPLICATION_LOCKS + "default", {}), session="running"))
    assert [service.held_volume for service in parse_services_health(kv_view(entries), []).services] == [held, None]


@pytest.mark.parametrize("health", ["@w1!critical", "@w2"], ids=["failed", "left"])
@pytest.mark.parametrize("state", ["running", "pulling", "looping"])
def test_last_report_of_host_that_is_down_is_not_shown(state: str, health: str) -> None:
    service = parse_service(WEB, ON_W1, {"w1": {"web": report(state, note="retrying in 5 s")}}, health)
    assert service.json()["instances"] == [
        {
            "host": "w1",
            "state": "unknown",
            "passing": False,
            "note": "",
            "instance": "web",
            "address": None,
            "host_down": True,
        }
    ]
    assert (service.instances[0].label, service.instances[0].stuck) == ("host-down", False)


def test_host_is_fetching_only_while_it_is_up_and_has_not_failed() -> None:
    causes = {"w1": "fetching", "w2": "disk-full", "w3": "fetching"}
    entries = [
        entry(keys.DELIVERY_REPORTS.of(h), {"present": [], "missing": {"a": {"cause": c}}}) for h, c in causes.items()
    ]
    assert parse_services_health(kv_view(entries), checks("@w1 @w2 @w3!critical @w4")).fetching == {"w1"}
