"""This toolkit restores, moves and switches over on a cluster that still runs the previous release's agents."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.support.lab import Lab, service_host
from tests.e2e.support.postgres import CLIENT, DB, SECONDS, Postgres
from tests.e2e.support.standby import DIRECTORY, SERVERS, VOLUMES, Site, uploading
from tests.e2e.upgrade.store import STORE, WRITE, served_note
from tests.e2e.upgrade.test_from_release import PREVIOUS, backup_id
from tests.support.toolkit_releases import checked_out

_AGENTS = "sha256sum /usr/local/lib/nexus/nexus-agents.pyz"


def test_all_kinds_of_volume_are_moved_and_restored_by_the_previous_agents(fresh_lab: Lab, tmp_path: Path) -> None:
    lab, site, database = fresh_lab, Site(fresh_lab), Postgres(fresh_lab)
    site.use_three_servers()
    site.configure(store=STORE, db=DB, client=CLIENT)
    database.provide_images()
    with checked_out(PREVIOUS, tmp_path / "previous") as previous:
        lab.deploy_from(previous)
    agents = [lab.run(host, _AGENTS) for host in SERVERS]

    def back_up(volume: str) -> str:
        return backup_id(lab.inv("volume.backup", volume, "--json", timeout=SECONDS).stdout)

    lab.inv_ok(*WRITE, "echo saved >/srv/data/note")
    backup, target = back_up("data"), next(host for host in SERVERS if host != service_host(lab, "store"))
    lab.inv_ok(*WRITE, "echo latest >/srv/data/note")
    lab.inv_ok("volume.move", "data", target, "--yes")
    assert (service_host(lab, "store"), served_note(lab)) == (target, "latest")
    lab.inv_ok("volume.restore", "data", "--at", backup, "--yes")
    assert served_note(lab) == "saved"

    with uploading() as uploads:
        _, standby, _ = site.hosts()
    backup = back_up(VOLUMES[0])
    lab.inv_ok("volume.move", VOLUMES[0], standby, "--yes")
    assert (site.hosts()[0], site.missing(uploads)) == (standby, set())
    lab.run(standby, f"rm {DIRECTORY}/{VOLUMES[0]}/*.upload")
    lab.inv_ok("volume.restore", VOLUMES[0], "--at", backup, "--yes")
    assert site.missing(uploads) == set()

    database.wait_ready()
    database.sql("CREATE TABLE notes AS SELECT 'saved'")
    backup, leader = back_up("db-data"), database.leader()
    lab.inv_ok("postgres.switchover", "--yes", timeout=SECONDS)
    assert database.leader() != leader
    database.sql("DELETE FROM notes")
    lab.inv_ok("volume.restore", "db-data", "--at", backup, "--yes", timeout=2 * SECONDS)
    assert database.sql("TABLE notes") == "saved"
    assert [lab.run(host, _AGENTS) for host in SERVERS] == agents
