"""Failed, damaged and shrunk backups are found, reported and resolved. The tests build on each other."""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Iterator
from typing import Any

import pytest

from nexus_agents.protocol import keys
from tests.e2e.support.backups import (
    REPOSITORIES,
    VOLUMES,
    backup_health,
    backup_report,
    drill_record,
    run_when,
    set_secret,
    stored_backups,
    write_project,
)
from tests.e2e.support.inbox import OPERATOR
from tests.e2e.support.lab import Lab, eventually
from tests.support.alert_receivers import ReceivedRequests, http_receiver

ROLES = {"m1": ["manager"], "w1": ["worker"]}
DATA, FAIL_FILE = f"{VOLUMES}/data", f"{VOLUMES}/notes/fail"
CHECKSUMS = f"cd {DATA} && sha256sum *"
DAMAGE = f"dd if=/dev/zero of=$(ls -S {REPOSITORIES}/volume-data/data/*/* | head -1) bs=1 seek=999 count=16 conv=notrunc"
# A dump must run without the repository's key, and not as root.
DUMP = (
    '[ -z "$RESTIC_PASSWORD" ] && [ "$(id -u)" != 0 ] && cat /srv/notes/note || exit 2; '
    '[ ! -e /srv/notes/fail ] || { echo "bad password $PASSWORD" >&2; exit 1; }'
)


def configure(lab: Lab, *, backups: bool) -> None:
    def volumes(name: str, **policy: Any) -> list[dict[str, Any]]:
        return [{"source": name, "target": f"/srv/{name}", "backup": backups and policy}]

    notes = {
        "command": ["sh", "-c", "test -e /srv/notes/note || date >/srv/notes/note; exec busybox httpd -f -p 7000"],
        "port": 7000,
        "volumes": volumes("notes", every="15s", keep="1d", drill="1h"),
        "secrets": ["PASSWORD"],
        "backup": ["sh", "-c", DUMP],
        "restore": ["sh", "-c", "cat >/srv/notes/note"],
    }
    files = {
        "command": ["busybox", "httpd", "-f", "-p", "7000", "-h", "/srv/data"],
        "port": 7000,
        "volumes": volumes("data", every="1d", keep="7d", live=True),
    }
    destinations = {"nearby": {"host": "m1", "path": REPOSITORIES}} if backups else {}
    write_project(lab, roles=ROLES, backups=destinations, services={"notes": notes, "files": files})


def notifications(webhook: ReceivedRequests, volume: str) -> list[str]:
    """Return the paragraphs about the volume from all messages so far."""
    paragraphs = (paragraph for message in webhook.json("/hook") for paragraph in message["text"].split("\n\n"))
    return [paragraph for paragraph in paragraphs if f"volume {volume}" in paragraph]


def metric(lab: Lab, name: str) -> float:
    [value] = re.findall(rf'nexus_backup_{name}{{.*volume="notes".*}} (\S+)', lab.inv_ok("metrics", "--hosts", "m1"))
    return float(value)


def back_up_data(lab: Lab, *findings: str) -> str:
    """Take a backup, wait until exactly these findings are open, and return its ID."""

    def open_findings() -> tuple[str, ...]:
        return tuple(finding["kind"] for finding in backup_health(lab)["data"]["destinations"]["nearby"]["findings"])

    (backup,) = json.loads(lab.inv("volume.backup", "data", "--json").stdout)["backups"]
    eventually(lambda: open_findings() == findings, 90, lambda: backup_health(lab))
    return str(backup["id"])


def failure(lab: Lab, *arguments: str) -> str:
    """Run a command that must exit with 1, and return its output."""
    result = lab.inv(*arguments)
    assert result.returncode == 1, result.stderr + result.stdout
    return result.stderr + result.stdout


@pytest.fixture(scope="module")
def webhook(fresh_lab: Lab) -> Iterator[ReceivedRequests]:
    """A receiver of alerts. Its address exists only while the lab is up."""
    with http_receiver(OPERATOR) as receiver:
        yield receiver


@pytest.fixture(scope="module")
def cluster(fresh_lab: Lab, webhook: ReceivedRequests) -> Lab:
    """A cluster with alerts, and without backups so far."""
    alerts = {"webhook": {"url": f"{webhook.address}/hook"}, "rules": {"disk": False}}  # the nodes share one disk
    fresh_lab.inventory.write_text(f"{fresh_lab.inventory.read_text()}alerts: {json.dumps(alerts)}\n")
    configure(fresh_lab, backups=False)
    set_secret(fresh_lab, "PASSWORD", "correct-horse")
    fresh_lab.deploy()
    return fresh_lab


def test_enabled_backups_and_drills_are_reported_and_restart_no_service(cluster: Lab, webhook: ReceivedRequests) -> None:
    lab, pids = cluster, "systemctl show -P MainPID nexus-svc-notes nexus-svc-files"
    before = lab.run("w1", pids)
    configure(lab, backups=True)
    lab.deploy()
    eventually(lambda: backup_health(lab)["notes"]["last_proven_restore"], 120, lambda: backup_health(lab))
    status = lab.status()
    assert (status["problems"], status["backups"]["cluster_state"]["nearby"]["state"]) == ([], "ok")
    assert metric(lab, "drill_last_success_timestamp_seconds") == backup_health(lab)["notes"]["last_proven_restore"]
    assert (metric(lab, "healthy"), notifications(webhook, "notes")) == (1, [])
    assert lab.run("w1", pids) == before


