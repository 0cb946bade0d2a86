"""The URLs and ports that a deploy lists."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.config.services.parser import parse_services
from fabfile.facts.addresses import HostAddress
from fabfile.health.endpoints import endpoint_lines
from tests.support.samples.cluster import make_cluster

SERVICES = """\
services:
  web: {command: [run], port: 8000, domain: "*"}
  doc: {static: site, domain: example.org, path: /docs}
  git: {image: "git:1", publish: ["2222:22", {port: 9418, via: loadbalancers}]}
  internal: {command: [run], port: 5432}
"""


@pytest.mark.parametrize(("ssh", "address"), [("192.0.2.1", "192.0.2.1"), ("alias", "192.0.2.9"), ("fd00::1", "[fd00::1]")])
def test_routes_and_published_ports_are_listed(ssh: str, address: str) -> None:
    cluster = make_cluster(m1="manager worker loadbalancer", w1="worker")
    cluster = replace(cluster, hosts=(replace(cluster.hosts[0], ssh=ssh), cluster.hosts[1]))
    services = parse_services(SERVICES, Path("services.yml"))
    assert endpoint_lines(cluster, services, {"m1": HostAddress("10.0.0.1", "192.0.2.9")}) == [
        f"web  http://{address}/",
        "doc  https://example.org/docs",
        "git  port 2222/tcp on the workers that run it",
        f"git  tcp://{address}:9418",
    ]
