"""Smoke tests of the default tier: each main operation once, on one shared cluster.

The scenarios pass in any order, and are fastest in this one. Variants and failure cases belong to the full tier.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, fetch, make_tls_context
from fabfile.lab import compose, demo_services
from nexus_agents.protocol import keys, naming
from tests.e2e.support import volumes
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.cluster_state import (
    HELLO,
    consul_request,
    fingerprint,
    history_violations,
    is_settled,
    member_address,
    network_leftovers,
    other_primary,
    primary,
    processes,
    running_instances,
)
from tests.e2e.support.instances import http_get, instance, instances, run_in_network, service_address
from tests.e2e.support.lab import (
    HOSTS,
    MANAGERS,
    Lab,
    eventually,
    extra_services,
    service_host,
    service_hosts,
    service_lines,
)
from tests.e2e.support.security_checks import with_metrics_from
from tests.e2e.support.ssh_sessions import counting_sessions
from tests.support import versioned_server
from tests.support.mixed_load import MixedLoad

pytestmark = pytest.mark.smoke
NETWORK_SERVICES = """\
  pair:
    command: [sh, -c, "cd /tmp && cat /proc/sys/kernel/random/uuid >id && exec busybox httpd -f -p 8080"]
    port: 8080
    check: {tcp: true, interval: 1s, timeout: 1s}
    replicas: 2
    labels: {host: w1}
    networks: [default, back]
  hidden:
    command: [busybox, httpd, -f, -p, "8080", -h, /etc]
    port: 8080
    check: {tcp: true, interval: 1s, timeout: 1s}
    labels: {host: w1}
    networks: [back]
networks:
  back: {internal: true}
