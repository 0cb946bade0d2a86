"""Consul snapshots on the lab: storage, encryption, interrupted restores, and recovery from the loss of all managers."""

from __future__ import annotations

import hashlib
import json
import shutil
from pathlib import Path

from pyrage import decrypt, x25519

from fabfile.session.consul_client.snapshot_format import parse_snapshot
from fabfile.session.state.model import STATE_FILE
from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import processes
from tests.e2e.support.lab import MANAGERS, Lab, eventually, wipe
from tests.e2e.support.repositories import ENTRY_POINTS, Repository

STAT_PERMISSIONS = "stat -c %a%U /var/lib/nexus-snapshots /var/lib/nexus-snapshots/*"


def epoch(lab: Lab) -> int:
    return int(lab.status()["epoch"])


def service_addresses(lab: Lab) -> dict[str, str]:
    table = json.loads(lab.consul("m1", f"kv get {keys.NETWORK_TABLE}", check=False) or "{}")
    return {name: entry["address"] for name, entry in table.get("services", {}).items()}


def test_deploy_and_timer_snapshots_are_stored_and_downloadable(services_lab: Lab, tmp_path: Path) -> None:
    """A deploy stores its snapshot on every manager and locally. The timer stores one on its own manager only."""
    lab = services_lab
    assert lab.run("m2", "systemctl is-active nexus-snapshot.timer") == "active\n"
    lab.run("m1", "rm /usr/local/lib/nexus/snapshot.sh")
    lab.deploy()
    lab.run("m2", "systemctl start nexus-snapshot")
    snapshots = json.loads(lab.inv_ok("snapshot.list", "--json").partition("\n]")[0] + "\n]")
    deployed = next(s for s in snapshots if s["reason"] == "deploy")
    assert (sorted(deployed["hosts"]), deployed["local"]) == (list(MANAGERS), True)
    scheduled = next(s for s in snapshots if s["reason"] == "scheduled" and s["hosts"] == ["m2"])
    lab.inv_ok("snapshot.get", scheduled["name"], str(tmp_path / "m2.snap"))
    assert (tmp_path / "m2.snap").read_bytes().startswith(b"age-encryption.org/")
    assert set(lab.run("m2", STAT_PERMISSIONS).split()) == {"700root", "600root"}
    for host in ("m1", "m2"):  # delete all copies but m3's, which must be enough
        lab.run(host, f"rm /var/lib/nexus-snapshots/{deployed['name']}")
    (lab.state / f"snapshots/{deployed['name']}.age").unlink()
    lab.inv_ok("snapshot.get", deployed["name"], str(tmp_path / "m3.snap"))


def test_new_snapshot_deletes_only_the_oldest_ones_of_its_kind(services_lab: Lab) -> None:
    """A manager retains 24 scheduled snapshots."""
    lab, directory = services_lab, "/var/lib/nexus-snapshots"
    old = [f"202001{day:02}T000000Z-m3-scheduled.snap" for day in range(1, 31)]
    other = "20190101T000000Z-m3-deploy.snap"
    lab.run("m3", f"mkdir -p {directory} && cd {directory} && rm -f ./*-scheduled.snap && touch {' '.join(old)} {other}")
    lab.run("m3", "systemctl start nexus-snapshot")
    names = lab.run(
        "m3", f"cd {directory} && ls ./*-scheduled.snap {other} | xargs -n 1 basename && rm ./20[12][09]*"
    ).split()
    assert sorted(names)[:-1] == [other, *old[-23:]]


def test_manager_snapshots_are_encrypted_once_age_is_installed(services_lab: Lab, tmp_path: Path) -> None:
    """Without `age`, a snapshot is stored in plaintext and doctor reports it. The next run encrypts it in place."""
    lab = services_lab
    take_snapshot = "systemctl start nexus-snapshot; ls /var/lib/nexus-snapshots/*-scheduled.snap | tail -n 1"

    def plaintext_hosts() -> list[list[str]]:
        findings = json.loads(lab.inv("doctor", "--json").stdout)["findings"]
        return [finding["hosts"] for finding in findings if finding["check"] == "snapshot encryption"]

    lab.run("m2", "mv /usr/bin/age /usr/bin/age.away")
    try:
        path = lab.run("m2", take_snapshot).strip()
        digest = lab.run("m2", f"gzip -t <{path} && sha256sum <{path}").split()[0]
        mtime = lab.run("m2", f"stat -c %Y {path}")
        assert plaintext_hosts() == [["m2"]]
    finally:
        lab.run("m2", "mv /usr/bin/age.away /usr/bin/age")
    newer = lab.run("m2", f"sleep 1; {take_snapshot}").strip()
    assert (plaintext_hosts(), lab.run("m2", f"stat -c %Y {path}")) == ([], mtime)
    identity = x25519.Identity.from_str(lab.secrets()["snapshots"])
    for name, file in ((path, tmp_path / "older"), (newer, tmp_path / "newer")):
        lab.inv_ok("snapshot.get", Path(name).name, str(file))
        assert lab.run("m2", f"sha256sum <{name}").split()[0] == hashlib.sha256(file.read_bytes()).hexdigest()
    assert hashlib.sha256(decrypt((tmp_path / "older").read_bytes(), [identity])).hexdigest() == digest
    assert parse_snapshot(decrypt((tmp_path / "newer").read_bytes(), [identity])).values.raw[keys.DESIRED_SERVICES]
    with_key = lab.run("m2", "grep -rlsa AGE-SECRET-KEY /etc /var/lib/nexus*/ --exclude-dir=store", check=False)
    assert with_key.split() == [STATE_FILE]


