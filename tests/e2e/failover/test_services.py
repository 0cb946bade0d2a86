"""Recovery of services and failover of the primary: clients are not affected, and only one primary acts at a time."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from fabfile.lab import compose, demo_services
from nexus_agents.protocol import keys
from tests.e2e.support import python_versions
from tests.e2e.support.cluster_state import (
    HELLO,
    WORKERS,
    history_violations,
    is_settled,
    other_primary,
    primary,
    running_pids,
)
from tests.e2e.support.instances import instance
from tests.e2e.support.interruptions import wait_until_idle
from tests.e2e.support.lab import (
    HOSTS,
    MANAGERS,
    ROOT,
    Lab,
    consul_pids,
    eventually,
    extra_services,
    service_hosts,
    service_lines,
)

BOXED = LoadTarget("127.0.7.6", "boxed.lab.test")


def test_service_is_served_over_https_with_security_headers(services_lab: Lab) -> None:
    """Plain HTTP redirects to HTTPS, an unknown host name gets 404, and requests are logged."""
    curl = "curl -s --max-time 10 --resolve hello.lab.test:443:127.0.7.6 --resolve hello.lab.test:80:127.0.7.6"
    eventually(lambda: "hello from" in _shell(f"{curl} -k https://hello.lab.test/"))
    headers = _shell(f"{curl} -k -D - -o /dev/null https://hello.lab.test/").lower()
    for name in ("strict-transport-security", "content-security-policy", "x-frame-options", "x-content-type-options"):
        assert f"\n{name}: " in headers
    assert "\nserver: caddy" not in headers
    assert "location: https://hello.lab.test/" in _shell(f"{curl} -D - -o /dev/null http://hello.lab.test/").lower()
    assert _shell("curl -s -o /dev/null -w '%{http_code}' http://127.0.7.6/") == "404"
    _shell(f"{curl} -k https://hello.lab.test/")  # the third request over HTTPS
    services_lab.eventually("lb1", "test $(grep -c hello.lab.test /var/log/caddy/access.log) -gt 2")


def _shell(command: str) -> str:
    return subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False, timeout=30).stdout


# Succeeds once a new process responds and the worker has published that its check passes.
_RECOVERED = """p=$(systemctl show -P MainPID {unit}); test $p != 0 && test $p != {before} &&
  nsenter -n -t $p curl -sf -m 1 127.0.0.1:8080 >/dev/null &&
  curl -sf -m 1 -H "X-Consul-Token: $(cat /etc/nexus/secret-worker-token)" \
  --unix-socket /run/consul/http.sock 'localhost/v1/kv/{key}?raw' | grep -E '"{name}": *[{{][^}}]*"passing": *true'
