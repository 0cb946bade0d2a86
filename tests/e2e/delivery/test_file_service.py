"""Managers provide secrets, files and certificates, and only to the hosts that need them."""

from __future__ import annotations

import shlex

import pytest
import yaml

from fabfile.lab import compose
from fabfile.session.facts.paths import FILES_PATHS, FILES_SOCKET, FILES_TOKEN_FILE
from fabfile.session.workspace.vault import pki
from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.delivery import FILE_PORT
from nexus_agents.protocol.service_files import CERTIFICATES_DIR, FILE_SERVICE_PATH, SERVICES_DIR, file_service_token
from tests.e2e.support.attackers import Actor, read_files
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import Lab, eventually, service_lines
from tests.e2e.support.peers import request_command
from tests.e2e.support.workloads import set_secret

DOMAIN, PASSWORD = "files.lab.test", "only-for-the-first-worker"
SERVER = {"command": ["sh", "-c", 'exec python3 -m http.server "$PORT"'], "labels": {"host": "w1"}}
SERVICES = {
    "web": {
        **SERVER,
        "port": 8091,
        "domain": DOMAIN,
        "secret_files": ["PASSWORD"],
        "files": ["web.conf:/etc/web.conf"],
        "tls": {"certificate": "site.pem", "key": "KEY"},
    },
    "on-host": {**SERVER, "port": 8095, "network": "host"},
    "as-root": {**SERVER, "port": 8096, "network": "host", "user": "root"},
    "private": {"image": f"127.0.0.1:5000/app@sha256:{'a' * 64}", "replicas": 0, "labels": {"host": "w1"}},
}
NO_CONNECTION = 0
LIST_FILES = f"find {SERVICES_DIR} {CERTIFICATES_DIR} -printf '%p %m %u %g\\n' -type f -exec sha256sum {{}} + | sort"


@pytest.fixture(scope="module")
def cluster(lab: Lab) -> Lab:
    """The services were deployed while m3 was down."""
    pair = pki.issue_certificate(pki.create_authority("lab"), (DOMAIN,))
    lab.inventory.with_name("site.pem").write_text(pair.cert)
    lab.inventory.with_name("web.conf").write_text("setting")
    lab.inventory.with_name("services.yml").write_text(f"services:\n{service_lines(SERVICES)}")
    lab.run("m3", "systemctl stop ssh consul")
    try:
        set_secret(lab, "KEY", pair.key)
        set_secret(lab, "PASSWORD", PASSWORD)
        login = "registries: {'127.0.0.1:5000': {username: me, password: PASSWORD}}"
        lab.inventory.write_text(f"{lab.inventory.read_text()}\n{login}\n")
        lab.eventually("m1", "consul catalog nodes")
        lab.inv_ok("service.deploy", "--yes")
    finally:
        lab.run("m3", "systemctl start ssh consul")
    return lab


def token_of(lab: Lab, host: str) -> str:
    return file_service_token(lab.run(host, "cat /etc/nexus/secret-delivery-token").strip())


def secrets_path(lab: Lab) -> str:
    return lab.run("w1", f"ls {SERVICES_DIR}/*/web.secrets-*").strip()


def request(lab: Lab, host: str, token: str, path: str = "", *, address: str = "", shell: str = "sh") -> int:
    """Return the HTTP status of a request from `host`. By default, it requests the secrets of web from m1."""
    line = f"GET {FILE_SERVICE_PATH}{path or secrets_path(lab)}"
    return int(lab.run(host, shell, stdin=request_command(address or lab.mesh_address("m1"), FILE_PORT, line, token)))


def shell_of(lab: Lab, host: str, unit: str) -> str:
    """Return a command that starts a shell with the cgroup, namespaces, user and groups of a unit without capabilities."""
    pid = lab.run(host, f"systemctl show -P MainPID '{unit}'").strip()
    status = {line.split()[0]: line.split()[1:] for line in lab.run(host, f"cat /proc/{pid}/status").splitlines()}
    user = (
        f"--reuid {status['Uid:'][0]} --regid {status['Gid:'][0]} --groups {','.join(status['Groups:'] or status['Gid:'])}"
    )
    join = f"for procs in $(find /sys/fs/cgroup -path '*/{unit}/cgroup.procs'); do echo $$ >$procs; done"
    return shlex.join(["sh", "-ec", f"{join}; exec nsenter -t {pid} -m -n setpriv --bounding-set=-all {user} sh"])


