"""Recovery of services and failover of the primary: clients are not affected, and only one primary acts at a time."""

from __future__ import annotations

import shutil
import subprocess
import time
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from fabfile.lab import demo_services
from nexus_agents.protocol import keys
from tests.e2e.support import python_versions
from tests.e2e.support.cluster_state import (
    HELLO,
    history_violations,
    is_settled,
    primary,
    running_pids,
)
from tests.e2e.support.drills import power_off, run_drill
from tests.e2e.support.instances import instance
from tests.e2e.support.interruptions import wait_until_idle
from tests.e2e.support.lab import (
    HOSTS,
    MANAGERS,
    ROOT,
    Lab,
    consul_pids,
    eventually,
    service_hosts,
    services,
)
from tests.e2e.support.workloads import is_serving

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


def test_instance_recovers_from_consecutive_kills(services_lab: Lab) -> None:
    """Although five exits in a row are a crash loop, the instance is never paused, and the other replica keeps serving."""
    with LoadGenerator(HELLO, rate=10) as load:
        host = service_hosts(services_lab, "hello")[0]
        kill_repeatedly(services_lab, host, 7)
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
        lab.eventually(
            host, _RECOVERED.format(unit=unit, name=target.name, before=before, key=keys.INSTANCE_HEALTH.of(host))
        )
        time.sleep(0.5)  # the worker polls twice a second, and five exits with no pass in between count as a crash loop


def test_kill_agent_drill_passes_on_a_worker(services_lab: Lab) -> None:
    """The worker agent returns in time, and no instance restarts."""
    pids = running_pids(services_lab, "hello")
    record = run_drill(services_lab, "kill-agent", "--target", "service:hello")
    assert record["requests"]["failed"] == 0
    assert running_pids(services_lab, "hello") == pids


def test_drill_is_refused_when_the_cluster_is_unhealthy(services_lab: Lab) -> None:
    """The error names the host whose Consul agent is down, and the target keeps running."""
    lab, pids = services_lab, running_pids(services_lab, "hello")
    lab.run("lb1", "systemctl stop consul")
    try:
        lab.eventually("m1", "consul members | grep -E '^lb1 .* (left|failed) '")
        result = lab.inv("chaos.kill-service", "--yes", "--target", "service:hello")
    finally:
        lab.run("lb1", "systemctl start consul")
    assert result.returncode == 1
    assert "lb1 is not alive" in result.stderr
    assert "nothing was injected" in result.stderr
    assert running_pids(lab, "hello") == pids
    lab.wait_healthy()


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


def test_promote_transfers_the_primary_role_in_one_epoch(services_lab: Lab) -> None:
    """Promoting the current primary does nothing, and promoting a worker is refused."""
    before, epoch = primary(services_lab)
    candidate = next(m for m in MANAGERS if m != before)
    eventually(lambda: f'"Node":"{candidate}"' in passing_instances(services_lab, "nexus-orchestrator"))
    services_lab.inv_ok("host.promote", candidate, "--yes")
    assert primary(services_lab) == (candidate, epoch + 1)
    assert "already" in services_lab.inv_ok("host.promote", candidate, "--yes")
    assert services_lab.inv("host.promote", "w1", "--yes").returncode == 1
    assert history_violations(services_lab) == ()


def read_heartbeat(lab: Lab, exclude: str) -> str:
    host = next(m for m in MANAGERS if m != exclude)
    return lab.consul(host, f"kv get -stale {keys.HEARTBEAT}", check=False)


def test_primary_keeps_writing_after_the_raft_leader_fails(services_lab: Lab) -> None:
    """The Raft leader, which is not on the primary's host, stops responding. Heartbeats resume under the next leader."""
    leader = services_lab.status()["raft_leader"]
    if primary(services_lab)[0] == leader:
        services_lab.inv_ok("host.promote", next(m for m in MANAGERS if m != leader), "--yes")
    heartbeats: set[str] = set()
    services_lab.run(leader, "systemctl kill -s STOP consul")
    try:
        eventually(lambda: heartbeats.add(read_heartbeat(services_lab, leader)) or len(heartbeats - {""}) >= 3)  # type: ignore[func-returns-value]
    finally:
        services_lab.run(leader, "systemctl kill -s CONT consul")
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