def test_killed_restore_can_be_rerun(services_lab: Lab, tmp_path: Path) -> None:
    """It is killed while the orchestrators are stopped. Each has a timer that starts it again."""
    lab, file = services_lab, tmp_path / "lab.snap"
    lab.inv_ok("snapshot.save", str(file))
    lab.kill_at("restoring Consul's state", "snapshot.restore", str(file), "--yes")
    for host in MANAGERS:
        lab.eventually(host, "systemctl is-active nexus-orchestrator || systemctl is-active nexus-orchestrator-undo.timer")
    lab.inv_ok("snapshot.restore", str(file), "--yes")
    lab.inv_ok("verify", "--history")
    lab.wait_healthy()


def test_cluster_recovers_from_loss_of_all_managers(services_lab: Lab, tmp_path: Path) -> None:
    """Follows the runbook, with the state directory lost too. The new managers must not stop running instances."""
    lab, file, secrets = services_lab, tmp_path / "lab.snap", tmp_path / "lab.age"
    (tmp_path / "pass").write_text("correct horse battery\n")
    lab.inv_ok("secrets.export", str(secrets), "--passphrase-file", str(tmp_path / "pass"))
    lab.consul("m1", "kv put mine/setting kept")
    lab.inv_ok("snapshot.save", str(file))
    running, before, addresses = processes(lab), epoch(lab), service_addresses(lab)
    wipe(lab, MANAGERS)
    shutil.move(lab.state, tmp_path / "state")
    lab.inv_ok("secrets.import", str(secrets), "--passphrase-file", str(tmp_path / "pass"))
    first_deploy = lab.inv("deploy", "--hosts", "all", "--yes", timeout=300)
    assert first_deploy.returncode == 1, first_deploy.stderr
    assert "have no record of the services on" in first_deploy.stderr
    # The new managers do not know which secrets are in use, so a deploy that changes a host must not prune them.
    secrets_file = "/etc/nexus/services/shop/web.secrets-0123456789abcdef"
    lab.run("w1", f"install -D -m 600 /dev/null {secrets_file}")
    lab.run("m1", "rm /usr/local/lib/nexus/snapshot.sh")
    assert "have no record of the services on" in lab.inv("deploy", "--yes").stderr
    lab.run("w1", f"rm {secrets_file} && rmdir /etc/nexus/services/shop")
    assert service_addresses(lab) == {}
    assert running <= processes(lab)
    lab.inv_ok("snapshot.restore", str(file), "--yes", timeout=300)
    assert running <= processes(lab)
    eventually(lambda: service_addresses(lab) == addresses)
    assert epoch(lab) > before + 99
    assert lab.consul("m1", "kv get mine/setting") == "kept\n"
    lab.inv_ok("takeover", "--yes")
    lab.deploy()
    assert lab.status()["ownership"] == "owner"
    lab.wait_healthy()
    lab.inv_ok("verify")


def test_application_that_changed_after_the_snapshot_does_not_affect_the_others(services_lab: Lab, tmp_path: Path) -> None:
    lab, file = services_lab, tmp_path / "lab.snap"
    blog, shop = (Repository.create(tmp_path / name) for name in ("blog", "shop"))

    def deploy(app: Repository, version: str) -> None:
        services = {
            "site": {"static": "./public", "domain": f"{app.directory.name}.lab.test"},
            "job": {"command": ["true"], "schedule": "0 0 1 1 *"},
            "queue": {"command": ["sleep", "infinity"], "env": {"VERSION": version}},
        }
        document = {"app": app.directory.name, "cluster": ENTRY_POINTS, "services": services}
        app.commit({"services.yml": document, "public/index.html": version})
        app.inv_ok("deploy", "--yes")

    def assert_served(domain: str, page: str) -> None:
        lab.eventually("lb1", f"curl -skL --noproxy '*' --connect-to ::127.0.0.1: http://{domain} | grep -x {page}")

    deploy(blog, "one")
    deploy(shop, "one")
    lab.inv_ok("snapshot.save", str(file))
    deploy(shop, "two")
    running = processes(lab)
    wipe(lab, MANAGERS)
    assert "have no record of the services on" in lab.inv("deploy", "--hosts", "all", "--yes", timeout=300).stderr
    assert "what the hosts run for: shop\n" in lab.inv_ok("snapshot.restore", str(file), "--yes", timeout=300)
    lab.deploy()
    assert "nothing changed" in blog.inv_ok("deploy", "--yes")
    assert_served("shop.lab.test", "two")
    deploy(shop, "two")
    assert_served("blog.lab.test", "one")
    blog.inv_ok("service.start", "job")
    assert running <= processes(lab)
    for app in (blog, shop):
        app.inv_ok("app.remove", app.directory.name, "--yes")
