"""Service secrets and files on real hosts: they reach the instances, and an attacker cannot find the values."""

from __future__ import annotations

import base64
import hashlib
import json
import secrets
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from fabfile.lab import demo_services
from fabfile.session.state.model import STATE_FILE
from tests.e2e.support.backups import set_secret
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.instances import http_get, instance, instances
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, eventually, extra_services, service_hosts, service_lines
from tests.e2e.support.security_checks import assert_no_secrets

WORKERS = ("m1", "w1", "w2")
SERVICES = ("keeper", "boxkeeper")
SECRETS_FILE = "/etc/nexus/services/default/boxkeeper.secrets-"  # followed by a digest
# Each service serves the hashes of the values that it received.
_SERVE_HASHES = (
    'printf %s "$LAB_PW" | {0}sha256sum >{1}pw; {0}sha256sum </run/secrets/LAB_KEY >{1}key; '
    'printf %s "$LAB_URL" | {0}sha256sum >{1}url; '
    "{0}sha256sum </etc/lab/greeting.conf >{1}conf; exec {2}"
)
_COMMAND_SCRIPT = _SERVE_HASHES.format("", "", 'python3 -m http.server "$PORT"')
_CONTAINER_SCRIPT = _SERVE_HASHES.format("/bin/busybox ", "/www/", "/bin/busybox httpd -f -p 8092 -h /www")


@dataclass
class SecretServices:
    """A command service and a container service that use the same secrets and file."""

    lab: Lab
    greeting: str = "greeting = one\n"
    password: str = field(default_factory=lambda: f"lab-{secrets.token_hex(12)}")
    key: str = field(default_factory=lambda: "".join(f"{secrets.token_hex(24)}\n" for _ in range(3)))

    @property
    def directory(self) -> Path:
        return self.lab.inventory.parent

    @property
    def values(self) -> list[str]:
        """The values that must not leak. The key is split into lines, because most formats would escape its newlines."""
        return [self.password, *self.key.split()]

    def files_with_secrets(self, host: str, user: str = "root") -> str:
        """Return the paths, one per line, in which the user can find any of the values."""
        search = "grep -rlsaF -D skip -f - /etc /run /srv /tmp /usr/local /var/lib/nexus* /var/log /var/tmp"
        return self.lab.run(host, f"runuser -u {user} -- {search}", check=False, stdin="\n".join(self.values) + "\n")

    def served_hashes(self, service: str) -> set[tuple[str, ...]]:
        """Return the hashes of the password, the key and the file that each instance serves."""
        hashes = set()
        for target in instances(self.lab, service):
            urls = " ".join(target.url(f"/{name}") for name in ("pw", "key", "conf"))
            hashes.add(tuple(self.lab.run(target.host, f"curl -sf -m 5 {urls}", check=False).split()[::2]))
        return hashes

    def served_url_hashes(self) -> dict[str, set[str]]:
        """Return the hashes of LAB_URL that each service's instances serve."""
        return {
            service: {http_get(self.lab, target, "/url").split()[0] for target in instances(self.lab, service)}
            for service in SERVICES
        }

    def wait_until_current(self) -> None:
        digests = tuple(hashlib.sha256(value.encode()).hexdigest() for value in (self.password, self.key, self.greeting))
        expected = {service: {digests} for service in SERVICES}
        eventually(lambda: self.all_served_hashes() == expected, describe=self.all_served_hashes)

    def all_served_hashes(self) -> dict[str, set[tuple[str, ...]]]:
        return {service: self.served_hashes(service) for service in SERVICES}


@pytest.fixture(scope="module")
def consumers(fresh_lab: Lab) -> SecretServices:
    consumers = SecretServices(fresh_lab)
    url = {"LAB_URL": "postgres://lab:${secret:LAB_PW}@db:5432/$${secret:LAB_PW}"}
    files = ["greeting.conf:/etc/lab/greeting.conf"]
    common = {"env": url, "secrets": ["LAB_PW"], "secret_files": ["LAB_KEY"], "files": files}
    entries = {
        "keeper": {
            "command": ["sh", "-c", _COMMAND_SCRIPT],
            "port": 8091,
            "replicas": 2,
            "labels": {"host": "w1"},
            **common,
        },
        "boxkeeper": {
            "image": demo_services.DEMO_IMAGE,
            "args": ["/bin/busybox", "sh", "-c", _CONTAINER_SCRIPT],
            "port": 8092,
            **common,
        },
    }
    (consumers.directory / "greeting.conf").write_text(consumers.greeting)
    (consumers.directory / "services.yml").write_text("services:\n" + service_lines(entries))
    demo_services.ensure_demo_image()
    refused = fresh_lab.inv("deploy", "--yes")
    assert (refused.returncode, "inv secrets.set LAB_PW" in refused.stderr) == (1, True)
    set_secret(fresh_lab, "LAB_PW", consumers.password + "\n")
    set_secret(fresh_lab, "LAB_KEY", consumers.key)
    fresh_lab.deploy()
    consumers.wait_until_current()
    return consumers


