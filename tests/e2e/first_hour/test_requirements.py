"""The success criteria of docs/development/requirements.md, on one host with all roles."""

from __future__ import annotations

import pytest

from fabfile.lab import demo_services
from tests.e2e.support.backups import write_project
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.instances import instance
from tests.e2e.support.lab import Lab, eventually

HOST = "m1"
SERVICES = f"""\
services:
  hello_world:
    - python3
    - -m
    - http.server
    - "8080"
  boxed: {{image: "{demo_services.DEMO_IMAGE}", port: 8081, check: /health}}
"""


@pytest.fixture(scope="module")
def solo(baseline: Baseline) -> Lab:
    lab = baseline.new_nodes()
    write_project(lab, roles={HOST: ["manager", "worker", "loadbalancer"]}, backups={}, services={})
    lab.inventory.with_name("services.yml").write_text(SERVICES)
    demo_services.ensure_demo_image([HOST])
    lab.deploy()
    return lab


def test_consul_has_one_live_server(solo: Lab) -> None:
    _, *members = solo.inv("consul", "--", "members").stdout.splitlines()
    assert [member.split()[2:4] for member in members] == [["alive", "server"]]


@pytest.mark.parametrize("unit", ["consul", "nexus-orchestrator", "nexus-worker", "caddy"])
def test_units_are_active_and_enabled(solo: Lab, unit: str) -> None:
    assert solo.run(HOST, f"systemctl is-active {unit}; systemctl is-enabled {unit}").split() == ["active", "enabled"]


def test_orchestrator_logs_the_health_of_services(solo: Lab) -> None:
    solo.eventually(HOST, "journalctl -u nexus-orchestrator -o cat | grep 'hello_world 1/1'")


def test_verify_finds_no_errors_and_registers_a_test_service(solo: Lab) -> None:
    output = solo.inv_ok("verify")
    assert "PASS  no recent errors in the units' logs" in output
    assert "PASS  a test service registers" in output


def test_argument_list_is_served_on_localhost(solo: Lab) -> None:
    solo.eventually(HOST, "curl -fsS http://localhost:8080 | grep 'Directory listing'")
    eventually(lambda: "hello_world" in solo.consul(HOST, "catalog services").split())


def test_stopped_container_is_replaced(solo: Lab) -> None:
    boxed = instance(solo, "boxed")
    running = f"docker ps --quiet --filter name={boxed.container}"
    before = solo.run(HOST, running).strip()
    solo.run(HOST, f"docker stop --time 1 {before}")
    solo.eventually(HOST, f"{running} | grep -v {before} && curl -fsS --max-time 2 {boxed.url('/health')}")
    solo.wait_healthy()
