"""The dashboard's page model: the headline, hosts, services and timeline for each cluster state."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.config.model.overrides import Override, OverrideKind
from fabfile.config.placement.capacity import Workload
from fabfile.health.jobs import JobHealth
from fabfile.health.model import ConsulStatus
from fabfile.health.services import ServiceHealth, ServicesHealth
from fabfile.observe.dashboard.model.hosts import HostState
from fabfile.observe.dashboard.model.page import Page, build_page
from fabfile.observe.dashboard.model.services import ServiceState, short_version
from fabfile.observe.dashboard.model.state import HostReading, Traffic
from fabfile.observe.dashboard.render import render_parts
from nexus_agents.protocol.hosts import OperatorRequest
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.standby import StandbyHealth, StandbyRecord
from tests.support.kv_views import logged_event
from tests.support.messages import make_spec
from tests.support.samples.dashboard import CASES, six_hosts, with_services
from tests.support.samples.diagnostics import NOW


def page(name: str) -> Page:
    return build_page(CASES[name](NOW), NOW)


@pytest.mark.parametrize(
    ("case", "level", "headline"),
    [
        ("six", "ok", "Healthy"),
        ("thirty", "ok", "Healthy"),
        ("one-dead", "bad", "api and web are degraded; w2 is unreachable"),
        (
            "no-primary",
            "bad",
            "No quorum: failover is unavailable, and the state of the services is unknown; m1 and m2 are unreachable",
        ),
        ("nothing-deployed", "off", "Nothing is deployed yet"),
        ("first-look", "off", "Checking hosts …"),
    ],
)
def test_headline_summarizes_the_cluster_state(case: str, level: str, headline: str) -> None:
    result = page(case)
    assert (result.level, result.headline) == (level, headline)


def test_failed_host_is_shown_before_the_next_full_check() -> None:
    """The findings are evaluated again with the host's latest reading."""
    cards = {card.name: card for card in page("one-dead").hosts}
    assert (cards["w2"].level, cards["w2"].state, cards["w2"].meters) == ("bad", HostState.UNREACHABLE, ())
    assert cards["w1"].level == "ok"
    assert [f.check for f in page("one-dead").findings] == ["host", "service degraded", "service degraded"]


def test_outages_are_predicted_again_before_the_next_full_check() -> None:
    state = six_hosts(NOW)
    assert state.status
    hosts = {host.name: ClusterHost(address="", roles=host.roles) for host in state.cluster.hosts}
    services = replace(state.status.services_health, workload=Workload(hosts=hosts, dead=frozenset({"m1"})))
    result = build_page(replace(state, status=replace(state.status, services_health=services)), NOW)
    assert ("m2, m3", "all", "deploys, rescheduling", "-") in result.outages


def test_recovered_host_stays_unreachable_until_the_next_full_check() -> None:
    """Its facts have not been collected yet."""
    healthy = six_hosts(NOW)
    assert healthy.diagnostics
    facts = {name: fact for name, fact in healthy.diagnostics.facts.items() if name != "w2"}
    recovered = replace(
        healthy, diagnostics=replace(healthy.diagnostics, facts=facts), host_readings={"w2": HostReading(NOW)}
    )
    assert [card.name for card in build_page(recovered, NOW).hosts if card.state is HostState.UNREACHABLE] == ["w2"]


def test_last_known_services_are_shown_without_a_quorum() -> None:
    """The page shows their age, and does not claim that none is running."""
    result = page("no-primary")
    assert [row.name for row in result.services] == ["api", "db", "web"]
    assert result.services_at == NOW - 95
    unknown = build_page(replace(CASES["no-primary"](NOW), services=None, services_at=0.0), NOW)
    assert (unknown.services, unknown.services_at) == ((), 0.0)


