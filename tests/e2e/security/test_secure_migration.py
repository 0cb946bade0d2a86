"""Migration of a cluster without ACLs, TLS or gossip encryption to a secure one on the mesh, by a normal deploy."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import pytest

from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import member_address
from tests.e2e.support.interruptions import kill_at_each
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, eventually, wipe
from tests.e2e.support.timings import Timings
from tests.support.toolkit_releases import checked_out, git

FIRST_SECURE = "fabfile/core/consul_files.py"  # the commit that added this file is the first that secures clusters
API = "http://127.0.0.1:8500/v1"
# The migration moves the API from the TCP port to the socket.
CURL = "curl -s $(test ! -S /run/consul/http.sock || echo --unix-socket /run/consul/http.sock)"
_DEPLOY_SECONDS = 400  # the move to the mesh, three security levels, and closing the old ports
_WATCHED_HOSTS = ("m1", "w1")
# Logs the time and the Raft leader that the local Consul agent reports, or "-".
_WATCH_LEADER = f"""
import json, subprocess, time
with open("/run/leader.log", "w", buffering=1) as log:
    while True:
        try:
            leader = json.loads(subprocess.getoutput("{CURL} -m 2 {API}/status/leader"))
        except ValueError:
            leader = ""
        print(time.monotonic(), leader or "-", file=log)
        time.sleep(0.2)
"""


@pytest.fixture(scope="module")
def old_toolkit(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A checkout of the last commit that deployed clusters without security."""
    try:
        commit = git("rev-parse", "--verify", git("log", "--diff-filter=A", "--format=%H", "--", FIRST_SECURE) + "^")
    except (subprocess.CalledProcessError, FileNotFoundError):
        pytest.skip("the required commit is not in this checkout's history (shallow clone?)")
    with checked_out(commit, tmp_path_factory.mktemp("before") / "toolkit") as tree:
        yield tree


@dataclass
class InsecureCluster:
    """A cluster without any security, with a service on w1."""

    lab: Lab
    pid: str

    def passing(self) -> bool:
        """Return whether the service is passing. Uses the management token once it exists."""
        file = self.lab.state / "secrets.json"
        token = json.loads(file.read_text())["management"] if file.exists() else None
        response = self.lab.run(
            "m1",
            f"umask 077; h=$(mktemp); cat >$h; {CURL} -H @$h '{API}/health/service/legacy?passing'; rm $h",
            stdin=f"X-Consul-Token: {token}\n" if token else "",
        )
        return response.startswith("[{")

    def assert_secure(self) -> None:
        """Assert that writes need a token, gossip is encrypted, and all hosts are alive at the highest security level."""
        lab = self.lab
        for host in ("m1", "w1"):
            code = lab.run(host, f"{CURL} -o /dev/null -w '%{{http_code}}' -X PUT -d x {API}/kv/{keys.PRIMARY_LOCK}")
            assert code == "403", host
        everywhere = f"[{len(HOSTS)}/{len(HOSTS)}]"

        def key_is_everywhere() -> bool:
            keyring = lab.consul("m1", "keyring -list", check=False)
            return everywhere in keyring and lab.secrets()["gossip"] in keyring

        eventually(key_is_everywhere)  # gossip queries can be lost
        lab.eventually("m1", f"test $(consul members | grep -c alive) = {len(HOSTS)}")
        voters = lab.consul("m1", "operator raft list-peers").splitlines()[1:]
        assert sorted(line.split()[0] for line in voters) == sorted(MANAGERS)
        for host in HOSTS:
            assert json.loads(lab.run(host, "cat /etc/nexus/host.json"))["security"] == 3
            assert member_address(lab, host) == lab.mesh_address(host)
            rules = lab.run(host, "nft list table inet nexus")
            assert 'iifname "nexus-wg"' in rules
            assert "198.18.7" not in rules  # the old ports are closed
        assert lab.inv("plan").returncode == 0
        lab.wait_healthy()


