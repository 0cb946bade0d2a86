"""An instance on the host's network whose port is taken moves to another worker."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

import pytest

from nexus_agents.protocol import keys
from tests.e2e.support.lab import MANAGERS, Lab, eventually, extra_services, service_hosts, service_lines, services


def forget_failed_placements(lab: Lab) -> None:
    """Without this, placement avoids the worker for ten minutes. The primary also holds the record in memory."""
    for host in MANAGERS:
        lab.run(host, "systemctl stop nexus-orchestrator")
    lab.consul("m1", f"kv delete {keys.PLACEMENT_FAILURES}")
    for host in MANAGERS:
        lab.run(host, "systemctl start nexus-orchestrator")


@pytest.fixture
def _direct_service(services_lab: Lab) -> Iterator[None]:
    direct = {"command": ["python3", "-m", "http.server", "8093"], "port": 8093, "network": "host", "replicas": 2}
    direct["check"] = {"http": "/"}  # the other process would pass a TCP check
    with extra_services(services_lab, service_lines({"direct": direct})):
        yield


@pytest.mark.usefixtures("_direct_service")
def test_instance_moves_when_its_port_is_taken(services_lab: Lab) -> None:
    """Another process takes the port while the service is down. `service.list`, `status` and `events` report it."""
    host = service_hosts(services_lab, "direct")[-1]
    # create_server sets SO_REUSEADDR, so lingering connections do not prevent the bind.
    listener = "import socket, time; s = socket.create_server(('', 8093)); time.sleep(600)"
    services_lab.run(host, "systemctl stop nexus-worker; systemctl stop nexus-svc-direct")
    services_lab.run(host, f"systemd-run --unit=nexus-test-thief python3 -c {shlex.quote(listener)}")
    try:
        services_lab.eventually(host, "ss -Hltn 'sport = :8093' | grep .")
        services_lab.run(host, "systemctl start nexus-worker")
        eventually(
            lambda: len(set(service_hosts(services_lab, "direct")) - {host}) == 2,
            describe=lambda: services(services_lab)["direct"],
        )
        [backoff] = services(services_lab)["direct"]["placement_failures"]
        assert backoff["host"] == host
        assert "in use" in backoff["reason"]
        assert f"direct temporarily avoids {host}" in services_lab.inv("status").stdout
        services_lab.wait_healthy()
        assert f"remove direct on {host}: the worker cannot run it" in services_lab.inv_ok("events")
    finally:
        services_lab.run(host, "systemctl stop nexus-test-thief; systemctl start nexus-worker")
        forget_failed_placements(services_lab)
