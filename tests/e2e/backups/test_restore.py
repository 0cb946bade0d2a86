"""Restore PostgreSQL from a repository and from files, and kill the restore or the primary at several points."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.formatting import format_local_time
from tests.e2e.support.backups import VOLUME, postgres_service, sql, write_project
from tests.e2e.support.lab import Lab, eventually, service_host
from tests.e2e.support.volumes import volumes

RESTORE = ("volume.restore", VOLUME, "--yes")
KILL_PRIMARY = "systemctl kill --signal=KILL nexus-orchestrator"


@pytest.fixture(scope="module")
def cluster(fresh_lab: Lab) -> Lab:
    lab, roles = fresh_lab, {"m1": ["manager"], "w1": ["worker"], "w2": ["worker"]}
    db = postgres_service(lab, ["w1", "w2"], {"every": "1d", "keep": "7d"})
    write_project(lab, roles=roles, backups={"nearby": {"host": "m1"}}, services={"db": db})
    lab.deploy()
    query(lab, "CREATE TABLE notes AS SELECT 'new' AS note, generate_series(1, 100000);")
    # The only scheduled backup must not happen during a test.
    eventually(lambda: report(lab, "volume.backups", VOLUME)["backups"])
    return lab


def query(lab: Lab, statements: str) -> str:
    return sql(lab, service_host(lab, "db"), statements)


def write(lab: Lab, text: str) -> None:
    query(lab, f"UPDATE notes SET note = '{text}';")  # noqa: S608


def read(lab: Lab) -> str:
    return query(lab, "SELECT note FROM notes GROUP BY note HAVING count(*) = 100000;")


def report(lab: Lab, *arguments: str) -> Any:
    result = lab.inv(*arguments, "--json")
    print(result.stderr)
    assert result.returncode == 0
    return json.loads(result.stdout)


def back_up(lab: Lab, text: str) -> Any:
    write(lab, text)
    return report(lab, "volume.backup", VOLUME)["backups"][0]


def test_killed_restore_resumes_with_the_same_backup_and_commits_once(cluster: Lab) -> None:
    lab, good = cluster, back_up(cluster, "good")
    started = query(lab, "SELECT pg_postmaster_start_time();")
    lab.kill_at("starting an isolated copy", *RESTORE)
    back_up(lab, "bad")
    lab.kill_at("loading the dump", *RESTORE)
    assert (read(lab), query(lab, "SELECT pg_postmaster_start_time();")) == ("bad", started)
    lab.kill_at("is still assigned|is (active|deactivating)|has it open|previous data is saved", *RESTORE)
    lab.kill_at("restored on", *RESTORE)
    lab.wait_healthy()
    assert read(lab) == "good"
    write(lab, "written after the commit")
    assert report(lab, *RESTORE)["backup"]["id"] == good["id"]
    assert read(lab) == "written after the commit"
    assert lab.run(service_host(lab, "db"), "ls -A /var/lib/nexus-volumes | grep -e incoming -e staging", check=False) == ""


def test_restore_at_a_time_on_another_host_survives_kills_of_the_primary(cluster: Lab) -> None:
    lab, earlier, old = cluster, back_up(cluster, "earlier"), service_host(cluster, "db")
    back_up(lab, "later")
    (listed,) = (b for b in report(lab, "volume.backups", VOLUME)["backups"] if b["id"] == earlier["id"])
    new, steps = "w2" if old == "w1" else "w1", ["starting an isolated copy", "writing to disk", "restored on"]
    argv = lab.argv(*RESTORE, "--host", new, "--from", "nearby", "--at", format_local_time(listed["at"]))
    with subprocess.Popen(argv, env=lab.env(), stderr=subprocess.PIPE, text=True) as restore:
        for line in restore.stderr or ():
            print(line, end="")
            if steps and steps[0] in line:
                lab.wait_active("m1", "nexus-orchestrator")
                lab.run("m1", KILL_PRIMARY)
                steps.pop(0)
    assert (restore.returncode, steps) == (0, [])
    assert (service_host(lab, "db"), read(lab)) == (new, "earlier")
    assert [host for name, host in volumes(lab) if name.startswith(f"{VOLUME}.moved-")] == [old]


@pytest.mark.parametrize("options", [(), ("--files",)], ids=["dump", "files"])
def test_local_file_is_restored(cluster: Lab, tmp_path: Path, options: tuple[str, ...]) -> None:
    lab, file = cluster, str(tmp_path / "saved")
    write(lab, "saved")
    report(lab, "volume.backup", VOLUME, file, "--yes", *options)
    write(lab, "changed")
    report(lab, *RESTORE, file)
    assert read(lab) == "saved"


def test_failed_restore_command_does_not_touch_production(cluster: Lab) -> None:
    lab, file = cluster, cluster.inventory.with_name("services.yml")
    back_up(lab, "saved")
    write(lab, "current")
    started, copies = query(lab, "SELECT pg_postmaster_start_time();"), volumes(lab).keys()
    file.write_text(file.read_text().replace("-qAt", "--dbname=missing"))
    result = lab.inv(*RESTORE)
    assert (result.returncode, "missing" in result.stderr.partition("error:")[2]) == (1, True), result.stderr
    assert (read(lab), query(lab, "SELECT pg_postmaster_start_time();"), volumes(lab).keys()) == ("current", started, copies)