"""


def test_instance_recovers_from_50_consecutive_kills(services_lab: Lab) -> None:
    """The instance is never paused as a crash loop, and the other replica keeps serving."""
    with LoadGenerator(HELLO, rate=10) as load:
        host = service_hosts(services_lab, "hello")[0]
        kill_repeatedly(services_lab, host, 50)
    eventually(lambda: is_settled(services_lab))
    assert "crashed" not in services_lab.inv_ok("service.list")
    assert len(load.failed()) <= len(load.samples) // 4  # requests in flight may fail
    eventually(lambda: len(running_pids(services_lab, "hello")) == 2)
    # Reset the count. Otherwise, one more kill in a later test would continue this crash loop.
    services_lab.run(host, f"systemctl restart {instance(services_lab, 'hello', host).unit}")
    eventually(lambda: "manual restart" in " ".join(services_lab.inv("service.list").stderr.split()))
    eventually(lambda: is_settled(services_lab))


def kill_repeatedly(lab: Lab, host: str, times: int) -> None:
    target = instance(lab, "hello", host)
    unit = target.unit
    for _ in range(times):
        before = lab.run(host, f"systemctl show -P MainPID {unit}; systemctl kill -s KILL {unit}").split()[0]
        lab.eventually(host, _RECOVERED.format(unit=unit, name=target.name, before=before, key=keys.health_key(host)))
        time.sleep(0.5)  # the worker polls twice a second, and five exits with no pass in between count as a crash loop


def is_token_rejected(lab: Lab, token: str) -> bool:
    """Return whether Consul on m1 rejects the token, which is passed on stdin."""
    curl = "curl -s -o /dev/null -w '%{http_code}' -H @- --unix-socket /run/consul/http.sock localhost/v1/acl/token/self"
    return lab.run("m1", curl, stdin=f"X-Consul-Token: {token}") == "403"


def token_files(lab: Lab) -> dict[str, str]:
    return {h: lab.run(h, "sha256sum </etc/consul.d/secret-tokens.hcl") for h in HOSTS}


def test_interrupted_token_rotation_resumes_and_revokes_old_tokens(services_lab: Lab) -> None:
    """All tokens are replaced, including the management token. Neither Consul nor any service is restarted."""
    old, pids = services_lab.secrets(), consul_pids(services_lab)
    service_pids = running_pids(services_lab, "hello")
    files = token_files(services_lab)
    services_lab.kill_at(r"m\d +done: ", "secrets.rotate", "tokens", "--yes")
    wait_until_idle(services_lab)
    assert {checksum == files[host] for host, checksum in token_files(services_lab).items()} == {True, False}
    services_lab.inv_ok("secrets.rotate", "tokens", "--yes")
    new = services_lab.secrets()
    assert new["management"] != old["management"]
    assert new["retired"] == []
    assert all(checksum != files[host] for host, checksum in token_files(services_lab).items())
    for name, token in old["tokens"].items():
        assert is_token_rejected(services_lab, token["secret"]), name
    assert is_token_rejected(services_lab, str(old["management"]))
    assert not is_token_rejected(services_lab, str(new["management"]))
    assert consul_pids(services_lab) == pids
    assert running_pids(services_lab, "hello") == service_pids
    services_lab.wait_healthy()
    assert_hung_process_is_restarted(services_lab)  # the worker and the catalog mirror must use their new tokens


def passing_instances(lab: Lab, service: str) -> str:
    """Return the service's passing instances as JSON, from a Consul server and not from the local agent."""
    curl = f"curl -s -H @- --unix-socket /run/consul/http.sock 'localhost/v1/health/service/{service}?passing&consistent'"
    return lab.run("m2", curl, stdin=f"X-Consul-Token: {lab.secrets()['management']}")


def assert_hung_process_is_restarted(services_lab: Lab) -> None:
    """Freeze an instance. The servers must see its check fail, and the worker agent must restart it."""
    host = service_hosts(services_lab, "hello")[0]
    before = running_pids(services_lab, "hello")[host]
    target = instance(services_lab, "hello", host)
    eventually(lambda: f'"{target.name}@{host}"' in passing_instances(services_lab, "hello"))
    services_lab.run(host, f"systemctl kill -s STOP {target.unit}")
    eventually(lambda: f'"{target.name}@{host}"' not in passing_instances(services_lab, "hello"))
    eventually(lambda: running_pids(services_lab, "hello").get(host) not in (None, before))
    eventually(lambda: is_settled(services_lab))
    for host in HOSTS:
        log = "journalctl -u consul -o cat --since -5s | grep -E 'ACL not found|blocked by ACLs'"
        assert services_lab.run(host, log, check=False) == ""


def stop(lab: Lab, host: str) -> Callable[[], object]:
    lab.run(host, "systemctl stop nexus-orchestrator")
    return lambda: lab.run(host, "systemctl start nexus-orchestrator")


def kill(lab: Lab, host: str) -> Callable[[], object]:
    lab.run(host, "systemctl kill -s KILL nexus-orchestrator")
    return lambda: None


def freeze(lab: Lab, host: str) -> Callable[[], object]:
    lab.run(host, "systemctl kill -s STOP nexus-orchestrator")
    return lambda: lab.run(host, "systemctl kill -s CONT nexus-orchestrator")


def power_off(lab: Lab, host: str) -> Callable[[], object]:
    subprocess.run(["docker", "kill", compose.container_name(host)], check=True, capture_output=True)
    return lambda: subprocess.run(["docker", "start", compose.container_name(host)], check=True, capture_output=True)


def partition(lab: Lab, host: str) -> Callable[[], object]:
    peers = ", ".join(lab.mesh_address(manager) for manager in MANAGERS if manager != host)
    lab.run(
        host,
        f"""nft add table inet cut; nft add chain inet cut i '{{ type filter hook input priority -200; }}'
        nft add chain inet cut o '{{ type filter hook output priority -200; }}'
        nft add rule inet cut i ip saddr {{ {peers} }} drop; nft add rule inet cut o ip daddr {{ {peers} }} drop""",
    )
    return lambda: lab.run(host, "nft delete table inet cut")


