"""The standby takes over from a host that is powered off, isolated or frozen, and from no other."""

from __future__ import annotations

import subprocess
import time

import pytest

from fabfile.lab import compose
from fabfile.lab.demo_services import DEMO_IMAGE
from nexus_agents.orchestrator.cluster_view import FLAP_COOLDOWN
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.moving_registry import moving_registry
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.standby import (
    CLOCK,
    DIRECTORY,
    OUTLASTS_A_LEASE,
    SECONDS,
    SERVERS,
    VOLUMES,
    Site,
    dropping,
    uploading,
)

# It connects to the site and only waits, as the worker of a queue does.
_WAIT = "while :; do /bin/busybox nc web 8080 -e /bin/busybox cat; /bin/busybox sleep 1; done"
READER = {"image": DEMO_IMAGE, "command": ["/bin/busybox", "sh", "-c", _WAIT], "stop_timeout": "1s", "replicas": "all"}
# Like a database that waits for its clients, it keeps writing after SIGTERM.
_PERSISTENT_CLOCK = CLOCK | {"command": [*CLOCK["command"][:-1], f"trap '' TERM; {CLOCK['command'][-1]}"]}
_LEASE = "nexus-standby-lease@default"


@pytest.fixture(scope="module")
def site(fresh_lab: Lab) -> Site:
    site = Site(fresh_lab)
    site.use_three_servers()
    site.configure(clock=_PERSISTENT_CLOCK, reader=READER)
    site.build_demo_image()
    fresh_lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=SECONDS)
    return site


def wait_until_active(site: Site, host: str) -> None:
    site.lab.eventually(host, "systemctl is-active nexus-svc-web && systemctl is-active nexus-svc-clock", SECONDS)


def reader_address(lab: Lab, host: str) -> str:
    """Return the local ADDRESS:PORT of the reader's open connection on a host, once it has one."""
    netstat = 'docker exec "$(docker ps --quiet --filter name=reader)" /bin/busybox netstat -tn | grep ESTABLISHED'
    lab.eventually(host, netstat)
    return lab.run(host, netstat).split()[3]


def wait_healthy(lab: Lab) -> None:
    """A backup that failed while an earlier test had its repository's host down would be retried only minutes later."""
    for volume in VOLUMES:
        eventually(lambda volume=volume: lab.inv("volume.backup", volume).returncode == 0, SECONDS)
    Site(lab).salvage()
    lab.wait_healthy()


def test_standby_takes_over_after_a_power_off_and_no_acknowledged_write_is_lost(site: Site) -> None:
    lab, (active, standby, third) = site.lab, site.hosts_in_sync()
    lab.inv("host.promote", active, "--yes")
    connection = reader_address(lab, third)
    with uploading(3) as uploads, Postgres(lab).powered_off(active):
        wait_until_active(site, standby)
        uploads.wait_for_more()
        eventually(lambda: reader_address(lab, third) != connection)
    assert site.hosts_in_sync()[:2] == (standby, active)
    print(f"paused for {uploads.longest_pause:.1f} s")
    assert site.missing(uploads) == set()
    assert site.old_copies(active, "media")
    assert f"{standby} takes over log, media, thumbs from {active}" in lab.inv_ok("events")


def test_isolated_host_stops_writing_before_the_standby_starts_even_without_its_agents(site: Site) -> None:
    lab, (active, standby, _) = site.lab, site.hosts_in_sync()
    lab.run(active, f"systemctl kill --signal STOP nexus-worker nexus-standby@default && systemctl stop {_LEASE}")
    with dropping(lab, active, ""):
        wait_until_active(site, standby)
        started = int(lab.run(standby, 'date +%s -d "$(systemctl show -P ExecMainStartTimestamp nexus-svc-clock)"'))
        assert int(lab.run(active, f"tail -n 1 {DIRECTORY}/log/ticks")) < started
        lab.run(active, "! systemctl is-active nexus-svc-web")
    lab.run(active, f"systemctl kill --signal CONT nexus-worker nexus-standby@default; systemctl start {_LEASE}")
    assert site.hosts_in_sync()[:2] == (standby, active)


def test_single_faults_stop_and_move_nothing(site: Site) -> None:
    lab, (active, standby, _) = site.lab, site.hosts_in_sync()
    process = "systemctl show -P MainPID nexus-svc-clock"
    before = lab.run(active, process)
    lab.run(active, f"systemctl restart nexus-worker && systemctl kill --signal KILL {_LEASE} && systemctl stop consul")
    time.sleep(OUTLASTS_A_LEASE)
    lab.run(active, "systemctl start consul")
    wait_healthy(lab)
    site.hosts_in_sync()
    lab.inv("host.promote", standby, "--yes")
    with Postgres(lab).powered_off(standby):
        time.sleep(OUTLASTS_A_LEASE)
    assert site.hosts_in_sync()[0] == active
    assert lab.run(active, process) == before


def test_clean_shutdown_loses_nothing(site: Site) -> None:
    lab, (active, standby, _) = site.lab, site.hosts_in_sync()
    wait_healthy(lab)
    with uploading() as uploads:
        lab.run(active, "systemctl poweroff --no-block", check=False)
        subprocess.run(["docker", "wait", compose.container_name(active)], capture_output=True, timeout=SECONDS, check=True)
        wait_until_active(site, standby)
        Postgres(lab).power.power_on(active)
    assert site.missing(uploads) == set()
    eventually(lambda: service_hosts(lab, "web") == [standby])


def test_drill_needs_consent_and_reports_the_takeover(site: Site) -> None:
    # The earlier tests can leave the standby flapping.
    lab, (_, standby, _) = site.lab, site.hosts_in_sync(FLAP_COOLDOWN + SECONDS)
    wait_healthy(lab)
    drill = ("chaos.lose-volume-host", "--target", "service:web", "--mode", "power-off", "--yes")
    assert "can lose the last writes" in lab.inv(*drill).stderr
    lab.inv_ok("service.exec", "web", "--", "touch", "/srv/media/from-a-command")
    output = lab.inv_ok(*drill, "--force", "a test", timeout=2 * SECONDS)
    print(output)
    assert f"{standby} has taken over log, media, thumbs" in output
    assert "protected: responses waited for the standby" in output
    lab.run(standby, f"ls {DIRECTORY}/media/from-a-command")


def test_takeover_needs_no_registry(site: Site) -> None:
    lab, (active, standby, third) = site.lab, site.hosts_in_sync(FLAP_COOLDOWN + SECONDS)
    # Each host has built its own demo image, but their registries must serve the same one.
    base = lab.run(active, f"docker tag {DEMO_IMAGE} base:1 && docker save base:1 | base64")
    for host in (standby, third):
        lab.run(host, "base64 -d | docker load", stdin=base)
    has_pulled = "ls /var/lib/nexus-worker/images | grep clock"
    with moving_registry(lab, SERVERS, "base:1") as registry:
        clock = CLOCK | {"image": registry.push("clock:1", {"/version": "1"})}
        site.configure(clock=clock, reader=READER)
        lab.inv_ok("deploy", "--yes", timeout=SECONDS)
        lab.eventually(standby, has_pulled)
    lab.run(third, f"! {has_pulled}")
    site.configure(clock=clock, reader=READER | {"env": {"VERSION": "2"}})
    lab.inv_ok("deploy", "--yes", timeout=SECONDS)  # it prunes images
    site.hosts_in_sync()
    with Postgres(lab).powered_off(active):
        wait_until_active(site, standby)
        lab.eventually(standby, 'docker exec "$(docker ps --quiet --filter name=clock)" /bin/busybox cat /version')
