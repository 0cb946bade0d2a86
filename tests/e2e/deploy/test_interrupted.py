"""Interrupted and concurrent deploys. A host has its old or its new files, never a mix, and the next deploy completes."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest

from tests.e2e.support.interruptions import APPLY_RUNS, apply_blocked, wait_until_idle
from tests.e2e.support.lab import HOSTS, Lab
from tests.e2e.support.security_checks import with_metrics_from

FILES = "/etc/nexus/firewall.nft /etc/nexus/metrics.json /etc/nexus/host.json /etc/systemd/system/nexus-metrics.service"


def checksums(lab: Lab, host: str) -> str:
    return lab.run(host, f"sha256sum {FILES}")


@pytest.mark.parametrize("step", ["workers: w1", "w1 +validating configuration", "w1 +placing files", "w1 +done: "])
def test_killed_deploy_leaves_hosts_consistent_and_can_be_rerun(
    restored_lab: Lab, tmp_path_factory: pytest.TempPathFactory, step: str
) -> None:
    """After SIGKILL at any step, each host's files are either all old or all new."""
    directory = tmp_path_factory.mktemp("killed")
    changed = with_metrics_from(restored_lab, directory)
    old = {h: checksums(restored_lab, h) for h in ("w1", "w2")}
    changed.kill_at(step, "deploy", "--yes")
    wait_until_idle(restored_lab)
    after_kill = {h: checksums(restored_lab, h) for h in ("w1", "w2")}
    changed.deploy()
    new = {h: checksums(restored_lab, h) for h in ("w1", "w2")}
    assert all(after_kill[h] in (old[h], new[h]) for h in after_kill)
    assert all(old[h] != new[h] for h in after_kill)
    for host in HOSTS:
        leftovers = "ls -d /var/lib/nexus/in.* /etc/nexus/*.nexus-new-* 2>/dev/null"
        assert restored_lab.run(host, leftovers, check=False) == ""
    assert changed.inv("plan").returncode == 0


def test_ctrl_c_stops_deploy_and_releases_lock(restored_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> None:
    directory = tmp_path_factory.mktemp("ctrlc")
    changed = with_metrics_from(restored_lab, directory)
    with apply_blocked(restored_lab, "w1"):
        process = changed.start_inv("deploy", "--yes")
        restored_lab.eventually("w1", APPLY_RUNS)
        os.killpg(process.pid, signal.SIGINT)
    assert process.wait(timeout=120) == 130
    wait_until_idle(restored_lab)
    changed.deploy()
    assert changed.inv("plan").returncode == 0


def test_connection_lost_during_upload_changes_nothing(restored_lab: Lab) -> None:
    """sshd is killed while the Consul binary is being uploaded. No partial file remains."""
    restored_lab.run("w1", "systemctl stop consul; rm -rf /usr/local/bin/consul /var/lib/nexus/store/*")
    kill_sshd = "until ls -d /var/lib/nexus/in.* 2>/dev/null; do :; done; pkill -9 -f 'sshd.*: root@notty'"
    subprocess.run(["docker", "exec", "-d", "nexus-lab-w1", "sh", "-c", kill_sshd], check=True)
    process = restored_lab.start_inv("deploy", "--hosts", "w1", "--yes")
    assert process.wait(timeout=120) == 1
    restored_lab.eventually("w1", "! ls -d /var/lib/nexus/in.* && test ! -e /usr/local/bin/consul")
    restored_lab.deploy()
    assert restored_lab.run("w1", "systemctl is-active consul").strip() == "active"


@pytest.mark.parametrize("free", [0, 32, 8])
def test_full_disk_keeps_old_generation(restored_lab: Lab, tmp_path_factory: pytest.TempPathFactory, free: int) -> None:
    changed = with_metrics_from(restored_lab, tmp_path_factory.mktemp("full"))
    before = checksums(restored_lab, "w1")
    # Move /var/lib/nexus to its own file system with only `free` KiB left, which is too little for the payload.
    restored_lab.run(
        "w1",
        "cp -a /var/lib/nexus /root/kept && mount -t tmpfs -o size=80m tmpfs /var/lib/nexus && "
        "cp -a /root/kept/. /var/lib/nexus/; dd if=/dev/zero of=/var/lib/nexus/fill bs=4k 2>/dev/null; "
        f"truncate -s -{free}K /var/lib/nexus/fill",
    )
    try:
        result = changed.inv("deploy", "--hosts", "w1", "--yes")
        after = checksums(restored_lab, "w1")
    finally:
        restored_lab.run("w1", "umount /var/lib/nexus; rm -rf /root/kept")
    assert result.returncode == 1
    assert "nothing was changed" in result.stderr
    assert after == before
    assert restored_lab.run("w1", "systemctl is-active consul").strip() == "active"
    changed.inv_ok("deploy", "--hosts", "w1", "--yes")


def test_concurrent_deploy_is_refused_and_names_lock_holder(
    restored_lab: Lab, tmp_path_factory: pytest.TempPathFactory
) -> None:
    directory = tmp_path_factory.mktemp("two")
    changed = with_metrics_from(restored_lab, directory)
    with apply_blocked(restored_lab, "m2"):
        first = changed.start_inv("deploy", "--yes")
        restored_lab.eventually("m2", APPLY_RUNS)
        second = changed.inv("deploy", "--yes")
    assert first.wait(timeout=120) == 0
    assert second.returncode == 1
    assert "has held the cluster lock since" in second.stderr
    assert "deploy --hosts all" in second.stderr
    assert restored_lab.run("m1", "ls /var/lib/nexus/lock", check=False) == ""


def test_lock_from_another_machine_blocks_deploy_until_unlock(restored_lab: Lab) -> None:
    restored_lab.run("w1", "echo '# drift' >> /etc/consul.d/consul.hcl")
    lock = "id x1\\norigin elsewhere::1\\noperator ann@elsewhere\\ncommand deploy\\nsince %s\\nexpires %s\\n"
    restored_lab.run("m1", f"printf '{lock}' $(date +%s) $(($(date +%s) + 600)) > /var/lib/nexus/lock")
    refused = restored_lab.inv("deploy", "--yes")
    assert refused.returncode == 1
    assert "ann@elsewhere" in refused.stderr
    restored_lab.inv_ok("unlock", "--yes")
    restored_lab.deploy()


def test_commit_interrupted_by_power_loss_completes_at_boot(restored_lab: Lab) -> None:
    """The commit is marked as pending, with one file not yet renamed. It must complete before Consul starts."""
    content = restored_lab.run("w1", "cat /etc/consul.d/consul.hcl")
    restored_lab.run(
        "w1",
        "g=$(readlink /var/lib/nexus/current) && cd /etc/consul.d && "
        "printf 'put\\t/etc/consul.d/consul.hcl\\nend\\n' > /var/lib/nexus/$g/actions && "
        "mv consul.hcl consul.hcl.nexus-new-${g##*/} && ln -s $g /var/lib/nexus/pending",
    )
    subprocess.run(["docker", "restart", "--time", "1", "nexus-lab-w1"], check=True, capture_output=True)
    restored_lab.wait_active("w1", "ssh", "consul", "nexus-worker")
    assert restored_lab.run("w1", "cat /etc/consul.d/consul.hcl") == content
    assert restored_lab.run("w1", "ls /var/lib/nexus/pending", check=False) == ""
    assert restored_lab.inv("plan", "--hosts", "w1").returncode == 0
