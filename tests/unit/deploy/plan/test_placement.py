"""Tests for what a plan publishes about the size of hosts, and what it refuses or points out as a result."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.application import with_application
from fabfile.config.model.handover import plan_handover
from fabfile.config.model.service import Published, Services
from fabfile.config.placement.capacity import Workload
from fabfile.config.services.parser import parse_services
from fabfile.deploy.plan import placement
from fabfile.deploy.plan.diff import diff_host
from fabfile.deploy.plan.hosts import desired_hosts, diff_hosts, with_published_roles
from fabfile.deploy.plan.model import DeployPlan
from fabfile.deploy.plan.placement import check_placement
from fabfile.deploy.plan.planner import published_after
from fabfile.deploy.steps.handover import StartHandover, fit_handover
from fabfile.deploy.views import plan_json, plan_lines, summary_lines
from fabfile.session.facts.manifest import Manifest
from nexus_agents.protocol.capacity import allocatable_mb
from nexus_agents.protocol.network import DesiredHosts
from tests.support.samples.cluster import ADDRESSES, CLUSTER, SECRETS, as_published, bare_facts
from tests.support.samples.plans import application_plan, cluster_plan, deploy_plan
from tests.support.samples.workloads import running

GIB = 1 << 20  # in kB


def make_plan(*keys: str, version: int = 1, w1_kb: int = 24 * GIB) -> DeployPlan:
    """Plan the service `web`. The worker w1 is arm64, and the workers mw1 and all1 are amd64 with 1 GiB."""
    text = "\n    ".join(("services:\n  web:", f"image: web:{version}", *keys))
    facts = {host.name: bare_facts(memory_kb=GIB) for host in CLUSTER.hosts}
    facts["w1"] = bare_facts(memory_kb=w1_kb, machine="aarch64")
    plans = {name: diff_host(name, Manifest(), fact) for name, fact in facts.items()}
    services = parse_services(text, Path("services.yml"))
    return deploy_plan(cluster_plan(facts, plans), application_plan(services))


def hosts_of(plan: DeployPlan, published: DesiredHosts | None = None) -> DesiredHosts:
    assert plan.hosts
    return plan.hosts.hosts_to_publish(published)


def services_of(plan: DeployPlan) -> Services:
    assert plan.application
    return plan.application.services


def deployed(plan: DeployPlan) -> tuple[Published, Workload]:
    hosts, services = hosts_of(plan), services_of(plan)
    return as_published(services, hosts=hosts), running(*(s.spec() for s in services), hosts=hosts.hosts)


def check(plan: DeployPlan, published: Published, current: Workload | None) -> tuple[str, ...]:
    after = published_after(plan.hosts, published) if plan.hosts else published
    after = with_application(after, plan.application.after) if plan.application else after
    return check_placement(replace(plan, observed=replace(plan.observed, published=published)), after, current)


def with_architectures(plan: DeployPlan, *names: str) -> DeployPlan:
    entries = tuple(replace(service, architectures=names) for service in services_of(plan))
    return replace(plan, application=application_plan(replace(services_of(plan), entries=entries)))


def test_published_size_follows_a_resize_but_not_a_reboot() -> None:
    published = hosts_of(make_plan())
    w1 = published.hosts["w1"]
    assert (w1.architecture, w1.allocatable_mb) == ("arm64", allocatable_mb(24 * 1024, ["worker"]))
    assert hosts_of(make_plan(w1_kb=24 * GIB - 9000), published) == published
    [change] = diff_hosts(published, hosts_of(make_plan(w1_kb=12 * GIB), published))
    assert f"{allocatable_mb(12 * 1024, ['worker'])} MiB" in change


def test_service_that_fits_gets_no_note() -> None:
    keys = ("memory: 200M", "replicas: 5")
    assert check(make_plan(*keys, version=2), *deployed(make_plan(*keys))) == ()


def test_refusal_has_the_line_and_the_numbers() -> None:
    with pytest.raises(InputError) as caught:
        check(make_plan("memory: 200G"), Published(), Workload())
    [problem] = caught.value.problems
    for part in ("services.yml:4", "204800 MiB", "w1", f"{allocatable_mb(24 * 1024, ['worker'])} MiB"):
        assert part in problem


@pytest.mark.parametrize(
    "keys",
    [
        ("memory: 200G",),
        ("memory: 10G", "replicas: 3"),
        ("memory: 2G", "replicas: all"),
        ("memory: 200G", "schedule: '0 3 * * *'"),
        ("memory: 200G", "volumes: [data:/data]"),
    ],
    ids=" ".join,
)
def test_change_that_does_not_fit_is_refused(keys: tuple[str, ...]) -> None:
    with pytest.raises(InputError, match="does not fit"):
        check(make_plan(*keys), *deployed(make_plan("memory: 10G")))


def test_service_must_fit_on_the_host_of_its_volume() -> None:
    with pytest.raises(InputError, match="all1"):
        check(make_plan("memory: 2G", "volumes: [d:/data]"), Published(), Workload(volume_hosts={"d": "all1"}))


def test_stop_first_is_shown_in_every_form_of_the_plan() -> None:
    plan = make_plan("memory: 20G", version=2)
    [note] = check(plan, *deployed(make_plan("memory: 20G")))
    assert "stop-first" in note
    plan = replace(plan, placement_notes=(note,))
    assert f"  {note}" in set(plan_lines(plan, diffs=False)) & set(summary_lines(plan))
    assert plan_json(plan)["placement"] == [note]


def test_outage_does_not_block_a_deploy() -> None:
    published, workload = deployed(make_plan())
    failover, note = check(make_plan("memory: 2G"), published, replace(workload, dead=frozenset({"w1"})))
    assert "if w1 fails, web would stop" in failover
    assert "will wait" in note
    assert check(make_plan("memory: 200G"), Published(), None) == ()


def test_host_that_is_deployed_later_counts() -> None:
    plan = make_plan("memory: 2G")
    assert plan.hosts
    only_mw1 = replace(plan.hosts, host_plans={"mw1": plan.hosts.host_plans["mw1"]})
    [note] = check(replace(plan, hosts=only_mw1), Published(), Workload())
    assert "will wait" in note


def test_existing_shortage_does_not_block_a_new_version() -> None:
    keys = ("memory: 10G", "replicas: 3")
    assert any("will wait" in note for note in check(make_plan(*keys, version=2), *deployed(make_plan(*keys))))


@pytest.mark.parametrize("has_file", [True, False])
def test_overcommitted_host_is_reported_but_not_refused(has_file: bool) -> None:
    plan = make_plan("memory: 20G", w1_kb=2 * GIB)
    [note] = check(plan if has_file else replace(plan, application=None), *deployed(make_plan("memory: 20G")))
    assert "w1" in note
    assert "20480 MiB" in note


def test_architecture_can_remove_failover_or_every_worker() -> None:
    assert check(with_architectures(make_plan(), "amd64"), Published(), Workload()) == ()
    [note] = check(with_architectures(make_plan(), "arm64"), Published(), Workload())
    assert "if w1 fails, web would stop" in note
    with pytest.raises(InputError, match="armv7"):
        check(with_architectures(make_plan(), "armv7"), Published(), Workload())


def test_memory_that_removes_failover_is_pointed_out_once() -> None:
    plan = make_plan("memory: 1G", "replicas: 3")
    for before in (deployed(make_plan("memory: 128M", "replicas: 3")), (Published(), Workload())):
        [note] = check(plan, *before)
        assert all(part in note for part in ("if w1 fails, web would stop", "1024 MiB", "w1"))
    assert check(plan, *deployed(plan)) == ()


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (("replicas: 1",), "web would pause"),
        (("volumes: [data:/data]",), "the volume data"),
        (("replicas: 2", "labels: {host: w1}"), "if w1 fails, web would stop"),
    ],
)
def test_plan_mentions_only_what_it_makes_worse(keys: tuple[str, ...], expected: str) -> None:
    safe, worse = make_plan("replicas: 2"), make_plan(*keys)
    [note] = check(worse, *deployed(safe))
    assert expected in note
    assert check(make_plan(*keys, version=2), *deployed(worse)) == ()
    assert check(safe, *deployed(worse)) == ()


def test_outage_of_an_architecture_does_not_block_a_new_build() -> None:
    keys = ("memory: 400M", "replicas: 3")
    published, workload = deployed(with_architectures(make_plan(*keys), "amd64", "arm64"))
    plan = with_architectures(make_plan(*keys, "build: .", version=2), "amd64")
    facts = {name: fact for name, fact in plan.observed.facts.items() if name != "w1"}
    plan = deploy_plan(cluster_plan(facts, {}), plan.application)
    assert any("will wait" in note for note in check(plan, published, replace(workload, dead=frozenset({"w1"}))))


@pytest.mark.parametrize(("w1_kb", "is_noted"), [(24 * GIB, False), (12 * GIB, True)])
def test_update_whose_revert_would_not_fit_is_pointed_out(w1_kb: int, is_noted: bool) -> None:
    notes = check(make_plan("memory: 2G", w1_kb=w1_kb), *deployed(make_plan("memory: 20G")))
    assert any("revert" in note and "20480 MiB" in note for note in notes) == is_noted


def test_new_or_lower_limit_on_services_without_memory_is_pointed_out() -> None:
    published, workload = deployed(make_plan())
    assert check(make_plan(), published, workload) == ()
    for plan, before in ((make_plan(), replace(published, hosts=None)), (make_plan(w1_kb=GIB // 2), published)):
        [note] = check(plan, before, workload)
        assert all(part in note for part in ("w1", "web", f"{hosts_of(plan).hosts['w1'].allocatable_mb} MiB"))


@pytest.mark.parametrize(("memory", "overlaps"), [("2G", True), ("16G", False)])
def test_renamed_service_overlaps_only_if_both_fit(memory: str, overlaps: bool) -> None:
    """Otherwise the new service would wait forever for the memory of the old one."""
    keys = ("port: 8000", "domain: a.test", f"memory: {memory}")
    old = make_plan(*keys)
    published, workload = deployed(old)
    new = application_plan(
        parse_services("\n    ".join(("services:\n  site:", "image: web:1", *keys)), Path("services.yml"))
    )
    assert old.application
    new = new.with_steps(StartHandover(plan_handover(old.application.after, new.after)))
    fitted = fit_handover(new, with_application(published, new.after), workload)
    assert (fitted.step(StartHandover).handover.interim is not None) == overlaps
    assert any("is down until site" in line for line in summary_lines(deploy_plan(None, fitted))) != overlaps


def test_application_flow_ignores_roles_and_labels_that_are_not_deployed() -> None:
    """Otherwise a host would get the secrets of services that it may not run."""
    published = desired_hosts(CLUSTER, SECRETS, ADDRESSES, {}, None)
    edited = tuple(replace(host, roles=("worker",), labels={"zone": "c"}) for host in CLUSTER.hosts)
    assert with_published_roles(replace(CLUSTER, hosts=edited), published) == CLUSTER


def test_current_outages_are_not_predicted_if_the_plan_leaves_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(placement, "predict_outages", predict := Mock(wraps=placement.predict_outages))
    assert check(make_plan("replicas: 2", version=2), *deployed(make_plan("replicas: 2"))) == ()
    assert predict.call_count == 1