# Drills also cover `stop` and `kill`.
@pytest.mark.parametrize("fault", [stop, kill, freeze, power_off, partition])
def test_standby_takes_over_when_the_primary_fails(
    services_lab: Lab, fault: Callable[[Lab, str], Callable[[], object]]
) -> None:
    """The old primary returns as a standby, and the history never shows two primaries."""
    services_lab.wait_healthy()
    before, epoch = primary(services_lab)
    undo = fault(services_lab, before)
    try:
        eventually(other_primary(services_lab, before))  # bench.failover measures the times
        after, later = primary(services_lab, but=before)
    finally:
        undo()
    if fault is power_off:  # Docker does not start at boot on a lab node
        eventually(lambda: demo_services.ensure_demo_image(["m1"]) is None)  # type: ignore[func-returns-value]
    assert later > epoch
    services_lab.wait_healthy()
    if fault is not partition:  # a partitioned host's gossip can cause another election: see tests/e2e/elections
        assert primary(services_lab) == (after, later)  # the old primary is back and has not reclaimed the lock
    assert history_violations(services_lab) == ()


def test_write_fenced_with_a_stale_session_is_rejected(services_lab: Lab) -> None:
    before = services_lab.consul("m1", f"kv get {keys.assignment_key('w1')}")
    txn = json.dumps(
        [
            {"KV": {"Verb": "check-session", "Key": keys.PRIMARY_LOCK, "Session": "00000000-0000-0000-0000-000000000001"}},
            {"KV": {"Verb": "set", "Key": keys.assignment_key("w1"), "Value": "e30="}},
        ]
    )
    token = services_lab.secrets()["management"]
    put = (
        "umask 077; cat >/tmp/h; curl -s -w '%{http_code}' -H @/tmp/h -X PUT "
        f"-d '{txn}' --unix-socket /run/consul/http.sock localhost/v1/txn; rm /tmp/h"
    )
    response = services_lab.run("m1", put, stdin=f"X-Consul-Token: {token}\n")
    assert response.endswith("409")
    assert services_lab.consul("m1", f"kv get {keys.assignment_key('w1')}") == before


def test_promote_transfers_the_primary_role_in_one_epoch(services_lab: Lab) -> None:
    """Promoting the current primary does nothing, and promoting a worker is refused."""
    before, epoch = primary(services_lab)
    candidate = next(m for m in MANAGERS if m != before)
    eventually(lambda: f'"Node":"{candidate}"' in passing_instances(services_lab, "nexus-orchestrator"))
    services_lab.inv_ok("promote", candidate, "--yes")
    assert primary(services_lab) == (candidate, epoch + 1)
    assert "already" in services_lab.inv_ok("promote", candidate, "--yes")
    assert services_lab.inv("promote", "w1", "--yes").returncode == 1
    assert history_violations(services_lab) == ()


def test_promote_of_a_partitioned_manager_is_declined(services_lab: Lab) -> None:
    """The manager cannot confirm that it is ready, so the current primary keeps its role."""
    services_lab.wait_healthy()
    before = primary(services_lab)
    candidate = next(m for m in MANAGERS if m not in (before[0], services_lab.status()["raft_leader"]))
    undo = partition(services_lab, candidate)
    try:
        result = services_lab.inv("promote", candidate, "--yes")
        assert result.returncode == 1
        assert f"cannot promote {candidate}: it " in result.stderr
        assert primary(services_lab, but=candidate) == before
    finally:
        undo()
    services_lab.wait_healthy()
    assert primary(services_lab) == before
    services_lab.inv_ok("promote", candidate, "--yes")
    assert history_violations(services_lab) == ()


def read_heartbeat(lab: Lab, exclude: str) -> str:
    host = next(m for m in MANAGERS if m != exclude)
    return lab.consul(host, f"kv get -stale {keys.HEARTBEAT}", check=False)