def test_unresponsive_consul_is_not_shown_as_healthy() -> None:
    """The last status was healthy and all hosts are reachable, but the next full check reaches no Consul server."""
    healthy = six_hosts(NOW)
    assert healthy.diagnostics
    health = replace(healthy.diagnostics.health, consul=ConsulStatus())
    unresponsive = replace(
        healthy, status_at=NOW - 60, services_at=NOW - 60, diagnostics=replace(healthy.diagnostics, health=health)
    )
    result = build_page(unresponsive, NOW)
    assert (result.level, result.services_at) == ("bad", NOW - 60)
    assert "No manager responds" in result.headline
    assert build_page(replace(unresponsive, status_at=NOW - 1), NOW).headline == "Healthy"


def test_check_that_began_before_the_loss_of_the_managers_proves_no_health():
    healthy = six_hosts(NOW)
    check = replace(healthy.diagnostics, now=NOW - 2, duration=45)
    lost = replace(healthy, status=ConsulStatus(), status_at=NOW - 40, services_at=NOW - 40, diagnostics=check)
    rows = build_page(replace(lost, services=healthy.status.services_health), NOW).services
    assert {row.level for row in rows} == {"off"}


def test_unmanaged_service_is_not_green_without_a_quorum():
    healthy = six_hosts(NOW)
    status = replace(healthy.status, leader=None, unmanaged_services={"legacy": (1, 1)})
    rows = build_page(replace(healthy, status=status, services_at=NOW - 40), NOW).services
    assert [row.level for row in rows if row.name == "legacy"] == ["off"]


def test_quorum_figure_shows_the_failure_tolerance() -> None:
    assert {f.name: (f.value, f.note) for f in page("thirty").figures}["quorum"] == (
        "5 of 5",
        "leader m2; tolerates 2 failures",
    )
    state = six_hosts(NOW)
    assert state.status
    members = {**state.status.members, "m3": False}
    figures = build_page(replace(state, status=replace(state.status, members=members)), NOW).figures
    assert [(f.value, f.note, f.level) for f in figures if f.name == "quorum"] == [
        ("2 of 3", "leader m2; tolerates no failure", "warn")
    ]


def test_degraded_services_are_listed_first() -> None:
    rows = page("one-dead").services
    assert [(row.name, row.state, row.count) for row in rows] == [
        ("api", ServiceState.DEGRADED, "1 of 2"),
        ("web", ServiceState.DEGRADED, "1 of 2"),
        ("db", ServiceState.HEALTHY, "1 of 1"),
    ]
    assert rows[0].places == (("w1", True, "passing"), ("w2", False, "is down"))


def test_traffic_column_is_shown_only_if_traffic_is_measured() -> None:
    assert not page("six").measured
    measured = build_page(replace(six_hosts(NOW), traffic={"web": Traffic(12.5, 0.1, 8.0, 40.0)}), NOW)
    assert measured.measured
    assert {row.name: row.traffic and row.traffic.requests for row in measured.services} == {
        "api": None,
        "db": None,
        "web": 12.5,
    }


def test_timeline_puts_each_event_in_its_lane() -> None:
    """The axis is the shortest that has enough events. Older events appear only in the list."""
    timeline = page("six").timeline
    assert timeline.ends - timeline.begins == 86_400
    lanes = {lane: [mark.text for mark in timeline.marks if mark.lane == lane] for lane in ("primary", "drills", "changes")}
    assert lanes["primary"] == ["m3 is primary, epoch 5", "m2 is primary, epoch 6", "m1 is primary, epoch 7"]
    assert lanes["drills"] == ["kill-service on web on w1: PASS", "kill-primary on m3: PASS"]
    assert [mark.failed for mark in timeline.marks if mark.lane == "changes"] == [False, False, False, True]
    assert all(0 <= mark.place <= 100 for mark in timeline.marks)
    assert timeline.failover
    assert timeline.failover.text == "m1 is primary, epoch 7"
    assert timeline.newest[-1].text == "stop-host on w2: FAIL"


