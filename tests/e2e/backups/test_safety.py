"""What a compromised worker and a failing repository host can do to backups. The tests build on each other."""

from __future__ import annotations

import json
import shlex

import pytest

from fabfile.session.facts.paths import BACKUP_TOKEN_FILE, RESTIC_BINARY
from nexus_agents.protocol.backups import ADMIN_PORT, APPEND_PORT, KEY_SERVICE_PORT, Credentials, key_service_token
from nexus_agents.protocol.codec import decode
from tests.e2e.support.attackers import WORKER_ROOT, Actor, read_files
from tests.e2e.support.backups import REPOSITORIES, VOLUMES, backup_health
from tests.e2e.support.cluster_state import is_settled
from tests.e2e.support.lab import Lab, eventually, service_host
from tests.e2e.support.security_checks import ADDRESS

HOLDERS = {"own": "w1", "other": "w2"}  # each is a service and its volume; the attacker is root on w1
DATA = f"{VOLUMES}/own"
MAIN_PID = "systemctl show -P MainPID nexus-svc-own"
CHECKSUMS = f"find {REPOSITORIES}/volume-own -type f ! -path '*/locks/*' -exec sha256sum {{}} +"


def request_key(lab: Lab, host: str, volume: str, *, with_token: bool = True) -> tuple[int, str]:
    token = key_service_token(lab.run(host, f"cat {BACKUP_TOKEN_FILE}").strip()) if with_token else "guess"
    url = f"http://{lab.mesh_address('m1')}:{KEY_SERVICE_PORT}/v1/keys/{volume}"
    output = lab.run(host, f"curl -sS -w '%{{http_code}}' -H @- {url}", stdin=f"Authorization: Bearer {token}")
    return int(output[-3:]), output[:-3]


def credentials(lab: Lab, volume: str) -> Credentials:
    status, body = request_key(lab, HOLDERS[volume], volume)
    assert status == 200, body
    return decode(tuple[Credentials, ...], body)[0]


def free_mebibytes(lab: Lab) -> int:
    return int(lab.run("m1", f"df -BM --output=avail {REPOSITORIES}").split()[1].rstrip("M"))


def await_reason(lab: Lab, reason: str) -> None:
    """Wait until `volume.list` shows why the backup of `own` fails, or no reason."""
    eventually(
        lambda: (backup_health(lab)["own"]["destinations"]["nearby"]["reason"] or "") == reason,
        describe=lambda: backup_health(lab),
    )


@pytest.fixture(scope="module", autouse=True)
def _note_on_w1(cluster: Lab) -> None:
    """Put the volume `own` on w1, and back it up with a note in it."""
    eventually(lambda: is_settled(cluster))
    if service_host(cluster, "own") != "w1":
        cluster.inv_ok("volume.move", "own", "w1", "--yes")
    cluster.run("w1", f"echo saved >{DATA}/note")
    cluster.inv_ok("volume.backup", "own")


def test_worker_gets_only_the_keys_of_its_volumes(cluster: Lab) -> None:
    assert credentials(cluster, "own").password != credentials(cluster, "other").password
    assert [request_key(cluster, "w1", volume)[0] for volume in ("other", "_consul")] == [403, 403]
    assert request_key(cluster, "w1", "own", with_token=False)[0] == 401


def test_backup_keys_are_not_on_workers_or_in_consul(cluster: Lab) -> None:
    master_key = json.loads(cluster.run("m1", "cat /etc/nexus/secret-backup-manager.json"))["keyring"]["master_key"]
    own = credentials(cluster, "own")
    script = read_files("/etc", "/run", "/var/lib", "/var/cache", "/tmp") + "; journalctl -o cat"
    found = Actor(WORKER_ROOT, "w1", "sh").run(cluster, script) + cluster.consul("m1", "kv get -recurse")
    secrets = (
        cluster.run("w1", f"cat {BACKUP_TOKEN_FILE}").strip(),
        master_key,
        own.password,
        own.login["RESTIC_REST_PASSWORD"],
    )
    assert [secret in found for secret in secrets] == [True, False, False, False]