def test_services_are_published_through_a_healthy_manager(services_lab: Lab) -> None:
    """m1 is reachable over SSH but its Consul is stopped, so another manager must publish the change."""
    lab = services_lab
    lab.run("m1", "systemctl stop consul")
    try:
        lab.inv_ok("service.scale", "hello", "1", "--yes")
        eventually(lambda: services(lab)["hello"]["desired"] == 1)
    finally:
        lab.run("m1", "systemctl start consul")
    lab.inv_ok("service.scale", "hello", "2", "--yes")
    lab.wait_healthy()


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
        services_lab.inv_ok("host.promote", "m1", "--yes")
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


def test_consul_restart_fails_no_request_to_a_single_instance(services_lab: Lab) -> None:
    """The worker's check results stay in the KV store while its Consul agent restarts."""
    lab = services_lab
    eventually(lambda: len(service_hosts(lab, "boxed")) == 1)
    host = service_hosts(lab, "boxed")[0]
    since = lab.run("lb1", "date +%s").strip()
    with LoadGenerator(BOXED, rate=20) as load:
        for _ in range(2):
            lab.run(host, "systemctl restart consul")
            time.sleep(2)
    assert not load.failed(), load.failed()[:5]
    assert "no healthy instance" not in lab.run("lb1", f"journalctl -u nexus-balancer -o cat --since @{since}")


def test_lost_check_update_is_resent_promptly(services_lab: Lab) -> None:
    """The worker retries a status change that it could not write because the servers were unreachable."""
    lab = services_lab
    host = next(h for h in service_hosts(lab, "hello") if h != "m1")  # m1's Consul agent is itself a server
    pid = running_pids(lab, "hello")[host]
    lab.run(host, f"kill -STOP {pid}")
    eventually(lambda: host not in service_hosts(lab, "hello"))
    try:
        lab.run(host, "nft 'add table inet cut; add chain inet cut out { type filter hook output priority -10; }'")
        lab.run(host, f"nft add rule inet cut out tcp dport 8300 reject with tcp reset; kill -CONT {pid}")
        time.sleep(12)  # the check passes again; Consul stops retrying the update after 7 s
        assert host not in service_hosts(lab, "hello")
    finally:
        lab.run(host, "nft delete table inet cut")
    eventually(lambda: host in service_hosts(lab, "hello"), 25)


def test_agent_upgrade_restarts_no_service_and_fails_no_request(services_lab: Lab, tmp_path: Path) -> None:
    """The agents are not restored, because the only later test works with either version."""
    for part in ("fabfile", "remote_agents", "templates"):
        shutil.copytree(ROOT / part, tmp_path / part, ignore=shutil.ignore_patterns("__pycache__"))
    with (tmp_path / "remote_agents" / "nexus_agents" / "common" / "runtime.py").open("a") as source:
        source.write("# newer\n")
    pids = running_pids(services_lab, "hello")
    with LoadGenerator(HELLO, rate=20) as load:
        assert "restart nexus-worker" in services_lab.deploy_from(tmp_path)
        time.sleep(3)
    assert running_pids(services_lab, "hello") == pids
    assert load.failed() == []


def test_cluster_recovers_after_all_hosts_lose_power(services_lab: Lab) -> None:
    """The quorum, a primary and the services return without a command from the operator."""
    lab, (_, epoch) = services_lab, primary(services_lab)
    switches = [power_off(lab, host) for host in HOSTS]
    for power_on in switches:
        power_on()
    eventually(lambda: demo_services.ensure_demo_image() is None)  # Docker does not start at boot on a lab node
    eventually(lambda: primary(lab)[1] > epoch, 120)
    eventually(lambda: is_serving(HELLO) and is_serving(BOXED), 120)
    lab.wait_healthy()
    eventually(lambda: is_settled(lab))
    assert history_violations(lab) == ()