@pytest.fixture
def insecure(lab: Lab, old_toolkit: Path) -> Iterator[InsecureCluster]:
    """The lab, wiped and then deployed with the old toolkit."""
    wipe(lab)
    shutil.rmtree(lab.state)
    lab.deploy_from(old_toolkit)
    assert not (lab.state / "secrets.json").exists()
    assert "security" not in lab.run("m1", "cat /etc/nexus/host.json")
    lab.run("m1", f"curl -sf -X PUT -d x {API}/kv/open | grep true")
    lab.run("w1", "systemd-run --quiet --unit=legacy python3 -m http.server 8088 --directory /run/lock")
    check = '{"Name": "legacy", "Port": 8088, "Check": {"TCP": "127.0.0.1:8088", "Interval": "1s", "Timeout": "1s"}}'
    lab.run("w1", f"curl -sf -X PUT -d '{check}' {API}/agent/service/register")
    lab.eventually("m1", f"curl -s '{API}/health/service/legacy?passing' | grep -q legacy")
    yield InsecureCluster(lab, lab.run("w1", "systemctl show --value -p MainPID legacy").strip())
    lab.deploy()  # a failed test may have left the cluster insecure
    lab.consul("w1", "services deregister -id=legacy")
    lab.run("w1", "systemctl stop legacy")


def longest_leaderless_gap(lab: Lab, host: str) -> float:
    """Return the longest time in seconds for which the host's Consul agent reported no leader."""
    log = lab.run(host, "systemctl is-active --quiet leader-watch && cat /run/leader.log")
    rows = [line.split() for line in log.splitlines()]
    times = [rows[0][0], *(at for at, leader in rows if leader != "-"), rows[-1][0]]
    return max(later - earlier for earlier, later in pairwise(map(float, times)))


@contextmanager
def leader_watched(lab: Lab, timings: Timings, name: str) -> Iterator[None]:
    """Record the longest leaderless gap during the block. The target allows for an election or an agent's restart."""
    start = "cat >/run/leader.py && systemd-run --quiet --collect --unit=leader-watch python3 /run/leader.py"
    for host in _WATCHED_HOSTS:
        lab.run(host, start, check=False, stdin=_WATCH_LEADER)
    try:
        yield
        timings.record(name, lambda: max(longest_leaderless_gap(lab, host) for host in _WATCHED_HOSTS), target=10)
    finally:
        for host in _WATCHED_HOSTS:
            lab.run(host, "systemctl stop leader-watch; rm -f /run/leader.py /run/leader.log", check=False)


def test_deploy_secures_a_cluster_without_restarting_services(insecure: InsecureCluster, timings: Timings) -> None:
    lab = insecure.lab
    with leader_watched(lab, timings, "longest leaderless gap while securing a cluster"):
        assert "security level 3 of 3" in lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=_DEPLOY_SECONDS)
    assert lab.run("w1", "systemctl show --value -p MainPID legacy").strip() == insecure.pid
    eventually(insecure.passing)
    insecure.assert_secure()


def test_interrupted_migration_is_completed_by_the_next_deploy(insecure: InsecureCluster, timings: Timings) -> None:
    """The deploy is killed during the second of three passes. The cluster keeps working in the meantime."""
    lab = insecure.lab
    with leader_watched(lab, timings, "longest leaderless gap while securing is interrupted and resumed"):
        # The second run resumes at level 2, and is killed when the first manager has reached it.
        kill_at_each(lab, ("security level 2 of 3", r"m\d +done: "), "deploy", "--yes")
        levels = {h: json.loads(lab.run(h, "cat /etc/nexus/host.json"))["security"] for h in HOSTS}
        print(f"killed at {levels}")
        assert min(levels.values()) < 3
        eventually(insecure.passing)
        lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=_DEPLOY_SECONDS)
    assert lab.run("w1", "systemctl show --value -p MainPID legacy").strip() == insecure.pid
    eventually(insecure.passing)
    insecure.assert_secure()
