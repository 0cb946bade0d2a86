"""Restore drills and staging on real hosts: verdicts, isolation, and the cleanup after a kill."""

from __future__ import annotations

import json
import shlex
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from nexus_agents.backups.staging import sandbox_settings
from tests.e2e.support.backups import VOLUMES, await_staging_cleanup, drill_record, sql
from tests.e2e.support.drills import power_off
from tests.e2e.support.lab import Lab, service_host


def workers(lab: Lab, service: str) -> tuple[str, str]:
    """Return the service's host and the other worker."""
    return ("w1", "w2") if service_host(lab, service) == "w1" else ("w2", "w1")


def drill(lab: Lab, volume: str, verdict: str, *options: str) -> dict[str, Any]:
    ended = lab.inv("chaos.restore-volume", volume, "--yes", "--json", *options, timeout=90)
    result = dict(json.loads(ended.stdout or "{}"))
    expected = verdict, {"PASS": 0, "FAIL": 1, "UNKNOWN": 3}[verdict]
    assert (result.get("verdict"), ended.returncode) == expected, ended.stdout + ended.stderr
    return result


def back_up_note(lab: Lab, host: str, text: str) -> None:
    lab.run(host, f"cat >{VOLUMES}/notes/note", stdin=text)
    lab.inv_ok("volume.backup", "notes", "--yes")


def test_a_copy_of_the_files_beside_production_leaves_it_untouched(cluster: Lab) -> None:
    lab, (own, _) = cluster, workers(cluster, "db")
    lab.inv_ok("volume.backup", "ledger", "--files", "--yes")
    state = "SELECT pg_postmaster_start_time(), count(*) FROM later;"
    before = sql(lab, own, f"CREATE TABLE later AS SELECT 1; {state}")
    result = drill(lab, "ledger", "PASS", "--host", own)
    assert (result["own_host"], result["backup"]["kind"]) == (True, "files")
    assert drill_record(lab, "ledger")["passed"]["snapshot"]["id"] == result["backup"]["id"]
    assert sql(lab, own, state) == before
    await_staging_cleanup(lab, own)


def test_a_corrupt_dump_fails(cluster: Lab) -> None:
    """If the dump were loaded during the initialization, that would overwrite it, and the drill would pass."""
    lab, (own, _) = cluster, workers(cluster, "notes")
    back_up_note(lab, own, "corrupt")
    assert "the note is corrupt" in drill(lab, "notes", "FAIL")["message"]
    assert drill_record(lab, "notes")["passed"] is None


def test_extraction_can_write_only_to_its_directory(cluster: Lab) -> None:
    paths = "/srv/inside /srv /etc /root /run /run/lock /dev /dev/shm /proc/1/root/etc"
    argv = ["systemd-run", "--quiet", "--pipe", "--collect", *(f"--property={s}" for s in sandbox_settings("/srv/inside"))]
    script = f'for path in {paths}; do if touch "$path/probe"; then echo "$path"; fi; done'
    assert cluster.run("m1", f"mkdir /srv/inside; {shlex.join(argv)} sh", stdin=script).split() == ["/srv/inside"]


def test_a_load_is_stopped_before_it_fills_the_disk(cluster: Lab) -> None:
    lab, (own, other) = cluster, workers(cluster, "notes")
    back_up_note(lab, own, "huge")
    lab.run(other, f"mkdir -p {VOLUMES}; mount -t tmpfs -o size=20m small {VOLUMES}")
    try:
        assert drill(lab, "notes", "UNKNOWN")["reason"] == "no-space"
        await_staging_cleanup(lab, other)
    finally:
        lab.run(other, f"umount {VOLUMES}")


@pytest.mark.parametrize("fault", ["kill", "power"])
def test_an_interrupted_drill_was_isolated_and_leaves_nothing(cluster: Lab, fault: str) -> None:
    lab, (own, other) = cluster, workers(cluster, "notes")
    back_up_note(lab, own, "hang")
    before = drill_record(lab, "notes")
    with ThreadPoolExecutor() as pool:
        running = pool.submit(drill, lab, "notes", "UNKNOWN")
        lab.eventually(other, f"test -e {VOLUMES}/.staging-notes.0/hanging")
        links = lab.run(other, "nsenter -n -t $(systemctl show -P MainPID nexus-staging-copy-notes) ip -brief link show up")
        if fault == "kill":
            lab.run(other, "read pid _ </run/nexus-worker/notes.staging; kill -9 $pid")
        else:
            power_off(lab, other)()
            lab.wait_active(other, "nexus-worker")
        running.result()
    assert [line.split()[0] for line in links.splitlines()] == ["lo"]
    await_staging_cleanup(lab, other)
    assert drill_record(lab, "notes") == before
