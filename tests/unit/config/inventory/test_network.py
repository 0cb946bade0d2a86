"""Tests for the keys of hosts.yml that configure the cluster network."""

from __future__ import annotations

import json

import pytest

from fabfile.config.model.network import DEFAULT_RANGE, LAB_RANGE, host_address, host_capacity, subnet_of
from tests.unit.config.inventory.test_parser import M1, cluster, host_errors, parse_errors


def test_default_range_depends_on_whether_the_cluster_is_the_lab() -> None:
    assert cluster().network == DEFAULT_RANGE
    assert cluster(hosts={"m1": M1 | {"ssh": "127.0.7.1"}}).network == LAB_RANGE


@pytest.mark.parametrize("text", ["10.0.0.0/8", "172.20.0.0/16", "192.168.16.0/20", "100.64.0.0/12", "198.19.0.0/16"])
def test_private_range_is_accepted(text: str) -> None:
    assert cluster(network_range=text).network == text


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("10.77.0.1/16", "is not an IPv4 network"),
        ("fd00::/48", "is not an IPv4 network"),
        ("mesh", "is not an IPv4 network"),
        ("8.8.0.0/16", "is not inside a private range"),
        ("10.0.0.0/7", "is not inside a private range"),
        ("127.0.0.0/16", "is not inside a private range"),
        ("10.77.0.0/21", "is too small"),
        ("10.77.0.0", "is too small"),
    ],
)
def test_invalid_range_is_rejected(text: str, problem: str) -> None:
    [error] = parse_errors(json.dumps({"cluster": "c", "hosts": {"m1": M1}, "network_range": text}))
    assert "network_range: " in error
    assert problem in error


@pytest.mark.parametrize(
    ("network", "capacity", "last_subnet"),
    [
        ("10.77.0.0/16", 239, "10.77.239.0/24"),
        ("192.168.16.0/20", 14, "192.168.30.0/24"),
        ("10.72.0.0/13", 1919, "10.79.127.0/24"),
    ],
)
def test_last_host_is_below_the_reserved_sixteenth(network: str, capacity: int, last_subnet: str) -> None:
    assert host_capacity(network) == capacity
    assert subnet_of(host_address(network, capacity)) == last_subnet


@pytest.mark.parametrize("text", ["2001:db8::1", "[2001:db8::1]", "2001:DB8:0:0:0:0:0:1"])
def test_ipv6_advertise_is_normalized(text: str) -> None:
    assert cluster(hosts={"m1": M1 | {"advertise": text}}).hosts[0].advertise == "2001:db8::1"


@pytest.mark.parametrize("text", ["::", "::1", "ff02::1", "::ffff:192.0.2.1", "fe80::1%eth0", "w1.example.org"])
def test_unusable_advertise_is_rejected(text: str) -> None:
    [error] = host_errors(advertise=text)
    assert error.startswith("advertise: ")
