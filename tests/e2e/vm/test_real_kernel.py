"""What only a real kernel shows: cgroup v2, AppArmor and a boot. Under emulation the host is also very slow."""

from __future__ import annotations

import json
import subprocess

from fabfile.lab import vm
from tests.e2e.support.lab import eventually
from tests.e2e.vm.conftest import LIMIT, FirstDeploy, VirtualMachine

UNITS = (
    "consul",
    "caddy",
    "nexus-firewall",
    "nexus-network",
    "nexus-orchestrator",
    "nexus-worker",
    "nexus-balancer",
    "nexus-router",
    "nexus-dns",
)
RULES = "nft list table inet nexus"
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
CONTAINER_PID = "docker inspect --format '{{.State.Pid}}' nexus-svc-boxed"
COMMAND_PID = "systemctl show --property MainPID --value nexus-svc-plain"
# `tail` buffers its input until it sees a newline, and /dev/zero has none.
ALLOCATE_100_MB = "busybox head -c 100000000 /dev/zero | busybox tail -n 1 >/dev/null"


def fetch(domain: str, path: str) -> str:
    """The body of a response from the load balancer, or "" if the request fails."""
    authority = f"{domain}:{vm.HTTPS_PORT}"
    argv = ["curl", "--silent", "--fail", "--insecure", "--noproxy", "*", "--max-time", "60"]
    argv += ["--resolve", f"{authority}:{vm.ADDRESS}", f"https://{authority}{path}"]
    return subprocess.run(argv, text=True, capture_output=True, check=False).stdout


def wait_until_served() -> None:
    eventually(lambda: fetch("plain.lab.test", "/hostname") == "vm\n", LIMIT)
    eventually(lambda: fetch("boxed.lab.test", "/") == "hello from a container\n", LIMIT)


def cgroup_of(cluster: VirtualMachine, pid_command: str) -> str:
    """The cgroup v2 directory of the process whose PID the command prints."""
    [line] = cluster.run("vm", f"cat /proc/$({pid_command})/cgroup").splitlines()
    assert line.startswith("0::/")
    return f"/sys/fs/cgroup{line.removeprefix('0::')}"


def test_first_deploy_with_all_roles(first_deploy: FirstDeploy, cluster: VirtualMachine) -> None:
    assert "deployed: 1 of 1 hosts changed, verified" in first_deploy.output
    assert cluster.run("vm", f"systemctl is-active {' '.join(UNITS)}").split() == ["active"] * len(UNITS)
    assert "dport" in cluster.run("vm", RULES)
    assert cluster.run("vm", "ls /sys/class/net | grep nexus").split() == ["nexus0"]  # a single host has no mesh
    assert cluster.ssh("systemctl is-active nexus-firewall-undo.timer").stdout == "inactive\n"
    assert cluster.inv("plan", timeout=LIMIT).returncode == 0
    wait_until_served()


def test_deploy_installs_apparmor_parser_and_confines_containers(first_deploy: FirstDeploy, cluster: VirtualMachine) -> None:
    assert first_deploy.container_before.returncode != 0
    assert "apparmor_parser" in first_deploy.container_before.stderr
    assert "+ package apparmor on vm" in first_deploy.output
    assert cluster.run("vm", f"cat /proc/$({CONTAINER_PID})/attr/current").strip() == "docker-default (enforce)"


def test_command_and_container_reach_each_other_by_name(cluster: VirtualMachine) -> None:
    wget = "/bin/busybox wget -q -O -"
    assert cluster.run("vm", f"docker exec nexus-svc-boxed {wget} http://plain:8082/hostname") == "vm\n"
    in_command = f"nsenter --target $({COMMAND_PID}) --net --mount"
    assert cluster.run("vm", f"{in_command} {wget} http://boxed:8081/") == "hello from a container\n"