def test_primary_keeps_writing_after_the_raft_leader_fails(services_lab: Lab) -> None:
    """The Raft leader, which is not on the primary's host, loses power. Heartbeats resume under the next leader."""
    services_lab.wait_healthy()
    leader = services_lab.status()["raft_leader"]
    if primary(services_lab)[0] == leader:
        services_lab.inv_ok("promote", next(m for m in MANAGERS if m != leader), "--yes")
    heartbeats: set[str] = set()
    undo = power_off(services_lab, leader)
    try:
        eventually(lambda: heartbeats.add(read_heartbeat(services_lab, leader)) or len(heartbeats - {""}) >= 3)  # type: ignore[func-returns-value]
    finally:
        undo()
    eventually(lambda: demo_services.ensure_demo_image(["m1"]) is None)  # type: ignore[func-returns-value]
    services_lab.wait_healthy()
    assert history_violations(services_lab) == ()


def test_services_keep_running_without_managers(services_lab: Lab) -> None:
    """Instances are untouched, a killed one restarts, and the cluster recovers automatically when the managers return."""
    pids = running_pids(services_lab, "hello")
    for host in MANAGERS:
        services_lab.run(host, "systemctl stop nexus-orchestrator consul")
    try:
        time.sleep(12)  # longer than any agent timer; bench.failover stops them for two minutes
        assert running_pids(services_lab, "hello") == pids
        host = next(h for h in pids if h != "m1")
        services_lab.run(host, f"systemctl restart nexus-worker; kill -KILL {pids[host]}")
        eventually(lambda: running_pids(services_lab, "hello").get(host) not in (None, pids[host]))
        assert "specify its worker with --host" in services_lab.inv("service.exec", "hello", "--", "true").stderr
        services_lab.inv_ok("service.exec", "hello", "--host", host, "--", "true")
    finally:
        for host in MANAGERS:
            services_lab.run(host, "systemctl start --no-block consul nexus-orchestrator")
    services_lab.wait_healthy()
    eventually(lambda: is_settled(services_lab))
    assert history_violations(services_lab) == ()


def test_killed_consul_agent_does_not_restart_services(services_lab: Lab) -> None:
    """The instances keep their PIDs and are reported as ready again."""
    host = next(h for h in service_hosts(services_lab, "hello") if h != "m1")
    pid = running_pids(services_lab, "hello")[host]
    agent = consul_pids(services_lab)[host]
    services_lab.run(host, "systemctl kill -s KILL consul")
    eventually(lambda: consul_pids(services_lab)[host] not in ("0", agent))
    eventually(lambda: host in service_hosts(services_lab, "hello"))
    time.sleep(5)
    assert running_pids(services_lab, "hello")[host] == pid
    eventually(lambda: is_settled(services_lab))


def test_container_recovers_from_a_kill_and_a_docker_restart(services_lab: Lab) -> None:
    host = service_hosts(services_lab, "boxed")[0]
    first = services_lab.run(host, "docker ps -q --filter name=nexus-svc-boxed").strip()
    services_lab.run(host, f"docker kill {first}")
    running_container = "docker ps -q --filter name=nexus-svc-boxed"
    eventually(lambda: services_lab.run(host, running_container).strip() not in ("", first))
    services_lab.run(host, "systemctl stop docker.socket docker")
    time.sleep(2)
    services_lab.run(host, "systemctl start docker")
    eventually(lambda: service_hosts(services_lab, "boxed") != [] and is_settled(services_lab))


def test_agent_upgrade_restarts_no_service_and_fails_no_request(services_lab: Lab, tmp_path: Path) -> None:
    for part in ("fabfile", "remote_agents", "templates"):
        shutil.copytree(ROOT / part, tmp_path / part, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "tasks.py", tmp_path)
    with (tmp_path / "remote_agents" / "nexus_agents" / "common" / "runtime.py").open("a") as source:
        source.write("# newer\n")
    pids = running_pids(services_lab, "hello")
    with LoadGenerator(HELLO, rate=20) as load:
        assert "restart nexus-worker" in services_lab.deploy_from(tmp_path)
        time.sleep(3)
    assert running_pids(services_lab, "hello") == pids
    assert load.failed() == []
    services_lab.deploy()