def test_consul_stores_no_secret_value(consumers: SecretServices) -> None:
    """The KV store and a snapshot contain the secrets' names but not their values."""
    entries = json.loads(consumers.lab.inv("consul", "--", "kv", "export").stdout)
    text = "\n".join(base64.b64decode(entry["value"]).decode("utf-8", "replace") for entry in entries)
    assert "LAB_PW" in text
    assert_no_secrets(text, consumers.values, "Consul's KV store")
    # The server's own state: the leader sometimes resets a forwarded request (Consul issue 6893).
    consumers.lab.consul("m1", "snapshot save -stale /run/look.snap")
    encoded = consumers.lab.run("m1", "tar xzOf /run/look.snap state.bin | base64 -w0; rm /run/look.snap")
    state = base64.b64decode(encoded).decode("utf-8", "replace")
    assert "LAB_PW" in state
    assert_no_secrets(state, consumers.values, "a snapshot")


def test_secret_reference_in_an_env_value_is_substituted(consumers: SecretServices) -> None:
    """This applies to commands and containers. Release commands get their environment the same way as `service.run`."""
    url = f"postgres://lab:{consumers.password}@db:5432/${{secret:LAB_PW}}"
    expected = hashlib.sha256(url.encode()).hexdigest()
    assert consumers.served_url_hashes() == {service: {expected} for service in SERVICES}
    for service in SERVICES:
        program = ["/bin/busybox"] if service == "boxkeeper" else []
        for verb in ("exec", "run"):
            result = consumers.lab.inv(f"service.{verb}", service, "--", *program, "sh", "-c", 'printf %s "$LAB_URL"')
            assert (result.returncode, result.stdout) == (0, url), result.stderr


def test_no_process_exposes_a_secret_to_other_users(consumers: SecretServices) -> None:
    """No value is in any argv, or in an environment that another user can read."""
    for host in HOSTS:
        lab = consumers.lab
        argvs = lab.run(host, "cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' '", check=False)
        assert "consul agent" in argvs
        assert_no_secrets(argvs, consumers.values, f"{host}: an argv")
        command = "runuser -u nobody -- sh -c 'cat /proc/[0-9]*/environ' 2>/dev/null | tr '\\0' ' '"
        assert_no_secrets(
            lab.run(host, command, check=False), consumers.values, f"{host}: an environment that others can read"
        )


def test_no_secret_value_appears_in_output_or_logs(consumers: SecretServices) -> None:
    """This includes the plan for a secret that is being changed."""
    lab, old = consumers.lab, consumers.password
    for host in HOSTS:
        assert_no_secrets(lab.run(host, "journalctl --no-pager -o cat -n 100000"), consumers.values, f"{host}'s journal")
    set_secret(consumers.lab, "LAB_PW", "lab-for-a-plan-only")
    try:
        for args in (("plan",), ("plan", "--json"), ("secrets.list",), ("service.list", "--json"), ("events", "--json")):
            result = lab.inv(*args)
            assert_no_secrets(result.stdout + result.stderr, [*consumers.values, "lab-for-a-plan-only"], f"inv {args[0]}")
        assert "secrets of boxkeeper" in lab.inv("plan").stdout
    finally:
        set_secret(consumers.lab, "LAB_PW", old)
    # Restoring the old value restores the old revision, so no service changes.
    assert json.loads(lab.inv("plan", "--json").stdout)["services"] == []


def test_unprivileged_user_finds_no_secret_on_disk(consumers: SecretServices) -> None:
    """As a positive control, the same search finds the values as root."""
    lab = consumers.lab
    for host in WORKERS:
        assert SECRETS_FILE in consumers.files_with_secrets(host)
        assert consumers.files_with_secrets(host, "nobody") == ""
        assert lab.run(host, "runuser -u nobody -- ls /etc/nexus/services /run/nexus-worker 2>/dev/null", check=False) == ""
    for host in set(HOSTS) - set(WORKERS):
        assert consumers.files_with_secrets(host).split() == ([STATE_FILE] if host in MANAGERS else []), (
            f"{host} is not a worker"
        )
        assert consumers.files_with_secrets(host, "nobody") == ""
    keeper = instance(lab, "boxkeeper")
    inspected = lab.run(keeper.host, f"docker inspect {keeper.container}")
    assert_no_secrets(inspected, consumers.key.split(), "docker inspect, for a secret that is only mounted as a file")