def test_worker_cannot_delete_or_overwrite_backups(cluster: Lab) -> None:
    own, before = credentials(cluster, "own"), cluster.run("m1", CHECKSUMS)
    login = f"{own.login['RESTIC_REST_USERNAME']}:{own.login['RESTIC_REST_PASSWORD']}"

    def status(options: str, path: str, port: int = APPEND_PORT) -> int:
        url = f"http://{cluster.mesh_address('m1')}:{port}{path}"
        return int(cluster.run("w1", f"curl -sS -o /dev/null -w '%{{http_code}}' -u {login} {options} {url}"))

    snapshot = "/volume-own/snapshots/" + cluster.run("m1", f"ls -t {REPOSITORIES}/volume-own/snapshots").split()[0]
    for path in (snapshot, "/volume-own/config"):
        assert status("", path) == 200
        assert {status(how, path, port) for how in ("-X DELETE", "-d x") for port in (APPEND_PORT, ADMIN_PORT)} == {403}
    assert {status("", f"/{name}/config") for name in ("volume-other", "consul")} == {403}
    restic = shlex.join(["env", *map("=".join, own.environment().items()), RESTIC_BINARY, "--no-cache"])
    assert "403" in cluster.run("w1", f"timeout 20 {restic} forget --retry-lock 15s latest 2>&1", check=False)
    assert next(line for line in before.splitlines() if line.endswith(snapshot)) in cluster.run("m1", CHECKSUMS)


def test_services_and_outsiders_cannot_reach_the_backup_ports(cluster: Lab) -> None:
    def open_ports(host: str, address: str, prefix: str = "") -> list[int]:
        connect = f"{prefix} curl -s -o /dev/null --connect-timeout 1 http://{address}:$port/ && echo $port"
        return list(map(int, cluster.run(host, f"for port in 870 871 872; do {connect}; done 2>&1", check=False).split()))

    assert open_ports("w1", cluster.mesh_address("m1")) == [KEY_SERVICE_PORT, APPEND_PORT, ADMIN_PORT]
    assert open_ports("w1", cluster.mesh_address("m1"), f"nsenter --net --target $({MAIN_PID})") == []
    assert open_ports("spare", ADDRESS["m1"]) == []


def test_unreachable_repository_is_reported_and_harms_no_service(cluster: Lab) -> None:
    pid = cluster.run("w1", MAIN_PID)
    cluster.run("m1", "systemctl stop nexus-backup-server")
    result = cluster.inv("volume.backup", "own")
    assert (result.returncode, "nearby" in result.stderr, "unreachable" in result.stderr) == (1, True, True), result
    await_reason(cluster, "unreachable")
    assert "nexus-backup-server" in json.dumps(cluster.status())
    cluster.deploy()
    cluster.inv_ok("volume.backup", "own")
    assert cluster.run("w1", MAIN_PID) == pid


def test_full_repository_leaves_free_space_and_can_be_restored(cluster: Lab) -> None:
    pid = cluster.run("w1", MAIN_PID)
    cluster.run("m1", f"fallocate -l {free_mebibytes(cluster) - 40}M {REPOSITORIES}/filler")
    cluster.run("w1", f"echo unsaved >{DATA}/note; head -c 38M /dev/urandom >{DATA}/large")
    result = cluster.inv("volume.backup", "own")
    assert (result.returncode, "full" in result.stderr) == (1, True), result
    await_reason(cluster, "full")
    assert free_mebibytes(cluster) >= 20  # a tenth of the disk
    assert cluster.run("w1", MAIN_PID) == pid
    cluster.inv_ok("volume.restore", "own", "--host", "w2", "--yes")
    assert cluster.run("w2", f"ls {DATA}; cat {DATA}/note").split() == ["note", "saved"]


def test_former_holder_no_longer_gets_the_key(cluster: Lab) -> None:
    assert [request_key(cluster, host, "own")[0] for host in ("w1", "w2")] == [403, 200]
