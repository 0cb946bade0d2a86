"""The three-cloud topology of `lab.up --clouds`: its Compose file, its status and the option."""

from __future__ import annotations

import ipaddress
from pathlib import Path
from typing import Any

import pytest
import yaml
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.lab import commands, compose, demo_services, engine, nodes
from fabfile.lab.os_releases import OsReleases

IMAGE = "nexus-lab-node:a"
FLAT: dict[str, Any] = yaml.safe_load(compose.render_compose(IMAGE))
CLOUDS: dict[str, Any] = yaml.safe_load(compose.render_compose(IMAGE, clouds=True))
SUBNETS = {name: network["ipam"]["config"][0]["subnet"] for name, network in CLOUDS["networks"].items()}
ROUTER = CLOUDS["services"][compose.ROUTER]


def test_subnets_are_distinct_and_reserved_for_testing() -> None:
    """198.19.0.0/16, the other half of the reserved range, is left for the mesh."""
    assert len({*SUBNETS.values(), compose.SUBNET}) == 4
    assert all(ipaddress.IPv4Network(net).subnet_of(ipaddress.IPv4Network("198.18.0.0/16")) for net in SUBNETS.values())


@pytest.mark.parametrize("name", FLAT["services"])
def test_node_differs_only_in_its_network(name: str) -> None:
    """It is in one cloud, and routes the other two through the router."""
    service = CLOUDS["services"][name]
    assert service == FLAT["services"][name] | {key: service[key] for key in ("networks", "command")}
    [(cloud, settings)] = service["networks"].items()
    assert ipaddress.ip_address(settings["ipv4_address"]) in ipaddress.ip_network(SUBNETS[cloud])
    router, firewall, *routes = service["command"][4:]
    assert router == ROUTER["networks"][cloud]["ipv4_address"]
    assert firewall == ("oracle" if name == "m2" else "none")
    assert set(routes) == set(SUBNETS.values()) - {SUBNETS[cloud]}


def test_router_joins_all_clouds_and_hides_the_third() -> None:
    assert list(ROUTER["networks"]) == list(SUBNETS)
    assert ROUTER["command"][4:6] == [f"{SUBNETS['cloud-a']},{SUBNETS['cloud-b']}", SUBNETS["cloud-c"]]
    assert "ports" not in ROUTER


def test_scripts_are_protected_from_variable_substitution() -> None:
    for service in CLOUDS["services"].values():
        assert "$" not in " ".join(service["command"]).replace("$$", "")


def test_status_follows_the_compose_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "find_engine", lambda _: None)
    assert not nodes.has_clouds(tmp_path)
    for clouds, address in ((False, "198.18.7.13"), (True, "198.18.13.13")):
        compose.compose_file(tmp_path).write_text(compose.render_compose(IMAGE, clouds=clouds))
        addresses = {node.name: node.cluster for node in nodes.status(tmp_path)}
        assert (addresses["m3"], compose.ROUTER in addresses) == (address, clouds)
        assert nodes.current_os_releases(tmp_path) == OsReleases()


def stub_lab(monkeypatch: pytest.MonkeyPatch, existing: str) -> list[bool]:
    """Pretend that the lab is "absent", "flat" or has "clouds". Returns the `clouds` argument of each `nodes.up`."""
    calls: list[bool] = []
    monkeypatch.setattr(nodes, "up", lambda _, **options: calls.append(options["clouds"]))
    monkeypatch.setattr(nodes, "current_os_releases", lambda: None if existing == "absent" else OsReleases())
    monkeypatch.setattr(nodes, "has_clouds", lambda: existing == "clouds")
    monkeypatch.setattr(demo_services, "ensure_demo_image", lambda _: None)
    monkeypatch.setattr(demo_services, "ensure_demo_secret", lambda: None)
    return calls


@pytest.mark.linux
@pytest.mark.parametrize(
    ("existing", "option", "expected"),
    [("absent", False, False), ("absent", True, True), ("flat", False, False), ("clouds", False, True)],
)
def test_up_keeps_the_topology_of_an_existing_lab(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], existing: str, option: bool, expected: bool
) -> None:
    calls = stub_lab(monkeypatch, existing)
    commands.up(Context(), clouds=option)
    assert calls == [expected]
    assert ("firewall_coexist: true" in capsys.readouterr().err) == expected


@pytest.mark.linux
def test_up_refuses_to_split_an_existing_lab(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    calls = stub_lab(monkeypatch, "flat")
    with pytest.raises(Exit):
        commands.up(Context(), clouds=True)
    assert "lab.down" in capsys.readouterr().err
    assert calls == []
