"""The URLs and ports that a deploy lists."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.config.services.parser import parse_services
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
def test_routes_and_published_ports_are_listed(tmp_path: Path, ssh: str, address: str) -> None:
    cluster = make_cluster(m1="manager worker loadbalancer", w1="worker")
    cluster = replace(cluster, hosts=(replace(cluster.hosts[0], ssh=ssh), cluster.hosts[1]))
    (tmp_path / "config").write_text("Host alias\n  HostName 192.0.2.9\n")
    cluster = replace(cluster, ssh=replace(cluster.ssh, use_config=True, config=tmp_path / "config"))
    services = parse_services(SERVICES, Path("services.yml"))
    assert endpoint_lines(cluster, services, ()) == [
        f"web  http://{address}/",
        "doc  https://example.org/docs",
        "git  port 2222/tcp on the workers that run it",
        f"git  tcp://{address}:9418",
    ]
