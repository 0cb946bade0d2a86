"""The life of standby volumes under numbered uploads. Each test continues where the previous one has ended."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from nexus_agents.common.packet_mark import PERMIT_MARK
from nexus_agents.protocol.standby import STANDBY_PORT
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.standby import DIRECTORY, SECONDS, SERVERS, VOLUMES, Site, uploading

_ASK = (
    "import socket, sys; s = socket.socket(); s.settimeout(5); s.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, {mark});"
    's.connect(({address!r}, {port})); s.sendall(b\'{{"app": "default", "generation": 1}}\\n\'); print(s.recv(999))'
)


@pytest.fixture(scope="module")
def site(fresh_lab: Lab) -> Site:
    site = Site(fresh_lab)
    site.use_three_servers()
    site.configure(standby=False)
    fresh_lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=SECONDS)
    for name in VOLUMES:  # a first backup that overlapped the conversion would fail
        eventually(lambda name=name: fresh_lab.inv("volume.backup", name, "--yes").returncode == 0)  # type: ignore[misc]
    return site


def test_adding_the_key_converts_the_volumes_even_after_an_interruption(site: Site) -> None:
    with uploading() as uploads:
        site.configure()
        assert "with a standby on" in site.lab.inv("plan").stdout
        site.lab.kill_at("the old copy is saved", "deploy", "--yes")
        site.lab.inv_ok("deploy", "--yes")
    active, _, _ = site.hosts()
    assert site.missing(uploads) == set()
    assert [len(site.old_copies(active, name)) for name in VOLUMES] == [1, 1]
    site.lab.wait_healthy()
    assert "nothing changed" in site.lab.inv_ok("deploy", "--yes")
    assert "nexus_standby_age_seconds{" in site.lab.inv_ok("metrics", "--hosts", SERVERS[0])


def test_moves_to_the_standby_and_to_a_third_host_lose_nothing(site: Site) -> None:
    first, second, third = site.hosts()
    with uploading() as uploads:
        print(site.lab.inv_ok("volume.move", "media", second, "--yes"))
        assert site.hosts() == (second, first, third)
        uploads.wait_for_more()
        print(site.lab.inv_ok("volume.move", "thumbs", third, "--yes"))
    assert site.hosts() == (third, second, first)
    assert (site.missing(uploads), uploads.failed) == (set(), [])
    for host, name in [(h, copy) for h in SERVERS for volume in VOLUMES for copy in site.old_copies(h, volume)]:
        site.lab.inv_ok("volume.remove", name, "--host", host, "--yes")
    site.lab.eventually(first, f"test ! -e {DIRECTORY}/.standby/default")


def test_only_the_active_host_reaches_the_standby(site: Site) -> None:
    _, standby, third = site.hosts()
    target = {"address": site.lab.mesh_address(standby), "port": STANDBY_PORT}
    answer = site.lab.run(third, f"python3 -c {shlex.quote(_ASK.format(mark=PERMIT_MARK, **target))}")
    assert "not the sender's standby" in answer.replace("\\", "")
    connect = f"import socket; socket.create_connection(({target['address']!r}, {STANDBY_PORT}), 5)"
    result = site.lab.inv("service.exec", "web", "--", "python3", "-c", connect)
    assert (result.returncode, "ConnectionRefusedError" in result.stdout + result.stderr) == (1, True), result


def test_backup_stops_nothing_and_its_restore_reaches_the_standby(site: Site, tmp_path: Path) -> None:
    lab, (active, standby, _) = site.lab, site.hosts()
    main_pid = "systemctl show -P MainPID nexus-svc-web"
    before, saved = lab.run(active, main_pid), site.stored(active, "media")
    lab.inv_ok("volume.backup", "media")
    lab.inv_ok("volume.backup", "thumbs", str(tmp_path / "thumbs.tar.gz"), "--yes")
    assert lab.run(active, main_pid) == before
    with uploading() as later:
        pass
    lab.inv_ok("volume.restore", "media", "--yes")
    lab.inv_ok("volume.restore", "thumbs", str(tmp_path / "thumbs.tar.gz"), "--yes")
    replaced = site.old_copies(active, "media")[-1]
    assert later.acknowledged.keys() <= site.stored(active, replaced)
    lab.inv_ok("chaos.restore-volume", "media", "--yes")
    lab.inv_ok("volume.move", "media", standby, "--yes")
    assert site.stored(standby, "media") == site.stored(standby, "thumbs") == saved
    lab.inv_ok("volume.remove", replaced, "--yes")
    assert replaced not in site.old_copies(active, "media")


def test_rebooting_all_hosts_loses_nothing(site: Site) -> None:
    with uploading() as uploads:
        print(site.lab.inv_ok("host.reboot", "all", "--yes", timeout=2 * SECONDS))
    assert site.missing(uploads) == set()
    site.lab.wait_healthy()


def test_copy_is_promoted_as_a_data_risk_and_the_returning_host_keeps_its_data(site: Site) -> None:
    lab, (active, standby, _) = site.lab, site.hosts()
    lab.run(standby, "systemctl stop nexus-standby-receiver.socket nexus-standby-receiver.service")
    with uploading() as unsent:
        eventually(lambda: "cannot connect" in site.standby()["problem"] if site.standby()["problem"] else False, SECONDS)
        eventually(lambda: not site.standby()["can_take_over"])
    lab.run(active, "sync")
    with Postgres(lab).powered_off(active):
        lab.run(standby, "systemctl start nexus-standby-receiver.socket")
        eventually(lambda: "stale-copy:default" in lab.inv("volume.move", "media", standby, "--yes").stderr, SECONDS)
        eventually(lambda: "its copy was not in sync" in site.standby()["problem"])
        lab.inv_ok("volume.move", "media", standby, "--yes", "--accept-risk", "stale-copy:default")
        with uploading() as uploads:
            pass
    eventually(lambda: site.standby()["stranded"], SECONDS, site.standby)
    site.salvage()
    lab.wait_healthy(SECONDS)
    assert site.missing(unsent) == set()
    lab.inv_ok("volume.move", "media", active, "--yes")
    assert site.missing(uploads) == set()


def test_removing_the_key_is_a_data_risk_and_keeps_the_active_copy(site: Site) -> None:
    lab, (active, standby, _) = site.lab, site.hosts()
    for name in [copy for volume in VOLUMES for copy in site.old_copies(standby, volume)]:  # they would keep its image
        lab.inv_ok("volume.remove", name, "--host", standby, "--yes")
    site.configure(standby=False)
    assert lab.data_risks() == [f"standby-off:{name}" for name in VOLUMES]
    with uploading() as uploads:
        lab.deploy_accepting_risks()
    assert uploads.acknowledged.keys() <= site.stored(active, *VOLUMES)
    lab.run(active, f"test ! -L {DIRECTORY}/media")
    lab.eventually(standby, f"test ! -L {DIRECTORY}/media && test ! -e {DIRECTORY}/.standby/default")
    assert all(row["standby"] is None for row in json.loads(lab.inv("volume.list", "--json").stdout))


def test_destroy_leaves_plain_directories(site: Site) -> None:
    site.configure()
    site.lab.inv_ok("deploy", "--yes")
    active, _, _ = site.hosts()
    stored = site.stored(active, *VOLUMES)
    site.lab.inv_ok("destroy", "--yes", "--cluster", "lab", timeout=SECONDS)
    assert site.stored(active, *VOLUMES) == stored
    for host in SERVERS:
        site.lab.run(host, f"test ! -e {DIRECTORY}/.standby && ! grep -F {DIRECTORY}/ /proc/mounts")