def test_changed_secrets_and_files_replace_the_instances(consumers: SecretServices) -> None:
    """No host changes. Once the previous values are deleted, not even root can find them in a process or on disk."""
    old = consumers.values
    consumers.password, consumers.key = SecretServices(consumers.lab).password, SecretServices(consumers.lab).key
    set_secret(consumers.lab, "LAB_PW", consumers.password)
    set_secret(consumers.lab, "LAB_KEY", consumers.key)
    consumers.greeting = "greeting = two\n"
    (consumers.directory / "greeting.conf").write_text(consumers.greeting)
    plan = json.loads(consumers.lab.inv("plan", "--json").stdout)
    assert (plan["changes"], "greeting.conf of keeper" in " ".join(plan["files"])) == (0, True)
    consumers.lab.deploy()
    consumers.wait_until_current()

    def hosts_with_old_values() -> list[str]:
        command = "cat /proc/[0-9]*/environ 2>/dev/null | tr '\\0' ' '; find /run/nexus-worker -type f -exec cat {} +"
        return [host for host in WORKERS if any(value in consumers.lab.run(host, command, check=False) for value in old)]

    # The last old instance may still be stopping.
    eventually(lambda: hosts_with_old_values() == [], describe=hosts_with_old_values)

    def is_pruned() -> bool:
        consumers.lab.deploy()
        search = "grep -rlsF -f - /etc/nexus /var/lib/nexus"
        return not any(consumers.lab.run(host, search, check=False, stdin="\n".join(old) + "\n") for host in WORKERS)

    for name in ("LAB_PW", "LAB_KEY"):
        consumers.lab.inv_ok("secrets.unset", name, "--previous", "--yes")
    eventually(is_pruned)


def test_secrets_reach_a_new_worker_and_are_deleted_on_removal(consumers: SecretServices) -> None:
    """It gets the deployed values from Consul: there is no services.yml, no other worker has them, and one has changed."""
    lab, services = consumers.lab, consumers.directory / "services.yml"
    moved = services.rename(services.with_suffix(".moved"))
    set_secret(lab, "LAB_PW", "lab-never-deployed")
    for host in WORKERS:
        lab.run(host, "rm -r /etc/nexus/services")
    try:
        lab.inv_ok("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(lab, "spare"))
        try:
            assert consumers.password in lab.run("spare", f"cat {SECRETS_FILE}*")
            assert lab.run("spare", "grep -rl lab-never-deployed /etc/nexus /var/lib/nexus", check=False) == ""
        finally:
            lab.inv_ok("host.remove", "w3", "--yes")
    finally:
        moved.rename(services)
        set_secret(lab, "LAB_PW", consumers.password)
        lab.deploy()
    assert consumers.files_with_secrets("spare") == ""


def test_corrupt_secrets_file_stops_no_instance_and_is_restored(consumers: SecretServices) -> None:
    """Instances keep running even if the worker agent restarts. The plan and `doctor` name the file."""
    [host] = service_hosts(consumers.lab, "boxkeeper")
    consumers.lab.run(host, "systemctl stop nexus-delivery")  # it would repair the file before the deploy does
    consumers.lab.run(host, f"echo x | tee {SECRETS_FILE}*; systemctl restart nexus-worker")
    try:
        consumers.lab.wait_active(host, "nexus-worker")
        assert service_hosts(consumers.lab, "boxkeeper") == [host]
        assert f"secrets of boxkeeper to {host}" in consumers.lab.inv("plan", "--brief").stdout
        assert SECRETS_FILE in consumers.lab.inv("doctor", "--json").stdout
        consumers.lab.inv_ok("service.deploy", "--yes")
        assert SECRETS_FILE in consumers.files_with_secrets(host)
    finally:
        consumers.lab.deploy()
    consumers.wait_until_current()


def test_multiline_variables_arrive_unchanged_and_stay_private(consumers: SecretServices) -> None:
    """This applies to commands, containers and their one-off runs, and to secret and plain values."""
    lab, marker, plain = consumers.lab, secrets.token_hex(24), "10\u00a0€\u3000a\u200cb\n\tsecond line"
    certificate = f"-----BEGIN CERTIFICATE-----\n{marker}\r\n'\"$HOME`id`\\\nA=b\n-----END CERTIFICATE-----\n"
    expected = hashlib.sha256(f"{certificate}|ca:{certificate}|{plain}".encode()).hexdigest()
    on_host = 'printf "%s|%s|%s" "$LAB_CERT" "$LAB_BUNDLE" "$LAB_PLAIN" | sha256sum'
    in_image = on_host.replace("sha256sum", "/bin/busybox sha256sum")
    shells = {"lines": ["sh", "-c", on_host], "boxlines": ["/bin/busybox", "sh", "-c", in_image]}
    common = {"secrets": ["LAB_CERT"], "env": {"LAB_BUNDLE": "ca:${secret:LAB_CERT}", "LAB_PLAIN": plain}}
    entries = {
        "lines": {"command": ["sh", "-c", f"{on_host} >hash; exec python3 -m http.server 8093"], "port": 8093, **common},
        "boxlines": {
            "image": demo_services.DEMO_IMAGE,
            "args": ["/bin/busybox", "sh", "-c", f"{in_image} >/www/hash; exec /bin/busybox httpd -f -p 8094 -h /www"],
            "port": 8094,
            **common,
        },
    }
    set_secret(lab, "LAB_CERT", certificate)
    with extra_services(lab, service_lines(entries)):
        for service, shell in shells.items():
            [target] = instances(lab, service)
            assert http_get(lab, target, "/hash").split()[0] == expected
            for verb in ("exec", "run"):
                result = lab.inv(f"service.{verb}", service, "--", *shell)
                assert (result.returncode, result.stdout.split()[:1]) == (0, [expected]), result.stderr
            public = "ps -eww -o args; cat /run/systemd/system/nexus-svc-*.service; journalctl -n 2000"
            assert marker not in lab.run(target.host, public)
