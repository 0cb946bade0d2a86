"""Tests that the host of a service's volume stays eligible for the service when labels change.

That host still needs the service's secrets, open ports, source and image.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.config.model.cluster import Host
from fabfile.config.model.service import Published
from fabfile.config.services.parser import parse_services
from fabfile.deploy.delivery.model import describe_host, eligible_hosts, is_eligible_host, with_source_digests
from fabfile.deploy.delivery.plan import catalog_of
from nexus_agents.protocol.delivery import list_needs
from tests.support.samples.cluster import bare_facts

DB = "services: {db: {image: x, volumes: ['data:/d'], publish: [5432], labels: {disk: ssd}}}"


@pytest.mark.parametrize(
    ("host", "volume_hosts", "allowed"),
    [
        (Host("w1", "w1", ("worker",), labels={"disk": "ssd"}), {}, True),
        (Host("w1", "w1", ("worker",)), {}, False),
        (Host("w1", "w1", ("worker",)), {"data": "w1"}, True),
        (Host("w1", "w1", ("worker",)), {"data": "w2", "other": "w1"}, False),
        (Host("m1", "m1", ("manager",), labels={"disk": "ssd"}), {"data": "m1"}, False),
    ],
)
def test_volume_host_may_run_service_without_labels(host: Host, volume_hosts: dict[str, str], allowed: bool) -> None:
    """The service's published ports are open wherever it may run."""
    spec = parse_services(DB, Path("services.yml")).service("db").spec()
    assert is_eligible_host(spec, host, volume_hosts) == allowed


def test_host_label_defaults_to_host_name() -> None:
    assert Host("w1", "w1", ("worker",)).missing_labels({"host": "w1"}) == {}
    assert Host("w1", "w1", ("worker",)).missing_labels({"host": "w2", "a": "b"}) == {"host": "w2", "a": "b"}
    assert Host("w1", "w1", ("worker",), labels={"host": "big"}).missing_labels({"host": "big"}) == {}


def test_volume_host_gets_source_and_image() -> None:
    """Otherwise a new version would wait for them forever."""
    host, published = Host("w1", "w1", ("worker",)), Published(volume_hosts={"data": "w1"})
    text = "services: {db: {source: dist, command: ./db, volumes: ['data:/d'], labels: {disk: ssd}}}"
    services = with_source_digests(parse_services(text, Path("services.yml")), {"db": "a" * 64})
    hosts = {"w1": describe_host(host)}
    assert [need.service for need in list_needs(catalog_of(published, services), hosts)] == ["db"]
    assert not list_needs(catalog_of(Published(volume_hosts={"data": "w2"}), services), hosts)
    service, facts = parse_services(DB, Path("services.yml")).service("db"), {"w1": bare_facts()}
    assert eligible_hosts(service, [host], facts, published) == ("w1",)
    assert eligible_hosts(service, [host], facts, Published()) == ()
