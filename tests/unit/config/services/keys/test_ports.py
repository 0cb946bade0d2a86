"""Tests for `ports` and `publish` in services.yml."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Published, Service, Services
from fabfile.config.model.service_diff import diff_services
from fabfile.config.services import parser
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.spec import PortMapping, PortProtocol
from tests.support.samples.cluster import as_published

IMAGE = {"image": "x"}


def parse(text: str) -> Services:
    return parser.parse_services(text, Path("services.yml"))


def service(entry: dict[str, Any]) -> Service:
    return parse(json.dumps({"services": {"web": entry}})).service("web")


def parse_errors(**entries: dict[str, Any]) -> list[str]:
    with pytest.raises(InputError) as caught:
        parse(json.dumps({"services": entries}))
    return [error.removeprefix("services.yml:1: services.") for error in caught.value.problems]


def test_every_port_syntax_is_parsed() -> None:
    """The host port comes first and ranges are expanded. YAML reads 2222:22 as a number, so its spelling is used."""
    text = "services: {a: {image: x, ports: [9000, 5679:80, 6000-6001:7000-7001/udp], publish: [2222:22, '51820/udp']}}"
    assert parse(text).service("a").ports == (
        PortMapping(host=9000, container=9000),
        PortMapping(host=5679, container=80),
        PortMapping(host=6000, container=7000, protocol=PortProtocol.UDP),
        PortMapping(host=6001, container=7001, protocol=PortProtocol.UDP),
        PortMapping(host=2222, container=22, public=True),
        PortMapping(host=51820, container=51820, protocol=PortProtocol.UDP, public=True),
    )


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("9-8", "9-8 is a range that ends before it starts"),
        ("1000-1100", "1000-1100 is a range of more than 100 ports"),
        ("5-6:4", "5-6:4 maps a range of 2 to a range of 1; the port counts must match"),
        (0, "0 includes 0, which is out of range (1-65535)"),
        ("9:70000", "9:70000 includes 70000, which is out of range (1-65535)"),
        ("1\n", '"1\\n" is not a port such as 9000'),
        ("1/sctp", "1/sctp is not a port such as 9000"),
        ("١:١", '"١:١" is not a port such as 9000'),
        ("$PORT", '"$PORT" is not a port such as 9000'),
        (1.5, "1.5 is not a port such as 9000"),
        (True, "true is not a port such as 9000"),
        (None, "is empty and is not a port"),
    ],
)
@pytest.mark.parametrize("key", ["ports", "publish"])
def test_invalid_port_is_refused(key: str, value: object, expected: str) -> None:
    (error,) = parse_errors(web=IMAGE | {key: [7, value]})
    assert error.startswith(f"web.{key}[1]: {expected}")


def test_single_port_outside_list_is_refused() -> None:
    assert parse_errors(web=IMAGE | {"publish": 25}) == ['web.publish: 25 is not a list of ports, such as [9000, "2222:22"]']


@pytest.mark.parametrize("port", [22, 80, 443, 2019, 8300, 8301, 8302, 8303, 8304, 8305, 8500, 8600])
def test_port_is_reserved_only_on_the_hosts(port: int) -> None:
    assert service({"command": "run", "port": port}).tcp_ports() == {}
    assert service({"command": "run", "publish": [f"7:{port}"]}).tcp_ports() == {7: "publish"}
    for settings in ({"publish": [port]}, {"network": "host", "port": port}, {"network": "host", "ports": [port]}):
        (error,) = parse_errors(web=IMAGE | settings)
        assert f"port {port} of the hosts is reserved" in error


def test_published_port_can_be_limited() -> None:
    entry = {"port": "192.0.2.1:53:5353/udp", "allow_from": ["203.0.113.7"], "via": "loadbalancers"}
    limited, unlimited = service(IMAGE | {"publish": [entry, "0.0.0.0:25:25"]}).ports
    assert (limited.host, limited.container, limited.protocol) == (53, 5353, "udp")
    assert (limited.address, limited.allow_from, limited.on_balancers) == ("192.0.2.1", ("203.0.113.7/32",), True)
    assert unlimited == PortMapping(host=25, container=25, public=True)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"ports": ["127.0.0.1:1:1"]}, "ports[0]: 127.0.0.1:1:1 includes a bind address"),
        ({"ports": [{"port": 1}]}, "ports[0]: a mapping is not a port"),
        ({"publish": ["[::1]:1:1"]}, 'publish[0]: "[::1]:1:1" has an IPv6 bind address'),
        ({"publish": ["1.2.3:1:1"]}, "publish[0]: 1.2.3:1:1 has an invalid bind address"),
        ({"publish": [{"via": "workers"}]}, "publish[0].port: is required"),
        ({"publish": [{"port": 1, "via": "all"}]}, "publish[0].via: all is not"),
        ({"publish": [{"port": 1, "allow_form": []}]}, "publish[0].allow_form: unknown key; did you mean allow_from?"),
        ({"publish": [{"port": 1, "allow_from": []}]}, "publish[0].allow_from: "),
        ({"publish": [{"port": 1, "allow_from": ["fd00::/8"]}]}, "publish[0].allow_from[0]: fd00::/8 is an IPv6 network"),
        ({"publish": ["2222:22"], "network": "host"}, "publish[0]: maps to a different port"),
        ({"publish": [1, "127.0.0.1:1:2"]}, "publish[1]: 1 is already listed in publish"),
        ({"port": 9, "ports": ["9:10"]}, "ports[0]: 9 is already listed in port"),
    ],
)
def test_impossible_entry_is_refused(settings: dict[str, Any], expected: str) -> None:
    (error,) = parse_errors(web=IMAGE | settings)
    assert error.startswith(f"web.{expected}")


@pytest.mark.parametrize(
    ("a", "b", "conflicts"),
    [
        ({"port": 9}, {"port": 9}, False),
        ({"port": 9}, {"publish": [9]}, False),
        ({"ports": [9]}, {"port": 9, "network": "host"}, False),
        ({"publish": [9]}, {"publish": ["9/udp"]}, False),
        ({"publish": ["192.0.2.1:9"]}, {"publish": ["192.0.2.2:9"]}, False),
        ({"publish": ["192.0.2.1:9"]}, {"publish": ["192.0.2.1:9:10"]}, True),
        ({"publish": ["192.0.2.1:9"]}, {"publish": ["5-15"]}, True),
        ({"publish": [9]}, {"publish": [{"port": 9, "via": "loadbalancers"}]}, True),
        ({"publish": ["192.0.2.1:9"]}, {"port": 9, "network": "host"}, True),
        ({"ports": [9], "network": "host"}, {"port": 9, "network": "host"}, True),
    ],
)
def test_services_conflict_only_on_the_same_host_address(a: dict[str, Any], b: dict[str, Any], conflicts: bool) -> None:
    if conflicts:
        (error,) = parse_errors(a=IMAGE | a, b=IMAGE | b)
        assert "9 is already used by a" in error
    else:
        assert len(parse(json.dumps({"services": {"a": IMAGE | a, "b": IMAGE | b}}))) == 2


def test_route_to_published_port_leads_to_its_target() -> None:
    web = service(IMAGE | {"publish": ["9000:80"], "routes": [{"domain": "a.org", "port": 9000}]})
    assert PortMapping(host=9000, container=80) in web.ports


def test_main_port_may_be_published() -> None:
    """A game server is checked on the port that its players use."""
    assert service(IMAGE | {"port": 25565, "publish": [25565]}).ports == (
        PortMapping(host=25565, container=25565, public=True),
    )
    assert service(IMAGE | {"port": 8080, "target_port": 80, "publish": ["8080:80"]}).ports[0].container == 80
    assert parse_errors(web=IMAGE | {"port": 8080, "target_port": 80, "publish": [8080]}) == [
        'web.publish[0]: leads to port 8080 of the container, but target_port is 80; use "8080:80"'
    ]


def test_published_port_does_not_make_updates_stop_first() -> None:
    assert service(IMAGE | {"publish": [25]}).spec().in_place is False
    assert service(IMAGE | {"publish": [{"port": 25, "via": "loadbalancers"}]}).spec().in_place is False
    assert {"in_place", "ports"} & to_data(service(IMAGE | {"port": 80 + 8000}).spec()).keys() == set()
    assert "in_place" not in to_data(service(IMAGE | {"ports": [25]}).spec())
    assert service(IMAGE | {"ports": [25]}).revision != service(IMAGE).revision


def test_diff_lists_only_newly_published_ports() -> None:

    def diff_lines(before: dict[str, Any] | None, after: dict[str, Any]) -> tuple[str, ...]:
        published = as_published(parse(json.dumps({"services": {"git": before}}))) if before else Published()
        changes = diff_services(published, parse(json.dumps({"services": {"git": after}})))
        return tuple(line.partition("; changed: ")[0] for line in changes)

    public = IMAGE | {"ports": [9000], "publish": ["2222:22", "6000-6003/udp"]}
    new_version = "~ git (new version: start-first)"
    assert diff_lines(None, public) == ("+ git: opens 2222/tcp, 6000-6003/udp to everyone",)
    assert diff_lines(IMAGE, public) == (f"{new_version}: opens 2222/tcp, 6000-6003/udp to everyone",)
    assert diff_lines(public, public | {"publish": ["2222:22", "6000-6004/udp"]}) == (
        f"{new_version}: opens 6004/udp to everyone",
    )
    limited = IMAGE | {"publish": [{"port": 25, "allow_from": ["192.0.2.0/24"]}, "127.0.0.1:26"]}
    assert diff_lines(None, limited) == ("+ git: opens 25/tcp to 192.0.2.0/24 and 26/tcp at 127.0.0.1",)
    assert diff_lines(limited, IMAGE | {"publish": [25]}) == (f"{new_version}: opens 25/tcp to everyone",)
    assert diff_lines(public, public | {"env": {"A": "b"}}) == (new_version,)