def test_hosts_get_their_files_from_a_manager_that_missed_the_deploy(cluster: Lab) -> None:
    for manager in ("m1", "m2"):
        cluster.run(manager, f"systemctl stop {FILES_SOCKET}")
    for host, directory in (("w1", SERVICES_DIR), ("lb1", CERTIFICATES_DIR)):
        before = cluster.run(host, LIST_FILES)
        cluster.run(host, f"rm -r {directory}/*; systemctl restart nexus-delivery")
        eventually(lambda: cluster.run(host, LIST_FILES) == before, describe=cluster.status)  # noqa: B023
    assert cluster.run("m3", "journalctl -u nexus-files").count("Sent ") == 4
    assert FILES_SOCKET in str(cluster.status()["problems"])
    cluster.inv("doctor", "--fix", "--yes")
    assert request(cluster, "w1", token_of(cluster, "w1")) == 200


def test_worker_gets_no_file_of_a_service_that_it_may_not_run(cluster: Lab) -> None:
    w1, w2, lb1 = (token_of(cluster, host) for host in ("w1", "w2", "lb1"))
    certificate = cluster.run("lb1", f"ls {CERTIFICATES_DIR}/*/*").strip()
    assert [request(cluster, "w1", token) for token in (w1, w2, "guess")] == [200, 403, 401]
    assert [request(cluster, "lb1", lb1, path) for path in (certificate, "")] == [200, 403]
    for path in (certificate, "/var/lib/nexus/cluster-state", f"{secrets_path(cluster)}/../../../secret-files.json"):
        assert request(cluster, "w1", w1, path) == 403
    report, address = cluster.consul("m1", f"kv get {keys.REPORTS.of('w1')}"), cluster.mesh_address("w1")
    cluster.run("w2", "systemctl stop nexus-worker")
    try:
        forge = f"consul kv put -token-file /etc/nexus/secret-worker-token {keys.REPORTS.of('w2')} -"
        cluster.run("w2", forge, stdin=report.replace('"w1"', '"w2"'))
        assert [request(cluster, "w2", token) for token in (w2, w1)] == [403, 403]
        spoof = f"type nat hook postrouting priority 0; tcp dport {FILE_PORT} snat to {address};"
        cluster.run("w2", "nft -f -", stdin=f"table ip spoof {{\nchain source {{ {spoof} }}\n}}\n")
        assert request(cluster, "w2", w1) == NO_CONNECTION
    finally:
        cluster.run("w2", "nft delete table ip spoof; systemctl start nexus-worker")


@pytest.mark.parametrize("service", ["web", "on-host", "as-root"])
def test_service_cannot_reach_the_file_service_even_with_its_hosts_token(cluster: Lab, service: str) -> None:
    shell, token = shell_of(cluster, "w1", naming.unit_name(service)), token_of(cluster, "w1")
    assert cluster.run("w1", shell, stdin="cat /etc/nexus/secret-delivery-token || echo denied") == "denied\n"
    assert (request(cluster, "w1", token), request(cluster, "w1", token, shell=shell)) == (200, NO_CONNECTION)


def test_outsider_cannot_reach_the_file_service(cluster: Lab) -> None:
    address = next(node.ssh for node in compose.NODES if node.name == "m1")
    assert request(cluster, "spare", token_of(cluster, "w1"), address=address) == NO_CONNECTION