"""


@contextmanager
def no_failed_request(samples: int = 20) -> Iterator[None]:
    """Send GET requests to hello from before the block until `samples` more have completed after it."""
    with LoadGenerator(HELLO, rate=20) as load:
        eventually(lambda: len(load.samples) >= 5)
        yield
        completed = len(load.samples)
        eventually(lambda: len(load.samples) >= completed + samples)
    assert load.failed() == []


def greetings() -> set[bytes]:
    """Return the first word of several responses from hello, enough to reach every instance."""
    context = make_tls_context(HELLO)
    return {fetch(HELLO, context)[1].partition(b" ")[0] for _ in range(30)}


@pytest.fixture
def cluster(services_lab: Lab) -> Lab:
    """The cluster, once the load balancer serves hello. Commands print the default output."""
    eventually(lambda: serves(b"hello"))
    return Lab(services_lab.inventory, verbose=False)


def serves(greeting: bytes) -> bool:
    try:
        return greetings() == {greeting}
    except OSError:  # Caddy has no certificate yet
        return False


def test_first_deploy_creates_a_healthy_cluster(cluster: Lab, baseline: Baseline) -> None:
    assert "deployed: 6 of 6 hosts changed, verified" in baseline.first_deploy
    assert "All services are ready." in baseline.first_deploy
    peers = cluster.consul("m2", "operator raft list-peers").splitlines()[1:]
    assert len([line for line in peers if "true" in line.split()]) == 3
    members = cluster.run("m2", "consul members").splitlines()[1:]
    assert len([line for line in members if line.split()[2] == "alive"]) == 6
    assert [member_address(cluster, host) for host in HOSTS] == [cluster.mesh_address(host) for host in HOSTS]
    status = cluster.status()
    assert {"cluster", "healthy", "primary", "raft_leader", "hosts", "services"} <= set(status)
    assert status["healthy"], status["problems"]
    assert status["raft_leader"] in MANAGERS
    assert {host["name"]: host["consul"] for host in status["hosts"]} == dict.fromkeys(HOSTS, "alive")
    assert all({"name", "roles", "arch", "reachable", "consul", "units"} <= set(host) for host in status["hosts"])
    output = cluster.inv_ok("verify")
    assert output.count("PASS") >= 6
    assert "FAIL" not in output


def test_second_deploy_changes_nothing(cluster: Lab) -> None:
    """No file is touched, and each host gets at most two SSH connections.

    The only SSH sessions are one probe for each host, one relay to Consul, and two reads of each manager's state.
    """

    def on_all_hosts(command: str) -> dict[str, str]:
        return {host: cluster.run(host, command) for host in HOSTS}

    logins = "journalctl -u ssh -o cat | grep -c 'Accepted publickey'"
    files = "find /etc/consul.d /etc/nexus /etc/systemd/system /usr/local/bin -printf '%p %i %C@\\n' | sort"
    logins_before, files_before = on_all_hosts(logins), on_all_hosts(files)
    with counting_sessions(cluster) as sessions:
        assert "nothing changed" in cluster.deploy()
    assert sum(sessions.values()) == len(HOSTS) + 1 + 2 * len(MANAGERS), sessions
    assert on_all_hosts(files) == files_before
    assert all(int(count) - int(logins_before[host]) <= 2 for host, count in on_all_hosts(logins).items())


def test_instances_share_a_host_and_port_and_reach_only_their_networks(cluster: Lab) -> None:
    with extra_services(cluster, NETWORK_SERVICES):
        pair, hidden = instances(cluster, "pair"), instance(cluster, "hidden")
        assert [(i.host, i.port) for i in (*pair, hidden)] == [("w1", 8080)] * 3
        ids = {http_get(cluster, replica, "/id").strip() for replica in pair}
        assert len(ids) == 2
        outsiders = [*instances(cluster, "hello"), instance(cluster, "boxed")]
        for client in (*outsiders, hidden, pair[0]):
            assert run_in_network(cluster, client, "getent hosts pair").split()[0] == service_address(cluster, "pair")
            requests = "curl -fsS --max-time 5 'http://pair:8080/id?[1-20]'"
            eventually(lambda c=client, r=requests: set(run_in_network(cluster, c, r).split()) == ids)
        for url in ("http://hidden:8080/passwd", hidden.url("/passwd")):
            request = f"curl -fs --max-time 5 -o /dev/null {url}; echo $?"
            eventually(lambda r=request: run_in_network(cluster, pair[0], r) == "0\n")
            assert {run_in_network(cluster, client, request) for client in outsiders} == {"7\n"}  # connection refused


def test_rolling_update_and_service_rollback_lose_no_request(cluster: Lab) -> None:
    file = cluster.inventory.with_name("services.yml")
    original = file.read_text()
    try:
        with no_failed_request():
            file.write_text(original.replace("hello from ", "updated from "))
            cluster.inv_ok("service.deploy", "--yes")
            eventually(lambda: serves(b"updated"))
            cluster.inv_ok("service.rollback", "hello", "--yes")
            eventually(lambda: serves(b"hello"))
    finally:
        file.write_text(original)
        cluster.deploy()


def test_only_instance_is_replaced_on_its_host_and_survives_a_broken_version(cluster: Lab) -> None:
    target, file = LoadTarget(HELLO.address, "solo.lab.test"), cluster.inventory.with_name("services.yml")
    command = ["python3", "-c", f"exec({Path(versioned_server.__file__).read_text()!r})"]

    def solo(**env: str) -> str:
        entry = {"command": command, "port": 8080, "check": "/", "domain": target.domain, "labels": {"host": "w1"}}
        return service_lines({"solo": {**entry, "env": env}})

    with extra_services(cluster, solo(VERSION="one")) as others:
        with MixedLoad(target) as load:  # handshakes fail until Caddy has issued the certificate
            eventually(lambda: load.serves("one"))
        with MixedLoad(target) as load:
            file.write_text(others + solo(VERSION="two"))
            cluster.inv_ok("service.deploy", "--yes")
            file.write_text(others + solo(VERSION="three", FAILURE="import"))
            broken = cluster.inv("service.deploy", "--yes")
            eventually(lambda: list(running_instances(cluster, "solo")) == [("w1", naming.unit_name("solo.2"))])
    assert (broken.returncode, "ModuleNotFoundError" in broken.stderr) == (1, True), broken.stderr
    assert load.failed() == []
    assert load.serves("two")


def test_host_rollback_restores_the_previous_generation(cluster: Lab, tmp_path: Path) -> None:
    checksum = "find /etc/nexus -type f | sort | xargs sha256sum"
    before = cluster.run("w1", checksum)
    changed = with_metrics_from(cluster, tmp_path)
    changed.inv_ok("deploy", "--hosts", "w1", "--yes")
    assert cluster.run("w1", checksum) != before
    assert "metrics" in changed.inv_ok("host.rollback", "--hosts", "w1", "--yes")
    assert cluster.run("w1", checksum) == before
    cluster.eventually("m1", "consul members | grep '^w1 .*alive'")


def test_add_worker_joins_a_host_and_adds_one_line(cluster: Lab) -> None:
    before = cluster.inventory.read_text()
    assert fingerprint(cluster, "spare") in cluster.inv("add-worker", "127.0.7.7").stderr.partition("hint:")[2]
    cluster.inv_ok("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(cluster, "spare"))
    try:
        assert cluster.run("m1", "consul members").count("alive") == 7
        added = [line for line in cluster.inventory.read_text().splitlines() if line not in before.splitlines()]
        assert added == ["  w3: {ssh: 127.0.7.7, roles: [worker]}"]
        assert cluster.status()["healthy"]
        again = cluster.inv_ok("add-worker", "127.0.7.7", "--yes")
        assert "w3 (127.0.7.7) is already in hosts.yml" in again
        assert "nothing changed" in again
    finally:
        cluster.inv_ok("host.remove", "w3", "--yes")
    assert cluster.inventory.read_text() == before
    assert cluster.run("spare", "ls -d /etc/nexus /etc/consul.d /var/lib/consul", check=False) == ""


@pytest.mark.parametrize("name", ["hello", "boxed"])
def test_killed_service_is_restarted(cluster: Lab, name: str) -> None:
    target = instances(cluster, name)[0]
    pid = running_instances(cluster, name)[target.host, target.unit]
    cluster.run(target.host, f"docker kill {target.container}" if name == "boxed" else f"kill -KILL {pid}")
    eventually(lambda: running_instances(cluster, name)[target.host, target.unit] != pid)
    cluster.eventually(target.host, f"curl --fail --max-time 2 {target.url('/health')}")
    eventually(lambda: is_settled(cluster))


def test_standby_takes_over_from_a_killed_primary(cluster: Lab) -> None:
    before, epoch = primary(cluster)
    with no_failed_request():
        cluster.run(before, "systemctl kill -s KILL nexus-orchestrator")
        eventually(other_primary(cluster, before))
    successor = primary(cluster, but=before)
    assert successor[1] > epoch
    cluster.wait_healthy()
    assert primary(cluster) == successor
    assert history_violations(cluster) == ()


def test_dead_worker_loses_no_request_and_leaves_no_duplicate(cluster: Lab) -> None:
    host = next(host for host in service_hosts(cluster, "hello") if host != "m1")
    with no_failed_request():
        subprocess.run(["docker", "kill", compose.container_name(host)], check=True, capture_output=True)
        try:
            eventually(lambda: len(set(service_hosts(cluster, "hello")) - {host}) == 2)
            eventually(lambda: service_hosts(cluster, "boxed") not in ([], [host]))
            for count in ("1", "2"):  # a dead host must not block other work
                cluster.inv_ok("service.scale", "hello", count, "--yes")
        finally:
            subprocess.run(["docker", "start", compose.container_name(host)], check=True, capture_output=True)
    eventually(lambda: demo_services.ensure_demo_image([host]) is None)
    cluster.wait_healthy()
    eventually(lambda: is_settled(cluster))
    eventually(lambda: host not in {location for location, _ in running_instances(cluster, "hello")})
    eventually(lambda: len(running_instances(cluster, "hello")) == 2)


def test_volume_moves_with_its_service(cluster: Lab) -> None:
    try:
        with extra_services(cluster, volumes.SERVICE):
            source = service_host(cluster, "keeper")
            target = "w2" if source != "w2" else "w1"
            volumes.fill(cluster, source, 2_000_000)
            before = volumes.tree(cluster, source)
            cluster.inv_ok("volume.move", volumes.NAME, target, "--yes")
            assert (volumes.volume_host(cluster), service_hosts(cluster, "keeper")) == (target, [target])
            assert volumes.tree(cluster, target) == before
            cluster.run(source, f"ls -d /var/lib/nexus-volumes/{volumes.NAME}.moved-*")
    finally:
        for name, host in volumes.volumes(cluster):
            eventually(lambda name=name, host=host: volumes.try_remove(cluster, name, host))


def test_snapshot_restore_loses_no_request(cluster: Lab, tmp_path: Path) -> None:
    """Keys return to their saved values, the epoch keeps growing, and no instance restarts."""
    file = str(tmp_path / "lab.snap")
    cluster.consul("m1", "kv put mine/setting before")
    cluster.inv_ok("snapshot.save", file)
    cluster.consul("m1", "kv put mine/setting after")
    cluster.consul("m1", "kv put mine/more 1")
    running, epoch = processes(cluster), cluster.status()["epoch"]
    with no_failed_request(samples=100):
        cluster.inv_ok("snapshot.restore", file, "--yes")
    assert cluster.consul("m1", "kv get mine/setting") == "before\n"
    assert cluster.consul("m1", "kv get mine/more", check=False) == ""
    assert cluster.status()["epoch"] > epoch + 99
    assert running <= processes(cluster)
    cluster.inv_ok("verify", "--history")
    cluster.wait_healthy()
    cluster.consul("m1", "kv delete -recurse mine")


def test_worker_token_is_refused_outside_its_own_keys(cluster: Lab) -> None:
    token = cluster.secrets()["tokens"]["worker/w1"]["secret"]
    code, body = consul_request(cluster, "w1", token, ("GET", f"kv/{keys.ASSIGNMENTS.of('w1')}", ""))
    assert (code, json.loads(body)[0]["Key"]) == (200, keys.ASSIGNMENTS.of("w1"))
    for request in (("PUT", f"kv/{keys.PRIMARY_LOCK}", "me"), ("GET", f"kv/{keys.ASSIGNMENTS.of('w2')}", "")):
        assert consul_request(cluster, "w1", token, request)[0] == 403, request
    # A server answers ?stale itself. When Consul forwards a snapshot request, a refusal can arrive as a connection reset.
    assert consul_request(cluster, "m1", token, ("GET", "snapshot?stale", ""))[0] == 403
    assert consul_request(cluster, "w1", "", ("GET", f"kv/{keys.ASSIGNMENTS.of('w1')}", ""))[0] == 403


def test_destroy_removes_everything_and_saves_the_secrets(services_lab: Lab, baseline: Baseline) -> None:
    baseline.destroyed = True
    services_lab.inv_ok("destroy", "--yes", "--cluster", "lab")
    managed = "/var/lib/nexus* /etc/nexus /etc/consul.d /usr/local/bin/consul /etc/systemd/system/{,*/}nexus*"
    for host in (*HOSTS, compose.SPARE):
        leftovers = services_lab.run(host, f"bash -c 'ls -d {managed}'", check=False).split()
        assert [path for path in leftovers if "nexus-lab-" not in path] == []  # the node image has a unit of its own
        assert "nexus" not in services_lab.run(host, "nft list tables; cut -d: -f1 /etc/passwd")
        assert network_leftovers(services_lab, host) == []
    assert list(services_lab.state.glob("before-destroy-*/secrets.json"))