def test_cgroup_v2_enforces_the_memory_limits(cluster: VirtualMachine) -> None:
    for pid_command, megabytes in ((COMMAND_PID, 48), (CONTAINER_PID, 64)):
        cgroup = cgroup_of(cluster, pid_command)
        assert int(cluster.run("vm", f"cat {cgroup}/memory.max")) == megabytes << 20
        exceeded = cluster.ssh(f"echo $$ >{cgroup}/cgroup.procs && {ALLOCATE_100_MB}")
        assert exceeded.returncode != 0
        kills = cluster.run("vm", "journalctl --dmesg --grep oom-kill: --output cat")
        assert f"oom_memcg={cgroup.removeprefix('/sys/fs/cgroup')}," in kills


def test_services_together_cannot_use_the_memory_of_the_system(cluster: VirtualMachine) -> None:
    for pid_command in (COMMAND_PID, CONTAINER_PID):
        assert cgroup_of(cluster, pid_command).startswith("/sys/fs/cgroup/nexus.slice/")
    assert cluster.run("vm", "cd /sys/fs/cgroup; cat nexus.slice/cpu.weight system.slice/cpu.weight") == "25\n100\n"
    pids = f"systemctl show --property MainPID {' '.join(UNITS)}; {COMMAND_PID}; {CONTAINER_PID}"
    before = cluster.run("vm", pids)
    hog = cluster.ssh("systemd-run --wait -G --slice nexus.slice busybox dd if=/dev/zero of=/dev/null bs=800M count=1")
    assert hog.returncode != 0
    assert "oom_memcg=/nexus.slice," in cluster.run("vm", "journalctl --dmesg --grep oom-kill: --output cat")
    assert cluster.run("vm", pids) == before


def test_cluster_recovers_from_a_reboot(cluster: VirtualMachine) -> None:
    boot_id, rules = cluster.run("vm", BOOT_ID), cluster.run("vm", RULES)
    cluster.inv_ok("host.reboot", "vm", "--allow-downtime", "--yes", timeout=LIMIT)
    assert cluster.run("vm", BOOT_ID) != boot_id
    assert cluster.run("vm", RULES) == rules
    cluster.wait_healthy(LIMIT)
    wait_until_served()
    assert cluster.run("vm", "systemctl list-units --failed --no-legend") == ""
    assert cluster.inv("plan", timeout=LIMIT).returncode == 0


def test_service_recovers_from_a_kill_service_drill(cluster: VirtualMachine) -> None:
    pid = cluster.run("vm", COMMAND_PID)
    options = ("--target", "service:plain", "--force", "the only instance", "--rate", "2", "--yes", "--json")
    result = cluster.inv("chaos.kill-service", *options, timeout=LIMIT)
    record = json.loads(result.stdout)
    # The verdict depends on the recovery time, which is meaningless on an emulated CPU. The drill must still complete.
    assert record["verdict"] in ("PASS", "FAIL"), result.stderr
    assert {event["kind"] for event in record["timeline"]} >= {"fault", "recovered", "healed"}, result.stderr
    assert record["leadership_violations"] == []
    assert cluster.run("vm", COMMAND_PID) not in (pid, "0\n")
    cluster.wait_healthy(LIMIT)
    wait_until_served()


def test_destroy_removes_the_cluster(cluster: VirtualMachine) -> None:
    output = cluster.inv_ok("destroy", "--cluster", "vm", "--volumes", "--yes", timeout=LIMIT)
    assert "Docker's client" not in output
    units = cluster.run("vm", "systemctl list-units --no-legend --plain 'nexus*' 'consul*' 'caddy*'")
    assert units == ""
    assert cluster.run("vm", "find /etc /var/lib /usr/local -name 'nexus*' ! -name 'nexus-lab*' -o -name 'consul*'") == ""
    assert "nexus" not in cluster.run("vm", "nft list tables; ls /sys/class/net; ip netns list; docker network ls")
    assert cluster.run("vm", "docker ps --all --quiet") == ""
