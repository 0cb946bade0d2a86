"""The write barrier loses no acknowledged write, and fails none while the active host is up."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from nexus_agents.orchestrator.cluster_view import FLAP_COOLDOWN
from nexus_agents.protocol.standby import BARRIER_PORT, STANDBY_PORT
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.postgres_faults import HOST_FAULTS
from tests.e2e.support.standby import DIRECTORY, SECONDS, Site, dropping, uploading

_ROLLOUT_TIME = 12  # seconds in which a deploy would end after its release command
_COPY = f"{DIRECTORY}/.standby/default/mnt/snapshots/*/media"


@pytest.fixture(scope="module")
def site(fresh_lab: Lab) -> Site:
    site = Site(fresh_lab)
    site.use_three_servers()
    site.configure()
    fresh_lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=SECONDS)
    return site


def test_restarts_of_the_agents_fail_no_write(site: Site) -> None:
    active, standby, _ = site.hosts_in_sync()
    assert site.standby()["protects_writes"]
    with uploading(3) as uploads:
        for host in (active, standby):
            site.lab.run(host, "systemctl restart nexus-worker nexus-balancer nexus-standby-lease@default")
            uploads.wait_for_more()
            site.lab.run(host, "systemctl restart nexus-standby-barrier.socket nexus-standby-receiver.socket")
            uploads.wait_for_more()
    assert (uploads.failed, site.missing(uploads)) == ([], set())


def test_slow_standby_suspends_the_failover_and_fails_no_write(site: Site) -> None:
    active, _, _ = site.hosts_in_sync()
    with uploading(3) as uploads:
        with dropping(site.lab, active, f"tcp dport {STANDBY_PORT} meta length > 600"):  # leases still pass
            eventually(lambda: "too slow" in (site.standby()["obstacle"] or ""), SECONDS, site.standby)
            uploads.wait_for_more()
        site.hosts_in_sync()
    print(f"writes paused for {uploads.longest_pause:.1f} s")
    assert uploads.failed == []


def test_commands_end_only_when_the_standby_has_their_writes(site: Site) -> None:
    lab, (active, standby, _) = site.lab, site.hosts_in_sync()
    for command in ("exec", "run"):
        lab.inv_ok(f"service.{command}", "web", "--", "touch", f"/srv/media/{command}")
        lab.run(standby, f"ls {_COPY}/{command}")
    services = lab.inventory.with_name("services.yml")
    file = yaml.safe_load(services.read_text())
    file["services"]["web"]["release"] = ["touch", "/srv/media/migrated"]
    services.write_text(yaml.safe_dump(file))
    lab.run(active, "systemctl stop nexus-standby-barrier.socket")
    with ThreadPoolExecutor(1) as pool:
        deploy = pool.submit(lab.inv_ok, "service.deploy", "--yes", timeout=SECONDS)
        lab.eventually(active, f"test -e {DIRECTORY}/media/migrated")
        time.sleep(_ROLLOUT_TIME)
        was_done = deploy.done()
        lab.run(active, "systemctl start nexus-standby-barrier.socket")
    deploy.result()
    assert not was_done
    site.configure()
    lab.inv_ok("deploy", "--yes", timeout=SECONDS)


def test_instances_cannot_ask_the_barrier(site: Site) -> None:
    address = site.lab.mesh_address(site.hosts()[1])
    connect = f"import socket; socket.create_connection(({address!r}, {BARRIER_PORT}), 5)"
    result = site.lab.inv("service.exec", "web", "--", "python3", "-c", connect)
    assert (result.returncode, "ConnectionRefusedError" in result.stdout + result.stderr) == (1, True), result


@pytest.mark.parametrize("fault", ["partition", "freeze"])
def test_no_acknowledged_write_is_lost_with_clients_on_both_sides(site: Site, fault: str) -> None:
    lab, (active, standby, _) = site.lab, site.hosts_in_sync(FLAP_COOLDOWN + SECONDS)
    with uploading(3) as uploads:
        with HOST_FAULTS[fault](Postgres(lab), active):
            lab.eventually(standby, "systemctl is-active nexus-svc-web", SECONDS)
            uploads.wait_for_more()
        eventually(lambda: site.old_copies(active, "media"), SECONDS)
    print(f"{len(uploads.acknowledged)} uploads were acknowledged, and {len(uploads.failed)} failed")
    assert site.missing(uploads) == set()


def test_async_does_not_ask_and_the_change_restarts_nothing(site: Site) -> None:
    lab, before = site.lab, site.processes("web")
    with uploading() as uploads:
        site.configure(standby="async")
        lab.inv_ok("deploy", "--yes")
        eventually(lambda: not site.standby()["protects_writes"])
        lab.run(site.hosts()[0], "systemctl stop nexus-standby-barrier.socket")
        uploads.wait_for_more()
        lab.run(site.hosts()[0], "systemctl start nexus-standby-barrier.socket")
    assert (uploads.failed, site.processes("web")) == ([], before)