def test_corrupt_event_does_not_hide_other_events() -> None:
    """An event without a time is outside every axis."""
    corrupt = logged_event(99, "{")
    assert len(build_page(replace(six_hosts(NOW), events=(corrupt,)), NOW).timeline.newest) == 8


@pytest.mark.parametrize(
    ("spec", "version"),
    [
        (make_spec(image="shop/web:4.12.0"), "4.12.0"),
        (make_spec(image="registry:5000/web"), "latest"),
        (None, ""),
        (make_spec(image="web@sha256:0123456789abcdef"), "01234567"),
        (make_spec(source_sha256="ab" * 32), "abababab"),
        (make_spec(revision="0123456789abcdef"), "01234567"),
    ],
)
def test_short_version_is_the_tag_or_a_digest_prefix(spec: ServiceSpec | None, version: str) -> None:
    assert short_version(spec) == version


def test_pause_is_a_note_and_not_a_problem() -> None:
    paused = six_hosts(NOW)
    assert paused.status
    health = replace(paused.status.services_health, paused={"all": "placement is paused until 14:00"})
    assert isinstance(health, ServicesHealth)
    result = build_page(replace(paused, status=replace(paused.status, services_health=health)), NOW)
    assert (result.level, result.notes) == ("ok", ("placement is paused until 14:00; inv resume",))


def test_stale_findings_are_a_warning() -> None:
    """The full check is failing, although Consul and the hosts still respond."""
    old = replace(six_hosts(NOW), diagnostics=six_hosts(NOW - 240).diagnostics, diagnostics_error="no space left")
    result = build_page(old, NOW)
    assert (result.level, result.headline) == ("warn", "findings may be out of date: the last full check was 4 minutes ago")
    assert "no space left" in result.notes[0]


def test_host_that_is_down_shows_no_running_instance() -> None:
    [card] = [card for card in page("one-dead").hosts if card.name == "w2"]
    assert {chip.state for chip in card.services} == {"host-down"}


def test_job_on_host_that_is_down_is_not_shown_as_running() -> None:
    state = six_hosts(NOW)
    assert state.status is not None
    job = ServiceHealth("report", 0, (), job=JobHealth("@daily", running_on="w2", since=NOW, host_down=True))
    status = replace(state.status, services_health=ServicesHealth((job,), "m1", 7))
    [row] = build_page(replace(state, status=status), NOW).services
    assert (row.level, row.state) == ("warn", ServiceState.JOB_HOST_DOWN)


def test_suspended_job_is_not_counted_as_unready() -> None:
    state = six_hosts(NOW)
    assert state.status
    health, request = state.status.services_health, OperatorRequest(since=0, requested_by="ann")
    overrides = (Override("report", OverrideKind.SUSPENDED, request),)
    services = (*health.services, ServiceHealth("report", 0, (), job=JobHealth("@daily"), overrides=overrides))
    status = replace(state.status, services_health=replace(health, services=services))
    result = build_page(replace(state, status=status), NOW)
    assert ServiceState.SUSPENDED in {row.state for row in result.services}
    assert [figure.level for figure in result.figures if figure.name == "services"] == ["ok"]


@pytest.mark.parametrize(("old_balancers", "shown"), [((), "no failover"), (("lb1",), "not protected")])
def test_standby_shows_the_protection_with_the_last_full_check(old_balancers: tuple[str, ...], shown: str) -> None:
    standby = StandbyHealth(app="shop", record=StandbyRecord(active="w1", standby="w2", volumes=("data",)), has_barrier=True)
    state = with_services(ServicesHealth(standbys=(standby,)), NOW)
    assert state.diagnostics
    health, checked = state.diagnostics.health, ServicesHealth(standbys=(replace(standby, old_balancers=old_balancers),))
    health = replace(health, consul=replace(health.consul, services_health=checked))
    page = build_page(replace(state, diagnostics=replace(state.diagnostics, health=health)), NOW)
    assert f'"writes">{shown}<' in "".join(render_parts(page, read_only=True).values())