def test_agents_run_under_another_python_version(services_lab: Lab, tmp_path: Path) -> None:
    """With a Python other than the operator's, m1's agents become primary, place an instance and restart it."""
    python = python_versions.find_other_python()
    if python is None:
        pytest.skip(f"no other Python 3.{python_versions.MIN_MINOR} or later on this machine can be copied to a host")
    units = ("nexus-worker", "nexus-orchestrator")
    python_versions.install(services_lab, "m1", python, tmp_path)
    try:
        for unit in units:
            python_versions.run_unit_with(services_lab, "m1", unit, python)
        eventually(lambda: primary(services_lab)[0] != "")
        services_lab.inv_ok("promote", "m1", "--yes")
        services_lab.inv_ok("service.scale", "hello", "3", "--yes")
        pid = running_pids(services_lab, "hello")["m1"]
        services_lab.run("m1", f"kill -9 {pid}")
        eventually(lambda: running_pids(services_lab, "hello").get("m1", pid) != pid and is_settled(services_lab))
        services_lab.inv_ok("service.scale", "hello", "2", "--yes")
        assert primary(services_lab)[0] == "m1"
        for unit in units:
            assert services_lab.run("m1", f"systemctl show -P NRestarts {unit}").strip() == "0"
            program = services_lab.run("m1", f"readlink /proc/$(systemctl show -P MainPID {unit})/exe")
            assert program.startswith(python_versions.INSTALL_DIR)
    finally:
        python_versions.restore(services_lab, "m1", *units)
    assert history_violations(services_lab) == ()


def test_scale_restart_logs_and_crash_loop(services_lab: Lab, tmp_path: Path) -> None:
    """Scaling edits one number, a restart fails no request, and a crash loop is reported and affects no other service."""
    file = services_lab.inventory.parent / "services.yml"
    before = file.read_text()
    try:
        services_lab.inv_ok("service.scale", "hello", "3", "--yes")
        assert file.read_text() == before.replace("replicas: 2", "replicas: 3")
        assert len(running_pids(services_lab, "hello")) == 3
        with LoadGenerator(HELLO, rate=10) as load:
            services_lab.inv_ok("service.restart", "hello", "--yes")
        assert load.failed() == []
        broken = "  broken: {command: [sh, -c, 'echo I am broken; exit 3'], domain: b.lab.test, port: 8082}\n"
        file.write_text(before + broken)
        assert services_lab.inv("deploy", "--yes", timeout=300).returncode == 1
        assert "crashed" in services_lab.inv("service.list").stderr
        assert "I am broken" in services_lab.inv_ok("service.logs", "broken", "--lines", "20")
        assert "hello from" in _shell("curl -sk --resolve hello.lab.test:443:127.0.7.6 https://hello.lab.test/")
    finally:
        file.write_text(before)
        services_lab.deploy()
    services_lab.eventually("w1", "! systemctl list-units --all --plain --no-legend 'nexus-svc-broken*' | grep .")


# Each uses the CPU for 45 s and then stays idle.
_BUSY = "import time; end = time.monotonic() + 45; exec('while time.monotonic() < end: pass'); time.sleep(9999)"
_BUSY_CONTAINER = (
    "d='/bin/busybox date +%s'; end=$(($($d) + 45)); while [ $($d) -lt $end ]; do :; done; /bin/busybox sleep 9999"
)


def test_autoscaler_scales_up_when_busy_and_down_when_idle(services_lab: Lab) -> None:
    """A command and a container each go from one replica to two and back. The events give CPU use as the reason."""
    scaled = {"replicas": {"min": 1, "max": 2, "cpu": 20}}
    definitions = {
        "busy": {"command": ["nice", "-n", "19", "python3", "-c", _BUSY], **scaled},
        "busybox": {"image": demo_services.DEMO_IMAGE, "args": ["/bin/busybox", "sh", "-c", _BUSY_CONTAINER], **scaled},
    }
    with extra_services(services_lab, service_lines(definitions)):
        for name in definitions:
            eventually(lambda name=name: len(service_hosts(services_lab, name)) == 2)  # type: ignore[misc]
        for name in definitions:
            eventually(lambda name=name: len(service_hosts(services_lab, name)) == 1, 180)  # type: ignore[misc]
        events = services_lab.inv_ok("events", "--lines", "0")
        assert events.count("1 to 2 replicas: CPU") == events.count("2 to 1 replicas: CPU") == len(definitions)
    for host in WORKERS:  # a removed instance may take up to its stop_timeout to exit
        services_lab.eventually(host, "! systemctl list-units --plain --no-legend 'nexus-svc-busy*' | grep .")
