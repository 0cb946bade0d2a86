"""Restore drills and staging on real hosts: verdicts, isolation, and the cleanup after a kill."""

from __future__ import annotations

import json
import shlex
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from nexus_agents.backups.staging import sandbox_settings
from nexus_agents.protocol import keys
from tests.e2e.support.backups import postgres_service, sql, write_project
from tests.e2e.support.drills import power_off
from tests.e2e.support.lab import Lab, eventually, service_host

VOLUMES = "/var/lib/nexus-volumes"
BACKUP = {"every": "1d", "keep": "7d"}
LEFTOVERS = (
    f"{{ ls -A {VOLUMES} /etc/tmpfiles.d /run/systemd/system /run/nexus-worker; systemctl list-units --all;"
    " docker ps -a; docker volume ls; cat /proc/mounts; } | grep -e staging- -e '[.]copy-'; pgrep -afx 'sleep 600'"
)
# Like the official database images, it passes its check during the initialization, before it opens its port.
SERVER = """
cd /srv/notes
[ -e note ] || { sleep 2; echo new >note; }
if grep -q corrupt note; then echo 'error: the note is corrupt'; exit 1; fi
exec python3 -m http.server 80
"""
# The content of the dump selects how its load behaves.
LOAD = """
cd /srv/notes
cat >note
case $(cat note) in hang) touch hanging; sleep 600 ;; huge) head -c 19600K /dev/zero >>note; sleep 600 ;; esac
"""
NOTES = {
    "command": ["sh", "/etc/lab/server.sh"],
    "files": ["server.sh:/etc/lab/server.sh", "load.sh:/etc/lab/load.sh"],
    "port": 80,
    "check": {"exec": ["true"]},
    "volumes": [{"source": "notes", "target": "/srv/notes", "backup": BACKUP}],
    "backup": ["cat", "/srv/notes/note"],
    "restore": ["sh", "/etc/lab/load.sh"],
}


@pytest.fixture(scope="module")
def cluster(fresh_lab: Lab) -> Lab:
    lab, roles = fresh_lab, {"m1": ["manager"], "w1": ["worker"], "w2": ["worker"]}
    lab.inventory.with_name("server.sh").write_text(SERVER)
    lab.inventory.with_name("load.sh").write_text(LOAD)
    write_project(lab, roles=roles, backups={"nearby": {"host": "m1"}}, services={"notes": NOTES})
    database = postgres_service(lab, ["w1", "w2"], {**BACKUP, "drill": "1d"})
    write_project(lab, roles=roles, backups={"nearby": {"host": "m1"}}, services={"notes": NOTES, "db": database})
    lab.deploy()
    return lab


def workers(lab: Lab, service: str) -> tuple[str, str]:
    """Return the service's host and the other worker."""
    return ("w1", "w2") if service_host(lab, service) == "w1" else ("w2", "w1")


def drill(lab: Lab, volume: str, verdict: str, *options: str) -> dict[str, Any]:
    ended = lab.inv("chaos.restore-volume", volume, "--yes", "--json", *options, timeout=90)
    result = dict(json.loads(ended.stdout or "{}"))
    expected = verdict, {"PASS": 0, "FAIL": 1, "UNKNOWN": 3}[verdict]
    assert (result.get("verdict"), ended.returncode) == expected, ended.stdout + ended.stderr
    return result


def record(lab: Lab, volume: str) -> dict[str, Any]:
    return dict(json.loads(lab.consul("m1", f"kv get {keys.drill_record_key(volume)}", check=False) or "{}"))


def back_up_note(lab: Lab, host: str, text: str, *options: str) -> None:
    lab.run(host, f"cat >{VOLUMES}/notes/note", stdin=text)
    lab.inv_ok("volume.backup", "notes", "--yes", *options)


def await_cleanup(lab: Lab, host: str) -> None:
    eventually(lambda: not lab.run(host, LEFTOVERS, check=False), 20, lambda: lab.run(host, LEFTOVERS, check=False))


def test_a_scheduled_drill_proves_a_dump_on_the_other_worker(cluster: Lab) -> None:
    lab, (_, other) = cluster, workers(cluster, "db")
    eventually(lambda: bool(record(lab, "ledger")), 90, lambda: lab.run(other, "journalctl -n 40 -u 'nexus-backup-*'"))
    result = record(lab, "ledger")["last"]
    assert (result["host"], result.get("failure")) == (other, None)
    await_cleanup(lab, other)


def test_a_copy_of_the_files_beside_production_leaves_it_untouched(cluster: Lab) -> None:
    lab, (own, _) = cluster, workers(cluster, "db")
    lab.inv_ok("volume.backup", "ledger", "--files", "--yes")
    state = "SELECT pg_postmaster_start_time(), count(*) FROM later;"
    before = sql(lab, own, f"CREATE TABLE later AS SELECT 1; {state}")
    result = drill(lab, "ledger", "PASS", "--host", own)
    assert (result["own_host"], result["backup"]["kind"]) == (True, "files")
    assert record(lab, "ledger")["passed"]["snapshot"]["id"] == result["backup"]["id"]
    assert sql(lab, own, state) == before
    await_cleanup(lab, own)


def test_a_corrupt_dump_and_empty_files_fail(cluster: Lab) -> None:
    """If the dump were loaded during the initialization, that would overwrite it, and the drill would pass."""
    lab, (own, _) = cluster, workers(cluster, "notes")
    back_up_note(lab, own, "corrupt")
    assert "the note is corrupt" in drill(lab, "notes", "FAIL")["message"]
    back_up_note(lab, own, "", "--files", "--live")
    assert "no data" in drill(lab, "notes", "FAIL")["message"]
    assert record(lab, "notes")["passed"] is None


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
        await_cleanup(lab, other)
    finally:
        lab.run(other, f"umount {VOLUMES}")


@pytest.mark.parametrize("fault", ["kill", "power"])
def test_an_interrupted_drill_was_isolated_and_leaves_nothing(cluster: Lab, fault: str) -> None:
    lab, (own, other) = cluster, workers(cluster, "notes")
    back_up_note(lab, own, "hang")
    before = record(lab, "notes")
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
    await_cleanup(lab, other)
    assert record(lab, "notes") == before
