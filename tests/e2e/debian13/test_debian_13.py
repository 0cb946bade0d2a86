"""A Debian 13 worker in a Debian 12 cluster: it joins, runs commands and containers, and recovers from faults.

The worker is the spare host, which is restored afterwards. Its image is built once and cached.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import NexusError
from fabfile.lab import apt, compose, demo_services, nodes, os_releases
from fabfile.lab.os_releases import NoMirrorError
from tests.e2e.support.instances import instance, instances, run_in_network
from tests.e2e.support.lab import RELEASES, Lab, eventually, service_hosts

WORKER = "w3"  # the name that add-worker gives the spare
_HOST_LINE = f"  {WORKER}: {{ssh: 127.0.7.7, roles: [worker]}}"
_SERVICES = f"""
  on13: {{command: [python3, -m, http.server, "8090"], port: 8090, check: {{http: /}}, labels: {{debian: "13"}}}}
  boxed13: {{image: "{demo_services.DEMO_IMAGE}", port: 8091, target_port: 8081, check: {{http: /health}}, \
labels: {{debian: "13"}}}}
"""


@pytest.fixture(scope="module")
def mixed_lab(services_lab: Lab) -> Iterator[Lab]:
    """The lab with a Debian 13 worker, and a command and a container that run only there."""
    lab = services_lab
    services, known_hosts = (lab.inventory.with_name(name) for name in ("services.yml", "known_hosts"))
    before = {file: file.read_bytes() for file in (lab.inventory, services, known_hosts)}
    desired = os_releases.select_os_releases("", "13", RELEASES, os_releases.local_debian_version(apt.read_os_release()))
    try:
        nodes.up(print, desired=desired)
    except NoMirrorError as error:
        pytest.skip(error.message)
    except NexusError:
        nodes.up(print, desired=RELEASES)
        raise
    try:
        _add_worker(lab)
        services.write_text(services.read_text() + _SERVICES)
        lab.deploy()
        yield lab
    finally:
        _restore_lab(lab, before)


def _restore_lab(lab: Lab, before: Mapping[Path, bytes]) -> None:
    services = lab.inventory.with_name("services.yml")
    try:
        services.write_bytes(before[services])
        _remove_worker(lab)
    finally:
        for file, old in before.items():
            file.write_bytes(old)
        nodes.up(print, desired=RELEASES)
    lab.deploy()  # removes the worker from the other hosts' mesh peers
    eventually(lambda: lab.status()["healthy"], describe=lambda: lab.inv("status").stdout)


def _add_worker(lab: Lab) -> None:
    known_hosts = lab.inventory.with_name("known_hosts")  # other tests may have pinned the previous node's key
    known_hosts.write_text(
        "".join(line for line in known_hosts.read_text().splitlines(True) if not line.startswith("127.0.7.7 "))
    )
    fingerprint = lab.run("spare", "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub").split()[1]
    lab.inv_ok("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint)
    text = lab.inventory.read_text()
    assert _HOST_LINE in text
    lab.inventory.write_text(text.replace(_HOST_LINE, _HOST_LINE[:-1] + ', labels: {debian: "13"}}'))
    demo_services.ensure_demo_image([compose.SPARE])


def _remove_worker(lab: Lab) -> None:
    """Remove the worker's services, stop its agents, and remove it from Consul's member list."""
    lab.inv("deploy", "--hosts", "all", "--yes")
    lab.run("spare", "systemctl disable --now nexus-worker consul; systemctl stop 'nexus-svc-*'", check=False)
    for args in (f"force-leave {WORKER}", f"force-leave -prune {WORKER}"):
        lab.consul("m1", args, check=False)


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
    for host in ("w1", "spare", "w2"):
        mixed_lab.run(host, f"systemd-run --quiet --wait --collect --unit nexus-turn sh -c 'echo turn of {host}; sleep 0.2'")
    output = mixed_lab.inv_ok("host.logs", "workers", "--unit", "nexus-turn", "--grep", "^turn of")
    assert [line.split()[-1] for line in output.splitlines()[-3:]] == ["w1", "spare", "w2"]


def test_debian_13_worker_runs_a_command_and_a_container(mixed_lab: Lab) -> None:
    """Both are placed by label and connect by name to and from another host."""
    eventually(lambda: mixed_lab.inv("service.list").returncode == 0, describe=lambda: mixed_lab.inv("service.list").stdout)
    for name, port, expected in (("on13", 8090, "Directory listing"), ("boxed13", 8091, "hello from a container")):
        assert service_hosts(mixed_lab, name) == [WORKER]
        assert expected in run_in_network(mixed_lab, instances(mixed_lab, "hello")[0], f"curl -sf -m 5 {name}:{port}")
        source = replace(instance(mixed_lab, name), host=compose.SPARE)
        assert "hello from" in run_in_network(mixed_lab, source, "curl -sf -m 5 hello:8080")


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
