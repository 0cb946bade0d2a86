"""Test how deploys and restores treat stops and maintenance pages, and where a service without instances runs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.application import application_in, with_application
from fabfile.config.model.service import Published
from fabfile.config.placement.capacity import Workload
from fabfile.deploy.delivery.application_build import ApplicationBuild
from fabfile.deploy.plan.model import ApplicationPlan, Supply
from fabfile.deploy.prepare_application import plan_application
from fabfile.deploy.publish import ApplicationChange, plan_writes
from fabfile.deploy.steps.handover import StartHandover
from fabfile.deploy.views import plan_json, plan_lines
from fabfile.health.endpoints import endpoint_lines
from fabfile.operations.cluster.restore_plan import merge_keys
from fabfile.operations.services.changes import with_maintenance
from fabfile.operations.services.one_off import choose_worker
from fabfile.session.consul_client.kv import Delete
from fabfile.session.consul_client.published_services import parse_published
from nexus_agents.protocol import keys
from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.hosts import OperatorRequest
from nexus_agents.protocol.routes import RouteTable
from nexus_agents.protocol.spec import DesiredServices, VolumeMount
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec
from tests.support.samples.cluster import CLUSTER, SECRETS
from tests.support.samples.network_services import HOSTS
from tests.support.samples.plans import deploy_plan, no_databases, parse_application, published_applications

WEB = {"image": "web:1", "port": 80, "domain": "a.test"}
REQUEST = OperatorRequest(since=1_800_000_000, requested_by="ann@laptop")
OPEN = published_applications(parse_application("shop", web=WEB))
CLOSED = replace(
    with_application(OPEN, with_maintenance(application_in(OPEN, "shop"), "shop_web", REQUEST, "<p>")),
    stops={"shop_web": REQUEST},
)


def plan(**services: Any) -> ApplicationPlan:
    parsed = parse_application("shop", **services)
    return plan_application(
        CLUSTER,
        ApplicationBuild(parsed),
        no_databases(CLOSED, SECRETS),
        facts={},
        record=ApplicationRecord(),
        supply=Supply(),
    )


def test_plan_without_changes_shows_the_overrides() -> None:
    deploy = deploy_plan(application=plan(web=WEB))
    deploy = replace(deploy, observed=replace(deploy.observed, published=CLOSED))
    assert not deploy.has_changes
    assert sum("ann@laptop" in line for line in plan_lines(deploy, diffs=False)) == 2
    common = {"service": "shop_web", "since": REQUEST.since, "requested_by": "ann@laptop"}
    assert plan_json(deploy)["overrides"] == [
        common | {"kind": "stopped", "end_command": "service.start shop_web"},
        common | {"kind": "maintenance", "end_command": "service.maintenance shop_web off"},
    ]


@pytest.mark.parametrize("services", [{"web": WEB | {"domain": "b.test", "maintenance": False}}, {"renamed": WEB}])
def test_page_follows_its_service_and_its_url(services: dict[str, Any]) -> None:
    planned = plan(**services)
    for state in (planned.after, planned.step(StartHandover).handover.interim or planned.after):
        assert [route.maintenance for route in state.routes] == ["<p>"]


@pytest.mark.parametrize("name", ["web", "other"])
def test_only_removal_ends_a_stop(name: str) -> None:
    planned = plan(**{name: WEB | {"image": "web:2"}})
    writes = plan_writes(CLOSED, {}, ApplicationChange(before=planned.before, after=planned.after), 0)
    assert (Delete(keys.STOPS + "shop_web") in writes) == (name == "other")


def stored(published: Published) -> dict[str, bytes]:
    return {
        keys.DESIRED_SERVICES: encode(DesiredServices(services=published.services)),
        keys.ROUTES: encode(RouteTable(routes=published.routes)),
        **{keys.STOPS + name: encode(request) for name, request in published.stops.items()},
    }


@pytest.mark.parametrize(("current", "snapshot"), [(OPEN, CLOSED), (CLOSED, OPEN), (None, CLOSED)])
def test_restore_keeps_the_current_overrides_except_on_new_managers(current: Published | None, snapshot: Published) -> None:
    restored = parse_published(
        kv_view(merge_keys(kv_view(stored(current) if current else {}), kv_view(stored(snapshot)), {}))
    )
    assert restored == (current or snapshot)


def test_run_uses_only_the_host_of_the_volume() -> None:
    spec = make_spec(volumes=(VolumeMount(source="data", target="/data"),))
    workload = Workload(hosts=dict.fromkeys(("w1", "w2"), HOSTS.hosts["m1"]), volume_hosts={"data": "w2"})
    assert (choose_worker(workload, spec, ""), choose_worker(workload, make_spec(), "")) == ("w2", "w1")
    for state, requested in ((workload, "w1"), (replace(workload, dead=frozenset({"w2"})), "")):
        with pytest.raises(InputError, match="needs w2"):
            choose_worker(state, spec, requested)


def test_run_never_guesses_the_worker_of_a_host_path() -> None:
    spec = make_spec(volumes=(VolumeMount(source="/srv/data", target="/data"),))
    workload = Workload(hosts=dict.fromkeys(("w1", "w2"), HOSTS.hosts["m1"]))
    assert choose_worker(workload, replace(spec, labels={"host": "w2"}), "") == choose_worker(workload, spec, "w2") == "w2"
    with pytest.raises(InputError, match="different data"):
        choose_worker(workload, spec, "")


def test_deploy_marks_a_url_that_stays_in_maintenance() -> None:
    planned = plan(web=WEB, api=WEB | {"domain": "b.test"})
    lines = endpoint_lines(CLUSTER, planned.services, planned.after.routes)
    assert {line.split()[0]: "maintenance" in line for line in lines} == {"shop_web": True, "shop_api": False}
