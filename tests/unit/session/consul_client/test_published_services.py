"""Test reading the published services, and comparing them with services.yml."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.config.model.routes import ServiceRoute
from fabfile.config.model.service import Published, Service, Services, desired_routes, desired_services
from fabfile.config.model.service_diff import diff_services
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.consul_client.published_services import read_published_services
from fabfile.session.ssh.consul_http import HttpResponse
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode, to_data
from nexus_agents.protocol.network import DesiredHosts
from nexus_agents.protocol.spec import CheckKind, HealthCheck, Replicas, VolumeMount
from nexus_agents.protocol.volumes import VolumePlacement
from tests.support.consul.kv_entries import entry, to_api
from tests.support.samples.plans import published_applications

HEADERS = {"X-Consul-Index": "1"}
SOURCE = Path("/ops/services.yml")
NEW_VERSION, PLACEMENT = "new version: start-first", "placement"


def service(name: str, domain: str | None = None, **fields: Any) -> Service:
    if domain:
        fields["route"] = ServiceRoute(domain=domain)
    return Service(name=name, check=HealthCheck(kind=CheckKind.TCP), command=("run",), port=8080, **fields)


def services(*entries: Service) -> Services:
    return Services(entries, SOURCE)


WEB, API = service("web"), service("api")


def test_identical_services_have_no_diff() -> None:
    """Order and line numbers do not matter."""
    published = published_applications(services(WEB, API))
    assert diff_services(published, services(WEB, API)) == ()
    assert diff_services(published, services(API, service("web", line=7))) == ()


def test_empty_file_removes_all_services_of_its_application() -> None:
    published = published_applications(services(WEB, API))
    assert diff_services(published, replace(services(), app="shop")) == ()
    assert sorted(diff_services(published, services())) == ["- api", "- web"]


def test_all_services_are_new_if_none_are_published() -> None:
    """The order is that of the file."""
    assert diff_services(Published(), services(WEB, API)) == ("+ web", "+ api")


def test_empty_file_and_empty_cluster_have_no_diff() -> None:
    assert diff_services(Published(), services()) == ()


@pytest.mark.parametrize(
    ("changed", "summary"),
    [
        ({"env": {"A": "1"}}, NEW_VERSION),
        ({"user": "app"}, NEW_VERSION),
        ({"memory_mb": 64}, NEW_VERSION),
        ({"stop_timeout": 3.0}, NEW_VERSION),
        ({"cpu": 0.5}, NEW_VERSION),
        ({"replicas": Replicas(min=3, max=3)}, PLACEMENT),
        ({"replicas": Replicas(all=True, min=0, max=0)}, PLACEMENT),
        ({"replicas": Replicas(min=1, max=3, cpu=60)}, PLACEMENT),
        ({"labels": {"disk": "ssd"}}, PLACEMENT),
        ({"volumes": (VolumeMount(source="data", target="/x"),)}, "new version: stop-first because of volume data"),
        ({"volumes": (VolumeMount(source="/srv", target="/x"),)}, "new version: stop-first because of volume /srv"),
        ({"labels": {"disk": "ssd"}, "env": {"A": "1"}}, NEW_VERSION),
    ],
)
def test_diff_distinguishes_new_version_from_placement(changed: dict[str, Any], summary: str) -> None:
    """Only the replica count and the labels can change without replacing instances."""
    [line] = diff_services(published_applications(services(WEB, API)), services(service("web", **changed), API))
    keys = sorted({"env": "env.A", "memory_mb": "memory"}.get(key, key) for key in changed)
    assert line == f"~ web ({summary}); changed: {', '.join(keys)}"


@pytest.mark.parametrize(
    "changed", [{"path": "/shop"}, {"headers": {"X-A": "1"}}, {"timeout": 3.0}, {"domain": "b.example.org"}]
)
def test_route_only_change_is_reported(changed: dict[str, Any]) -> None:
    """No instance changes, but the routes must be published."""
    before = ServiceRoute(domain="example.org")
    after = replace(before, **changed)
    lines = diff_services(
        published_applications(services(service("web", route=before))), services(service("web", route=after))
    )
    assert {line.split()[1] for line in lines} == {"route"}


@pytest.mark.parametrize(
    ("before", "after", "line"),
    [
        ("a.test", "b.test", "~ web (its health check uses b.test)"),
        (None, "b.test", "~ web (its health check uses b.test)"),
        ("a.test", None, "~ web (its health check uses no domain)"),
    ],
)
def test_domain_change_updates_http_check_without_new_revision(before: str | None, after: str | None, line: str) -> None:
    """A TCP check does not use the domain."""
    first, second = (
        Service(
            name="web",
            check=HealthCheck(kind=CheckKind.HTTP, path="/"),
            command=("run",),
            port=80,
            route=ServiceRoute(domain=d) if d else None,
        )
        for d in (before, after)
    )
    lines = diff_services(published_applications(services(first)), services(second))
    assert [found for found in lines if found.split()[1] != "route"] == [line]
    assert first.revision == second.revision
    assert service("web", domain="a.test").spec().check_host is None


def test_diff_lists_added_then_changed_then_removed() -> None:
    before = services(WEB, service("old"))
    after = services(service("new"), service("web", env={"A": "1"}))
    assert diff_services(published_applications(before), after) == (
        "+ new",
        f"~ web ({NEW_VERSION}); changed: env.A",
        "- old",
    )


def test_spec_from_another_release_is_compared() -> None:
    """A missing or unknown key is a difference, not an error."""
    data, desired = to_data(WEB.spec()), services(service("web", labels={"disk": "ssd"}))

    def line(spec: dict[str, Any]) -> str:
        [difference] = diff_services(read({keys.DESIRED_SERVICES: {"services": {"web": spec}}}), desired)
        return difference

    del data["labels"]
    assert line(data) == f"~ web ({PLACEMENT}); changed: labels"
    assert line({**data, "future": 1}) == f"~ web ({PLACEMENT}); changed: future, labels"
    assert line({"name": "web", "revision": "r1"}).startswith(f"~ web ({NEW_VERSION})")


NAMES = st.sampled_from(["a", "b", "c"])
SERVICES = st.lists(
    st.builds(
        service,
        NAMES,
        env=st.sampled_from([{}, {"A": "1"}, {"A": "2"}]),
        labels=st.sampled_from([{}, {"disk": "ssd"}]),
        domain=st.sampled_from([None, "example.org"]),
        cpu=st.sampled_from([None, 0.1, 1 / 3, 2.0]),
    ),
    max_size=3,
    unique_by=lambda s: s.name,
).map(lambda entries: services(*entries))


@given(SERVICES, SERVICES)
def test_diff_has_one_line_per_changed_service(before: Services, after: Services) -> None:
    """The diff is empty exactly if the specs and routes are equal."""
    published = published_applications(before)
    lines = diff_services(published, after)
    assert (lines == ()) == (
        (desired_services(before), desired_routes(before)) == (desired_services(after), desired_routes(after))
    )
    old, new = {s.name: s for s in before}, {s.name: s for s in after}
    signs = {line.split()[1]: line[0] for line in lines if line.split()[1] != "route"}
    assert {n for n, sign in signs.items() if sign == "+"} == new.keys() - old.keys()
    assert {n for n, sign in signs.items() if sign == "-"} == old.keys() - new.keys()
    changed = {n for n in old.keys() & new.keys() if old[n].spec() != new[n].spec()}
    assert {n for n, sign in signs.items() if sign == "~"} == changed


@given(SERVICES, SERVICES)
def test_diff_is_empty_after_publishing(before: Services, after: Services) -> None:
    assert diff_services(published_applications(after), after) == ()
    assert diff_services(Published(), before) == tuple(f"+ {s.name}" for s in before)


def read(values: dict[str, Any], status: int = 200) -> Published | None:
    """Read from a server that has these KV values, and answers only one request."""
    results = [{"KV": to_api(entry(key, value))} for key, value in values.items()]
    responses = [HttpResponse(status, HEADERS, encode({"Results": results or None}))]
    http = SimpleNamespace(request=lambda *_: responses.pop())
    server: Any = SimpleNamespace(host=SimpleNamespace(name="m1"), token=None, is_disconnected=False, http=http)
    return read_published_services(KvStore([server]))


def test_hosts_are_read_without_a_request_of_their_own() -> None:
    hosts = DesiredHosts(range="10.77.0.0/16", hosts={})
    published = read({keys.DESIRED_HOSTS: hosts})
    assert published is not None
    assert (published.services, published.hosts) == ({}, hosts)


@pytest.mark.parametrize(
    "value",
    [
        "",
        "no json",
        "null",
        "3",
        "[1]",
        '"x"',
        '{"services": [1]}',
        "[" * 100_000,
    ],
)
def test_corrupt_published_value_reads_as_unknown(value: str) -> None:
    """A deploy then publishes again."""
    assert read({keys.DESIRED_SERVICES: value.encode()}) is None


@pytest.mark.parametrize(
    "damage", [1, {"port": "x"}, {"ports": [{"host": "x"}]}, {"labels": []}, {"ports": {"host": 1}}, {"env": {"A": 1}}]
)
def test_corrupt_spec_does_not_hide_other_services_or_volumes(damage: Any) -> None:
    """A deploy publishes it again."""
    desired = services(WEB, service("db"))
    value = to_data(desired_services(desired))
    value["services"]["db"] = value["services"]["db"] | damage if isinstance(damage, dict) else damage
    published = read({keys.DESIRED_SERVICES: value, keys.VOLUMES.of("data"): VolumePlacement(host="w1")})
    assert published == Published(
        services={"web": WEB.spec()}, routes=(), volume_hosts={"data": "w1"}, unreadable={"db": "default"}
    )
    assert diff_services(published, desired) == ("+ db",)
    assert diff_services(published, services(WEB)) == ("- db",)


def test_corrupt_anonymous_volumes_do_not_hide_services_or_volumes() -> None:
    """They only cause a warning, but a deploy needs the volumes' hosts to refuse a change of role."""
    db = service("db", volumes=(VolumeMount(source="data", target="/x"),))
    stored = {
        keys.DESIRED_SERVICES: desired_services(services(replace(db, image="db:1", command=None))),
        keys.VOLUMES.of("data"): VolumePlacement(host="w1"),
        keys.ANONYMOUS_VOLUMES: b"no json",
    }
    published = read(stored)
    assert published is not None
    assert (list(published.services), published.volume_hosts, published.anonymous_volumes) == (["db"], {"data": "w1"}, {})


def test_published_services_round_trip() -> None:
    """A missing key means that nothing was published. A failed request means unknown."""
    published = desired_services(services(WEB, service("cron")))
    assert read({keys.DESIRED_SERVICES: published}) == Published(services=published.services, routes=())
    assert (read({}), read({}, status=403)) == (Published(routes=()), None)


def test_removed_basic_auth_is_reported_alongside_other_changes() -> None:
    """It must be visible next to a new version, and when the route moves to another domain."""
    before = services(service("web", route=ServiceRoute(domain="a.test", basic_auth={"me": "PW"})))
    published = read({keys.DESIRED_SERVICES: desired_services(before), keys.ROUTES: desired_routes(before)})
    opened = diff_services(published, services(service("web", domain="a.test", env={"A": "hidden"})))
    assert opened == (f"~ web ({NEW_VERSION}); changed: env.A", "~ route a.test/ of web: basic_auth removed")
    moved = diff_services(published, services(service("web", domain="b.test")))
    assert moved == ("- route a.test/ of web, with basic_auth", "+ route b.test/ of web, open to everyone")
