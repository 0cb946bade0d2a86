"""Restore PostgreSQL from a repository, and kill the restore or the primary."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import pytest

from fabfile.common.formatting import format_local_time
from nexus_agents.protocol import keys
from tests.e2e.support.backups import VOLUME, await_staging_cleanup, drill_record, sql
from tests.e2e.support.lab import Lab, eventually, service_host
from tests.e2e.support.volumes import other_worker, volumes

RESTORE = ("volume.restore", VOLUME, "--yes")
KILL_PRIMARY = "systemctl kill --signal=KILL nexus-orchestrator"


@pytest.fixture(scope="module", autouse=True)
def _notes_table(cluster: Lab) -> None:
    query(cluster, "CREATE TABLE notes AS SELECT 'new' AS note, generate_series(1, 100000);")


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


def test_a_scheduled_drill_proves_a_dump_on_the_other_worker(cluster: Lab) -> None:
    lab, other = cluster, other_worker(service_host(cluster, "db"))
    eventually(lambda: bool(drill_record(lab, VOLUME)), 90, lambda: lab.run(other, "journalctl -n 40 -u 'nexus-backup-*'"))
    result = drill_record(lab, VOLUME)["last"]
    assert (result["host"], result.get("failure")) == (other, None)
    await_staging_cleanup(lab, other)


def test_killed_restore_resumes_with_the_same_backup_and_commits_once(cluster: Lab) -> None:
    lab, good = cluster, back_up(cluster, "good")
    started = query(lab, "SELECT pg_postmaster_start_time();")
    lab.kill_at("loading the dump", *RESTORE)
    back_up(lab, "bad")
    assert (read(lab), query(lab, "SELECT pg_postmaster_start_time();")) == ("bad", started)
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
    new, steps = other_worker(old), ["starting an isolated copy", "writing to disk", "restored on"]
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


def test_restored_data_becomes_the_newest_backup(cluster: Lab) -> None:
    lab, good = cluster, back_up(cluster, "good")
    damaged = back_up(lab, "damaged")
    report(lab, *RESTORE, "--at", good["id"])
    key = keys.BACKUP_REPORTS.of(service_host(lab, "db"), VOLUME)

    def newest() -> set[str]:
        return {result["snapshot"]["id"] for result in json.loads(lab.consul("m1", f"kv get {key}"))["results"].values()}

    eventually(lambda: damaged["id"] not in newest(), 90)
    write(lab, "later")
    report(lab, *RESTORE)
    assert read(lab).strip() == "good"


def test_failed_restore_command_does_not_touch_production(cluster: Lab) -> None:
    lab, file = cluster, cluster.inventory.with_name("services.yml")
    back_up(lab, "saved")
    write(lab, "current")
    started, copies = query(lab, "SELECT pg_postmaster_start_time();"), volumes(lab).keys()
    original = file.read_text()
    file.write_text(original.replace("-qAt", "--dbname=missing"))
    result = lab.inv(*RESTORE)
    file.write_text(original)
    assert (result.returncode, "missing" in result.stderr.partition("error:")[2]) == (1, True), result.stderr
    assert (read(lab), query(lab, "SELECT pg_postmaster_start_time();"), volumes(lab).keys()) == ("current", started, copies)