def test_file_service_cannot_read_the_ca_key_or_the_recovery_key(cluster: Lab) -> None:
    assert request(cluster, "w1", token_of(cluster, "w1")) == 200
    script = f"""export CONSUL_HTTP_TOKEN_FILE={FILES_TOKEN_FILE} CONSUL_HTTP_ADDR=unix:///run/consul/http.sock
        consul kv get -recurse ''
        for path in snapshot acl/tokens agent/self operator/keyring; do
          curl -so /dev/null -w "$path=%{{http_code}} " -H "X-Consul-Token: $(cat {FILES_TOKEN_FILE})" \\
            --unix-socket /run/consul/http.sock http://consul/v1/$path
        done
        cat /proc/*/environ /proc/*/cmdline; journalctl -n 1000
        {read_files("/etc", "/run", "/var", "/tmp", "/root", "/home")}"""
    found = Actor("file service", "m1", shell_of(cluster, "m1", "nexus-files.service")).run(cluster, script)
    assert f"{keys.SERVICE_FILES}default/web.secrets-" in found
    assert "snapshot=403 acl/tokens=403 agent/self=403 " in found
    assert "operator/keyring=200" not in found
    secrets, state = cluster.secrets(), cluster.run("m1", "cat /var/lib/nexus/cluster-state")
    protected = {name: token["secret"] for name, token in secrets["tokens"].items()}
    protected |= {name: secrets[name] for name in ("snapshots", "management", "gossip")}
    protected["authority"] = secrets["authority"]["key"].splitlines()[1]
    assert all(value in state for value in protected.values())
    assert [name for name, value in protected.items() if value in found] == ["files/m1"]


def test_idle_file_service_exits_and_starts_again(cluster: Lab) -> None:
    cluster.eventually("m3", '[ "$(systemctl is-active nexus-files.service)" = inactive ]')
    assert request(cluster, "w1", token_of(cluster, "w1"), address=cluster.mesh_address("m3")) == 200


def test_deploy_installs_the_missing_package(cluster: Lab) -> None:
    download = "apt-get update -qq >/dev/null && apt-get install -qqdy --reinstall python3-cryptography && echo ok"
    if not cluster.run("m2", download, check=False):
        pytest.skip("the lab's hosts cannot reach a package mirror")
    cluster.run("m2", "systemctl stop nexus-files.service && dpkg --purge python3-cryptography")
    token, address = token_of(cluster, "w1"), cluster.mesh_address("m2")
    assert request(cluster, "w1", token, address=address) == NO_CONNECTION
    assert f"m2: {FILES_SOCKET} is failed" in cluster.status()["problems"]
    cluster.deploy()
    assert request(cluster, "w1", token, address=address) == 200


def test_rotation_revokes_a_token_at_a_running_file_service(cluster: Lab) -> None:
    cluster.deploy()  # a rotation refuses undeployed changes of hosts.yml
    old = token_of(cluster, "w1")
    keep_running = f"while sleep 2; do {request_command(cluster.mesh_address('m1'), FILE_PORT, 'GET /', 'none')}; done"
    cluster.run("m1", "cat >/run/requests.sh && systemd-run --unit requests sh /run/requests.sh", stdin=keep_running)
    try:
        cluster.inv_ok("secrets.rotate", "tokens", "--yes", timeout=400)
        assert [request(cluster, "w1", token) for token in (old, token_of(cluster, "w1"))] == [401, 200]
    finally:
        cluster.run("m1", "systemctl stop requests")


def test_demotion_and_destroy_remove_a_running_file_service(cluster: Lab, baseline: Baseline) -> None:
    baseline.destroyed = True
    leftovers = f"ls {shlex.join(FILES_PATHS)}; find /etc/systemd -name 'nexus-files*'; ss -Hltn sport {FILE_PORT}"
    assert request(cluster, "w1", token_of(cluster, "w1"), address=cluster.mesh_address("m3")) == 200
    cluster.inv_ok("host.promote", "m1", "--yes")  # the primary cannot be demoted
    settings = yaml.safe_load(cluster.inventory.read_text())
    settings["hosts"]["m3"]["roles"] = ["worker"]
    cluster.inventory.write_text(yaml.safe_dump(settings, sort_keys=False))
    cluster.deploy()
    assert cluster.run("m3", leftovers) == ""
    assert "files/m3" not in cluster.consul("m1", "acl token list")
    assert request(cluster, "w1", token_of(cluster, "w1")) == 200
    cluster.inv_ok("destroy", "--yes", "--cluster", "lab", timeout=400)
    for host in ("m1", "m3"):
        assert cluster.run(host, f"id nexus-files; {leftovers}") == ""
