"""A release's cluster with two applications is upgraded in place under load, and keeps everything that it stores."""

from __future__ import annotations

import json
from pathlib import Path

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, fetch, make_tls_context
from fabfile.common.version import PREVIOUS_VERSION
from tests.e2e.support.backups import REPOSITORIES, write_project
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.cluster_state import running_instances
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.upgrade.shop import ORDER, SQL, backup_ids, create_shop, order_count
from tests.e2e.upgrade.store import STORE, WRITE, served_note
from tests.support.toolkit_releases import RELEASE_COMMITS, checked_out

_ROLES = {
    "m1": ["manager", "worker"],
    "m2": ["manager"],
    "m3": ["manager"],
    "w1": ["worker"],
    "w2": ["worker"],
    "lb1": ["loadbalancer"],
}
OLDER, PREVIOUS = (RELEASE_COMMITS[f"{PREVIOUS_VERSION[0]}.{PREVIOUS_VERSION[1] - age}.0"] for age in (1, 0))
_SITE = LoadTarget("127.0.7.6", "web.lab.test")


def write_version(lab: Lab, version: str, **others: object) -> None:
    """Write a project whose site responds with `version` and its secret, and that has these other services."""
    script = 'cd /tmp && echo "$VERSION $(cat /run/secrets/WORD)" >index.html && exec busybox httpd -f -p 8080'
    web = {"command": ["sh", "-c", script], "port": 8080, "check": "/", "replicas": 2, "domain": _SITE.domain}
    services = {"web": web | {"env": {"VERSION": version}, "secret_files": ["WORD"]}, "store": STORE, **others}
    write_project(lab, roles=_ROLES, backups={"nearby": {"host": "lb1", "path": REPOSITORIES}}, services=services)


def site() -> list[bytes]:
    return fetch(_SITE, make_tls_context(_SITE))[1].split()


def processes(lab: Lab) -> list[object]:
    found = [running_instances(lab, service) for service in ("web", "store", "shop_web", "shop_db")]
    assert [len(instances) for instances in found] == [2, 1, 2, 1]
    return [*found]


def backup_id(output: str) -> str:
    """Return the ID in the output of `volume.backup --json`."""
    return str(json.JSONDecoder().raw_decode(output)[0]["backups"][0]["id"])


def test_older_cluster_is_refused_but_a_host_that_missed_an_upgrade_catches_up(baseline: Baseline, tmp_path: Path) -> None:
    lab = baseline.new_nodes()
    write_project(
        lab, roles={"m1": ["manager"], "w1": ["worker"]}, backups={}, services={"idle": {"command": ["sleep", "infinity"]}}
    )
    with checked_out(OLDER, tmp_path / "older") as older:
        lab.deploy_from(older)
    assert "cannot upgrade" in lab.inv("deploy", "--yes").stderr
    with checked_out(PREVIOUS, tmp_path / "previous") as previous:
        lab.inv_from(previous, "deploy", "--hosts", "m1", "--yes")
    assert "the agents on w1 are too old" in lab.inv("service.deploy", "--yes").stderr
    lab.deploy()
    lab.wait_healthy()
    assert "too old" in lab.inv("host.rollback", "--hosts", "w1", "--yes").stderr


def test_upgrade_restarts_no_instance_and_keeps_the_stored_data(baseline: Baseline, tmp_path: Path) -> None:
    lab, secret, snapshot = baseline.new_nodes(), tmp_path / "secret", str(tmp_path / "cluster.snap")
    secret.touch(0o600)
    secret.write_text("swordfish")
    with checked_out(PREVIOUS, tmp_path / "toolkit") as old:
        write_version(lab, "one")
        lab.inv_from(old, "secrets.set", "WORD", "--file", str(secret))
        lab.deploy_from(old)
        write_version(lab, "two")
        lab.deploy_from(old)
        lab.inv_from(old, *WRITE, "echo saved >/srv/data/note")
        backup = backup_id(lab.inv_from(old, "volume.backup", "data", "--json"))
        lab.inv_from(old, *WRITE, "echo latest >/srv/data/note")
        shop = create_shop(tmp_path / "shop")
        shop.inv_from(old, "secrets.set", "PGPASSWORD", "--file", str(secret))
        shop.inv_from(old, "deploy", "--yes")
        shop.inv_from(old, *SQL, "CREATE TABLE orders (id serial); INSERT INTO orders DEFAULT VALUES")
        # Otherwise the restore can halve the dump, which `status` reports as a shrunk backup.
        shop.inv_from(old, *SQL, "CREATE TABLE products AS SELECT generate_series(1, 10000)")
        dump = backup_id(shop.inv_from(old, "volume.backup", "ledger", "--json"))
        lab.inv_from(old, "snapshot.save", snapshot)

    before = processes(lab)
    with LoadGenerator(_SITE, rate=20) as reads, LoadGenerator(ORDER, rate=2) as writes:
        eventually(lambda: len(writes.samples) >= 5)
        print(lab.deploy())
        shop.inv_ok("deploy", "--yes")
        earlier = backup_ids(shop)
        eventually(lambda: bool(backup_ids(shop) - earlier), 180)  # the schedule continues
    print(f"{len(reads.samples)} reads and {len(writes.samples)} writes")
    for load in (reads, writes):  # a queue builds up slowly, and an outage starts at once
        print("milliseconds by second:", {round(sample.due_s): round(sample.ms) for sample in load.samples})
    assert reads.failed() + writes.failed() == []
    assert order_count(shop) == 1 + len(writes.samples)
    assert processes(lab) == before
    assert "nothing changed" in lab.deploy()
    assert site() == [b"two", b"swordfish"]
    assert served_note(lab) == "latest"

    lab.inv_ok("service.rollback", "web", "--yes")
    eventually(lambda: site() == [b"one", b"swordfish"])
    lab.inv_ok("volume.restore", "data", "--at", backup, "--yes")
    assert served_note(lab) == "saved"
    shop.inv_ok("volume.restore", "ledger", "--at", dump, "--yes")
    assert order_count(shop) == 1
    lab.inv_ok("snapshot.restore", snapshot, "--yes")
    eventually(lambda: site() == [b"two", b"swordfish"])
    lab.wait_healthy()
    lab.inv_ok("verify", "--history")
