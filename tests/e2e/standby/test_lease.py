"""Load does not end a lease, services start again when it returns, and a host needs none if no takeover is possible.

NEXUS_TEST_LOAD_SECONDS is the least duration of the load.
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from nexus_agents.orchestrator.cluster_view import FLAP_COOLDOWN
from nexus_agents.protocol.standby import STANDBY_PORT
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.standby import CLOCK, OUTLASTS_A_LEASE, SECONDS, SERVERS, Site, dropping, uploading

LOAD_SECONDS = int(os.environ.get("NEXUS_TEST_LOAD_SECONDS", "60"))
BYSTANDER = {"command": ["sleep", "infinity"], "replicas": "all"}
_LOAD = """
for _ in $(seq $((4 * $(nproc)))); do while :; do :; done & done
while :; do dd if=/dev/zero of=/var/tmp/load bs=1M count=256 conv=fsync status=none; done
"""
_ROTATION_TIMEOUT = 900  # seconds, under load
_SEVERAL_STARTS = 15  # seconds in which systemd tries to restart an instance more than once
_HAS_LEASE = f"test $(cat /run/nexus-standby/default.deadline) -lt {2**53}"  # a host that runs alone has this deadline


@pytest.fixture(scope="module")
def site(fresh_lab: Lab) -> Site:
    site = Site(fresh_lab)
    site.use_three_servers()
    site.configure(clock=CLOCK, bystander=BYSTANDER)
    site.build_demo_image()
    fresh_lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=SECONDS)
    return site


@contextmanager
def saturated(lab: Lab) -> Iterator[None]:
    """Keep the CPUs and the disk busy from inside every server."""
    try:
        for host in SERVERS:
            command = shlex.quote(_LOAD.replace("$", "$$"))
            lab.run(host, f"systemd-run --quiet --collect --unit=test-load sh -c {command}")
        yield
    finally:
        for host in SERVERS:
            lab.run(host, "systemctl stop test-load; rm -f /var/tmp/load")


@contextmanager
def consul_paused(lab: Lab, *hosts: str) -> Iterator[None]:
    try:
        for host in hosts:
            lab.run(host, "systemctl kill --signal STOP consul")
        yield
    finally:
        for host in hosts:
            lab.run(host, "systemctl kill --signal CONT consul")


def count_receivers(lab: Lab, host: str) -> int:
    """Count only systemd's children, because a receiver's child looks like a receiver until it has executed its program."""
    return int(lab.run(host, "pgrep --parent 1 -fc 'python3.* [r]eceive-standby'", check=False))


def test_load_and_a_key_rotation_stop_nothing(site: Site) -> None:
    lab, hosts = site.lab, site.hosts_in_sync()
    before, receivers = site.processes("web", "clock", "bystander"), []
    assert len(before) == 2 + len(SERVERS)
    with saturated(lab), ThreadPoolExecutor(1) as pool:
        ends_at = time.monotonic() + LOAD_SECONDS
        rotation = pool.submit(lab.inv_ok, "secrets.rotate", "mesh", "--yes", timeout=_ROTATION_TIMEOUT)
        while time.monotonic() < ends_at or not rotation.done():
            receivers.append(count_receivers(lab, hosts[1]))
            time.sleep(1)
        print(f"load average: {lab.run(hosts[0], 'cat /proc/loadavg')}")
    rotation.result()
    assert max(receivers) <= 1
    assert site.hosts_in_sync(FLAP_COOLDOWN + SECONDS) == hosts
    assert site.processes("web", "clock", "bystander") == before


def test_program_and_container_run_again_when_the_lease_returns(site: Site) -> None:
    lab, (active, standby, third) = site.lab, site.hosts_in_sync()
    bystanders = site.processes("bystander")
    # The quorum goes first and returns last. Otherwise, the primary would release the host from its lease.
    with consul_paused(lab, standby, third), dropping(lab, active, f"tcp dport {STANDBY_PORT}"):
        eventually(lambda: not site.processes("web", "clock"), SECONDS, lambda: site.processes("web", "clock"))
        time.sleep(_SEVERAL_STARTS)
        assert site.processes("web", "clock", "bystander") == bystanders
    seconds = eventually(
        lambda: [host for host, _ in site.processes("web", "clock")] == [active] * 2, SECONDS, lambda: lab.inv("status")
    )
    print(f"the services ran again after {seconds:.1f} s")
    with uploading():
        pass
    assert site.hosts_in_sync(FLAP_COOLDOWN + SECONDS) == (active, standby, third)
    assert site.processes("bystander") == bystanders


def test_host_with_a_drained_standby_outlives_both_other_hosts(site: Site) -> None:
    lab, (active, standby, third) = site.lab, site.hosts_in_sync()
    lab.run(active, _HAS_LEASE)
    before = site.processes("web", "clock")
    lab.inv_ok("host.drain", standby, "--yes")
    eventually(lambda: not site.standby()["can_take_over"] and "drained" in str(site.standby()), SECONDS, site.standby)
    lab.eventually(active, f"! {_HAS_LEASE}")
    with Postgres(lab).powered_off(standby, third):
        time.sleep(OUTLASTS_A_LEASE)
        assert site.processes("web", "clock") == before
    eventually(lambda: lab.inv("host.undrain", standby).returncode == 0, SECONDS)
    site.hosts_in_sync(FLAP_COOLDOWN + SECONDS)
    assert site.processes("web", "clock") == before
