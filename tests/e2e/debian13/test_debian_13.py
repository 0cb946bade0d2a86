"""A Debian 13 worker in a Debian 12 cluster: it runs commands and containers, and recovers from faults.

The cluster has two hosts, and the worker is the spare. Its image is built once and cached.
"""

from __future__ import annotations

import json
import subprocess
from dataclasses import replace

import pytest
import yaml

from fabfile.lab import compose, demo_services, nodes, os_releases
from fabfile.lab.os_releases import NoMirrorError
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.instances import instance, run_in_network
from tests.e2e.support.lab import RELEASES, Lab, eventually, service_hosts, service_lines

WORKER = "w3"
_SERVER = {"command": ["python3", "-m", "http.server", "8090"], "port": 8090, "check": {"http": "/"}}
_CONTAINER = {"image": demo_services.DEMO_IMAGE, "port": 8091, "target_port": 8081, "check": {"http": "/health"}}
_SERVICES = {
    "on12": {**_SERVER, "labels": {"host": "m1"}},
    "on13": {**_SERVER, "labels": {"debian": "13"}},
    "boxed13": {**_CONTAINER, "labels": {"debian": "13"}},
}


@pytest.fixture(scope="module")
def mixed_lab(fresh_lab: Lab) -> Lab:
    """m1 with all roles, and a Debian 13 worker with a command and a container that run only there."""
    lab = fresh_lab
    desired = os_releases.select_os_releases("", "13", RELEASES)
    try:
        nodes.up(print, desired=desired)
    except NoMirrorError as error:
        pytest.skip(error.message)
    inventory = yaml.safe_load(lab.inventory.read_text())
    inventory["hosts"] = {
        "m1": {"ssh": "127.0.7.1", "roles": ["manager", "worker", "loadbalancer"]},
        WORKER: {"ssh": "127.0.7.7", "roles": ["worker"], "labels": {"debian": "13"}},
    }
    lab.inventory.write_text(yaml.safe_dump(inventory))
    lab.inventory.with_name("services.yml").write_text(f"services:\n{service_lines(_SERVICES)}")
    lab.inv_ok("trust", "--hosts", WORKER, "--yes", "--fingerprint", fingerprint(lab, compose.SPARE))
    demo_services.ensure_demo_image([compose.SPARE])
    lab.deploy()
    return lab


def test_debian_13_worker_is_detected_and_healthy(mixed_lab: Lab) -> None:
    detected = {host["name"]: host for host in json.loads(mixed_lab.inv("detect", "--json").stdout)["hosts"]}
    assert "13 (trixie)" in detected[WORKER]["os"]
    assert detected[WORKER]["python"].startswith("3.13")
    assert (detected[WORKER]["systemd"], detected[WORKER]["docker"]) == (257, "ready")
    assert mixed_lab.run("spare", "systemctl list-units --failed --plain --no-legend") == ""
    eventually(lambda: mixed_lab.status()["healthy"], describe=lambda: mixed_lab.inv("status").stdout)
    assert mixed_lab.inv("plan").returncode == 0
    assert "nexus" in mixed_lab.run("spare", "nft list tables")


def test_enabling_another_unit_without_a_reload_is_not_drift(mixed_lab: Lab) -> None:
    """In that case, systemd 257 reports NeedDaemonReload for every unit."""
    lab, other = mixed_lab, "/etc/systemd/system/another.service"
    lab.run("spare", f"cat >{other}", stdin="[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\n")
    try:
        lab.run("spare", "systemctl enable --no-reload another")
        assert lab.run("spare", "systemctl show -P NeedDaemonReload consul").strip() == "yes"
        assert lab.inv("plan", "--hosts", WORKER).returncode == 0
    finally:
        lab.run("spare", f"systemctl disable another; rm {other}; systemctl daemon-reload")


def test_debian_13_journal_is_merged_in_time_order(mixed_lab: Lab) -> None:
    """Its journalctl formats the time zone differently. Lines without a parsed time cannot be merged or followed."""
    for host in ("m1", "spare", "m1"):
        mixed_lab.run(host, f"systemd-run --quiet --wait --collect --unit nexus-turn sh -c 'echo turn of {host}; sleep 0.2'")
    output = mixed_lab.inv_ok("host.logs", "workers", "--unit", "nexus-turn", "--grep", "^turn of")
    assert [line.split()[-1] for line in output.splitlines()[-3:]] == ["m1", "spare", "m1"]


def test_debian_13_worker_runs_a_command_and_a_container(mixed_lab: Lab) -> None:
    """Both are placed by label and connect by name to and from another host."""
    eventually(lambda: mixed_lab.inv("service.list").returncode == 0, describe=lambda: mixed_lab.inv("service.list").stdout)
    for name, port, expected in (("on13", 8090, "Directory listing"), ("boxed13", 8091, "hello from a container")):
        assert service_hosts(mixed_lab, name) == [WORKER]
        assert expected in run_in_network(mixed_lab, instance(mixed_lab, "on12"), f"curl -sf -m 5 {name}:{port}")
        source = replace(instance(mixed_lab, name), host=compose.SPARE)
        assert "Directory listing" in run_in_network(mixed_lab, source, "curl -sf -m 5 on12:8090")


@pytest.mark.parametrize("command", ["service.exec", "service.run"])
def test_tmp_of_a_command_is_on_disk(mixed_lab: Lab, command: str) -> None:
    """With a dynamic user, systemd 257 would otherwise use a tmpfs."""
    script = (
        "echo spooled >/tmp/upload && stat --file-system --format=%T /tmp && grep -c nexus-worker/tmp/ /proc/self/mountinfo"
    )
    file_system, mounts = mixed_lab.inv(command, "on13", "--", "sh", "-c", script).stdout.split()
    assert (file_system != "tmpfs", mounts) == (True, "2")


@pytest.mark.parametrize("service", ["boxed13", "on13"])
def test_kill_service_drill_passes_on_debian_13(mixed_lab: Lab, service: str) -> None:
    lab = mixed_lab
    eventually(lambda: lab.inv("service.list").returncode == 0, describe=lambda: lab.inv("service.list").stdout)
    result = lab.inv("chaos.kill-service", "--yes", "--json", "--no-load", "--target", f"service:{service}", timeout=400)
    assert result.returncode == 0, result.stdout + result.stderr
    record = json.loads(result.stdout)
    assert record["verdict"] == "PASS"
    assert record["recovered_s"] > 0
    assert mixed_lab.run("spare", "ls /var/lib/nexus/faults 2>/dev/null", check=False) == ""


def test_debian_13_worker_recovers_from_a_reboot(mixed_lab: Lab) -> None:
    """The firewall rules, the mesh, the agents and the command service return without operator action."""
    subprocess.run(["docker", "restart", compose.container_name(compose.SPARE)], check=True, capture_output=True)
    url = instance(mixed_lab, "on13").url()
    eventually(lambda: "Directory listing" in mixed_lab.run("m1", f"curl -sf -m 2 {url}"))
    demo_services.ensure_demo_image([compose.SPARE])  # Docker does not start at boot on a lab node
    eventually(lambda: mixed_lab.status()["healthy"], describe=lambda: mixed_lab.inv("status").stdout)
    eventually(lambda: mixed_lab.inv("service.list").returncode == 0)
    assert mixed_lab.inv("plan").returncode == 0
