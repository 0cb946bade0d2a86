"""Imported services keep their ports, names and isolation, and are never more exposed than in the input."""

from __future__ import annotations

from typing import Any

import pytest

from fabfile.onboarding.importers.convert import convert_files
from fabfile.onboarding.importers.model import ProjectFiles

from .test_compose_meaning import lost
from .test_convert import import_compose, import_services, parse_result

IMAGE = {"image": "x"}


def test_ports_and_addresses_are_unchanged() -> None:
    env = {"QUEUE": "redis://My.Queue:6379", "CACHE_HOST": "fast"}
    redis = {"image": "redis:7", "expose": [6379]}
    services = {"My.Queue": redis, "cache": redis | {"container_name": "fast"}, "app": IMAGE | {"environment": env}}
    queue, cache, app = parse_result(result := import_services(**services))
    assert [(port.host, port.container) for port in (*queue.ports, *cache.ports)] == [(6379, 6379)] * 2
    assert (queue.aliases, cache.aliases, app.env, lost(result)) == (("my.queue",), ("fast",), env, [])


def test_every_name_is_kept() -> None:
    db = IMAGE | {"hostname": "db1", "container_name": "db", "networks": {"default": {"aliases": ["pg"]}}}
    result = import_services(app=IMAGE | {"links": ["db", "db:sql"]}, db=db)
    service = parse_result(result).service("db")
    assert (service.hostname, service.aliases, lost(result)) == ("db1", ("pg", "sql"), [])


def test_alias_of_two_services_is_reported() -> None:
    services = {name: IMAGE | {"networks": {name: {"aliases": ["db"]}}} for name in "ab"}
    assert lost(import_services(**services)) == ["aliases"]


def test_renamed_service_does_not_take_the_name_of_another() -> None:
    services = parse_result(import_services(**{"a.b": {"image": "dot"}, "a-b": {"image": "hyphen"}}))
    assert (len(services), services.service("a-b").image) == (2, "hyphen")


def test_different_networks_stay_different() -> None:
    names = ["a.b", "a-b", "A-B", "_", "1", "no", "Default", "default", "x" * 70, "x" * 71]
    services = {f"s{n}": IMAGE | {"networks": [name]} for n, name in enumerate(names)}
    result = import_services(**services, legacy=IMAGE | {"network_mode": "bridge"})
    assert (len({service.networks for service in parse_result(result)}), lost(result)) == (len(names) + 1, [])


@pytest.mark.parametrize(
    ("settings", "expected"),
    [(None, ("cluster", ("host_2",))), ({"external": True}, ("host", ())), ({"name": "web"}, ("cluster", ("web",)))],
)
def test_only_an_explicit_name_refers_to_a_network_outside_the_project(settings: Any, expected: Any) -> None:
    [web] = parse_result(import_compose({"networks": ["host"]}, networks={"host": settings}))
    assert (web.network, web.networks) == expected


@pytest.mark.parametrize("internal", [True, "${UNSET}"])
@pytest.mark.parametrize(("joined", "isolated"), [([], True), (["default", "front"], False)])
def test_internal_service_is_not_published(internal: Any, joined: list[str], isolated: bool) -> None:
    result = import_compose({"networks": joined, "ports": ["81:80", "80:82"]}, networks={"default": {"internal": internal}})
    [web] = parse_result(result, DOMAIN="a.org")
    assert (web.internal, lost(result)) == (isolated, [])
    assert (bool(web.tcp_ports()), bool(web.domain)) == (not isolated, not isolated)


@pytest.mark.parametrize("mode", ["none", "service:vpn", "${UNSET}"])
def test_service_without_a_network_of_its_own_gets_none(mode: str) -> None:
    result = import_compose({"network_mode": mode, "ports": ["80:80"], "container_name": "c"})
    [web] = parse_result(result)
    assert (web.network, web.ports, lost(result)) == ("none", (), [] if mode == "none" else ["network_mode"])


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (["192.168.1.5:9000:80"], [("192.168.1.5", 9000)]),
        ([{"target": 80, "published": 9000, "host_ip": "127.0.0.1"}], [("127.0.0.1", 9000)]),
        (["1:1", "2:2", "${IP:-10.0.0.1}:3:3"], [(None, 1), (None, 2), ("10.0.0.1", 3)]),
        (["5000-5150:5000-5150/udp"], [(None, port) for port in range(5000, 5151)]),
        (["${IP}:9000:9000", "127.0.0.1::81", "0:82"], []),
    ],
)
def test_published_port_keeps_its_address(entries: list[Any], expected: list[Any]) -> None:
    [web] = parse_result(result := import_compose({"ports": entries}))
    assert ([(port.address, port.host) for port in web.ports if port.public], lost(result)) == (expected, [])


@pytest.mark.parametrize("entry", ["10.0.0.1:80:80", "[fd00::1]:53:53/udp", "[::]:81:80", "22:22"])
def test_port_that_cannot_be_published_is_reported(entry: str) -> None:
    [web] = parse_result(result := import_compose({"ports": [entry]}))
    assert (web.domain, [port for port in web.ports if port.public], lost(result)) == (None, [], ["ports"])


def test_procfile_processes_share_a_port_number() -> None:
    services = parse_result(convert_files({"Procfile": "web: a -p $PORT\napi: b -p $PORT\n"}, ProjectFiles(), {}))
    assert [(service.network, service.port) for service in services] == [("cluster", 5000)] * 2