def test_failed_dump_is_reported_and_is_no_backup(cluster: Lab, webhook: ReceivedRequests) -> None:
    lab = cluster
    lab.run("w1", f"touch {FAIL_FILE}")
    failing_since = time.time()
    eventually(lambda: bool(notifications(webhook, "notes")), 120, lambda: backup_health(lab))
    assert "the backup command exited" in notifications(webhook, "notes")[0]
    health, error = backup_health(lab)["notes"], backup_report(lab, "w1", "notes").results["nearby"].failure
    assert health["destinations"]["nearby"]["reason"] == "dump-failed"
    assert error is not None
    assert "bad password ***" in error.detail
    assert stored_backups(lab, "notes")[-1]["at"] < failing_since
    assert (metric(lab, "healthy"), metric(lab, "last_success_timestamp_seconds")) == (0, health["last_backup"])
    assert "scheduled backup" in {f["check"] for f in json.loads(lab.inv("doctor", "--json").stdout)["findings"]}
    assert [lab.inv(command).returncode for command in ("status", "volume.list")] == [1, 1]


def test_schedule_continues_after_a_killed_run(cluster: Lab) -> None:
    kill = "systemctl kill --signal=KILL nexus-backup-run-notes nexus-backup-scheduler"
    run_when(cluster, "w1", "pgrep -x restic", f"{kill}; rm -f {FAIL_FILE}")
    killed_at = time.time()
    eventually(lambda: backup_health(cluster)["notes"]["last_backup"] > killed_at, 90, lambda: backup_health(cluster))


def test_damage_is_reported_until_it_is_repaired(cluster: Lab, webhook: ReceivedRequests) -> None:
    lab = cluster
    original = lab.run("w1", f"for f in a b c; do head -c 300K /dev/urandom >{DATA}/$f; done; {CHECKSUMS}")
    first = back_up_data(lab)
    lab.run("m1", DAMAGE)
    back_up_data(lab, "damaged")
    assert "volume.check data --repair" in failure(lab, "status")
    assert "--at ID" in failure(lab, "volume.restore", "data", "--yes")
    assert "damaged and not restored" in lab.inv_ok("volume.restore", "data", "--at", first, "--partial", "--yes")
    assert [line in original for line in lab.run("w1", CHECKSUMS).splitlines()] == [True, True]
    eventually(lambda: "is damaged" in str(webhook.json("/hook")), 90)

    lab.run("w1", f"cp {DATA}.replaced-*/? {DATA}")
    lab.inv_ok("volume.check", "data", "--repair", "--yes")
    lab.inv_ok("volume.restore", "data", "--at", first, "--yes")  # the repair has completed it again
    assert lab.run("w1", CHECKSUMS) == original


def test_shrink_and_failed_drill_are_reported_until_they_are_accepted(cluster: Lab) -> None:
    lab = cluster
    lab.run("w1", f"rm {DATA}/?")
    back_up_data(lab, "shrunk")
    failure(lab, "volume.list")
    assert "have shrunk" in failure(lab, "volume.restore", "data", "--yes")
    failure(lab, "chaos.restore-volume", "data", "--yes")
    assert "restore drill" in failure(lab, "status")
    lab.inv_ok("volume.check", "data", "--accept", "--yes")
    lab.inv_ok("volume.check", "_consul")
    assert lab.status()["problems"] == []


def test_alert_of_the_failed_dump_is_resolved(cluster: Lab, webhook: ReceivedRequests) -> None:
    eventually(lambda: notifications(webhook, "notes")[-1].startswith("Resolved"), 150, lambda: webhook.json("/hook"))


def test_large_prune_waits_for_consent_and_spares_the_proven_backup(cluster: Lab) -> None:
    """The test shortens `keep` in Consul, because services.yml accepts nothing below an hour."""
    lab = cluster

    def stored_ids() -> set[str]:
        return {backup["id"] for backup in stored_backups(lab, "notes")}

    def findings() -> list[str]:
        return [finding["kind"] for finding in backup_health(lab)["notes"]["destinations"]["nearby"]["findings"]]

    eventually(lambda: len(stored_ids()) >= 10, 180)
    before, proven = stored_ids(), drill_record(lab, "notes")["passed"]["snapshot"]["id"]
    policies = json.loads(lab.consul("m1", f"kv get {keys.BACKUP_POLICIES}"))
    policies["volumes"]["notes"]["keep"] = 15
    lab.consul("m1", f"kv put {keys.BACKUP_POLICIES} {shlex.quote(json.dumps(policies))}")
    eventually(lambda: findings() == ["prune-held"], 90, lambda: backup_health(lab))
    assert before <= stored_ids()

    eventually(lambda: lab.inv("volume.check", "notes", "--accept", "--yes").returncode == 0)
    eventually(lambda: len(stored_ids() & before) == 1, 180, stored_ids)
    [remaining] = stored_ids() & before
    assert proven.startswith(remaining)
    lab.deploy()
    note = lab.run("w1", f"cat {VOLUMES}/notes/note")
    lab.inv_ok("volume.restore", "notes", "--at", remaining, "--yes")
    assert lab.run("w1", f"cat {VOLUMES}/notes/note") == note


def test_destroy_leaves_only_the_backups(cluster: Lab) -> None:
    configure(cluster, backups=False)
    assert f"can no longer restore the backups in m1:{REPOSITORIES}" in cluster.inv("plan").stdout
    configure(cluster, backups=True)
    assert f"the backups in {REPOSITORIES}" in cluster.inv_ok("destroy", "--volumes", "--yes", "--cluster", "lab")
    assert cluster.run("m1", f"ls {REPOSITORIES}/volume-data/snapshots")
    leftovers = "ls -d /var/lib/nexus* /var/cache/nexus* /run/nexus* /etc/nexus; grep nexus- /etc/passwd; pgrep -l '^rest'"
    assert {host: cluster.run(host, leftovers, check=False) for host in ROLES} == dict.fromkeys(ROLES, "")
