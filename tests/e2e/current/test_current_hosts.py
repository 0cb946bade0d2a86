"""The life of a cluster on servers like a current Ubuntu, run by an unprivileged operator with a sudo password.

The tests are ordered steps: each continues from the previous one. support/current_hosts.py describes the machines.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, fetch, make_tls_context
from fabfile.config.model.network import LAB_RANGE
from tests.e2e.support import current_hosts, own_python
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.current_hosts import FIRST, HOME, OUTSIDE_NAME, SECOND, Operator
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.moving_registry import moving_registry
from tests.e2e.support.peers import check_layer_reuse, copy, name_image
from tests.e2e.support.security_checks import ADDRESS

HOSTS = {"server": FIRST, "w1": SECOND}  # the name in hosts.yml -> the lab node
PUBLISHED = "127.0.7.6"  # the load balancer, as this machine reaches it
WEB, API = LoadTarget(PUBLISHED, ADDRESS[FIRST], port=80, tls=False), LoadTarget(PUBLISHED, "api.lab.test")
TOKEN, BUILD_TOKEN = "runtime-7f3a9c", "build-4e1d8b"
WITHOUT_DOCKER = "DOCKER_HOST=unix:///nonexistent"
DOCKERFILE = """\
FROM scratch
COPY busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
COPY ballast /ballast
COPY www /www
VOLUME /data
EXPOSE 8080
CMD ["httpd", "-f", "-p", "8080", "-h", "/www"]
"""
SECRET_DOCKERFILE = """\
FROM scratch
COPY busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN --mount=type=secret,id=BUILD_TOKEN sha256sum </run/secrets/BUILD_TOKEN >/checksum
CMD ["httpd", "-f", "-p", "8080"]
"""
CREATE_PROJECT = """
git init -q shop; cd shop; mkdir www
cp /bin/busybox .; head -c 20000000 /dev/urandom >ballast; echo one >www/index.html
"""
REPLACE_LIBC = 'libc=$(ls /usr/lib/*-linux-gnu/libc.so.6); cp -p "$libc" "$libc.new"; mv "$libc.new" "$libc"'
# Lists the cluster's running units with an ID that changes when one restarts. Timers start the others.
INVOCATIONS = """
systemctl list-units --type=service --state=running --plain --no-legend 'nexus-*' 'consul*' 'caddy*' 'docker*' |
  cut -d ' ' -f 1 | xargs systemctl show -p Id -p InvocationID
"""


@pytest.fixture(scope="module")
def operator(fresh_lab: Lab) -> Operator:
    return current_hosts.start(fresh_lab)


@contextmanager
def editing(operator: Operator, name: str) -> Iterator[dict[str, Any]]:
    document = yaml.safe_load(operator.run(f"cat {name}"))
    yield document
    operator.write(name, yaml.safe_dump(document))


def page(target: LoadTarget) -> str:
    try:
        return fetch(target, make_tls_context(target))[1].decode().strip()
    except OSError as error:
        return str(error)


def in_container(lab: Lab, node: str, service: str, command: str) -> str:
    return lab.run(node, f"docker exec -i $(docker ps -lqf name=nexus-svc-{service}) sh", stdin=command).strip()


def image_of(lab: Lab, service: str) -> str:
    """Return the ID of the image that a service runs on the first server."""
    return lab.run(FIRST, f"docker inspect --format '{{{{.Image}}}}' $(docker ps -lqf name=nexus-svc-{service})").strip()


def remove_services(operator: Operator, *names: str, prefix: str = "") -> None:
    with editing(operator, "services.yml") as project:
        project["services"] = {name: entry for name, entry in project["services"].items() if name not in names}
    operator.run(f"{prefix} nexus deploy --yes")


def wait_healthy(operator: Operator) -> None:
    eventually(lambda: operator.attempt("nexus status").returncode == 0, 180)


def test_install_with_pipx(operator: Operator) -> None:
    operator.run(f"PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels pipx install --python {own_python.EXECUTABLE} ./nexus-ops")
    operator.run("nexus --version")


def test_init_explains_the_sudo_password_and_writes_a_project(fresh_lab: Lab, operator: Operator) -> None:
    for node in HOSTS.values():
        assert fresh_lab.run(node, "for p in docker nft wg dnsmasq; do command -v $p; done", check=False) == ""
        assert "Status: active" in fresh_lab.run(node, "ufw status")
        assert "sudo-rs" in fresh_lab.run(node, "sudo --version 2>&1")
    operator.run(CREATE_PROJECT)
    operator.directory = f"{HOME}/shop"
    operator.write("Dockerfile", DOCKERFILE)
    init = f"nexus init ops@{ADDRESS[FIRST]} --yes --fingerprint {fingerprint(fresh_lab, FIRST)}"
    without_password = operator.attempt(f"unset NEXUS_SUDO_PASSWORD_FILE; {init}")
    assert "--ask-sudo-pass" in without_password.stderr
    operator.run(init)


def test_first_deploy_installs_docker_and_serves(fresh_lab: Lab, operator: Operator, baseline: Baseline) -> None:
    with editing(operator, "hosts.yml") as inventory:
        inventory["hosts"] = {"server": next(iter(inventory["hosts"].values()))}
        inventory["network_range"] = LAB_RANGE
        for program, setting in (yaml.safe_load(baseline.settings) or {}).items():
            if "binary" in setting:
                binary = Path(setting["binary"])
                operator.receive(binary.parent, [binary.name])
                setting["binary"] = f"{HOME}/{binary.name}"
            inventory[program] = setting
    with editing(operator, "services.yml") as project:
        project["services"]["web"] |= {"user": "1000", "secrets": ["TOKEN"], "init": True}
    operator.run("nexus secrets.set TOKEN", TOKEN)
    operator.run("nexus deploy --yes")
    assert page(WEB) == "one"
    script = "echo saved >/data/file; id -u; echo $TOKEN; cat /run/secrets/TOKEN"
    assert in_container(fresh_lab, FIRST, "web", script).split() == ["1000", TOKEN, TOKEN]
    assert "io.containerd.snapshotter" in fresh_lab.run(FIRST, "docker info --format '{{.DriverStatus}}'")
    for program, command in (
        ("Docker", "docker version --format '{{.Server.Version}}'"),
        ("sudo-rs", "dpkg-query -W -f '${Version}' sudo-rs"),
    ):
        baseline.versions.add(f"{program} {fresh_lab.run(FIRST, command).strip()}")


def test_added_worker_serves_through_the_mesh(fresh_lab: Lab, operator: Operator) -> None:
    operator.run(f"nexus add-worker ops@{ADDRESS[SECOND]} --name w1 --yes --fingerprint {fingerprint(fresh_lab, SECOND)}")
    with editing(operator, "services.yml") as project:
        project["services"]["api"] = {"build": ".", "port": 8080, "domain": API.domain, "labels": {"host": "w1"}}
    operator.run("nexus deploy --yes")
    eventually(lambda: page(API) == "one", describe=lambda: page(API))  # Caddy obtains the certificate in the background
    assert in_container(fresh_lab, SECOND, "api", "wget -qO- http://web:8080/") == "one"
    assert in_container(fresh_lab, FIRST, "web", "wget -qO- http://api:8080/") == "one"


def test_hosts_copy_missing_layers_through_ufw(fresh_lab: Lab, operator: Operator) -> None:
    check_layer_reuse(fresh_lab, FIRST, SECOND)


def test_local_image_is_not_replaced_by_a_registrys(fresh_lab: Lab, operator: Operator) -> None:
    """The containerd store gives a local image `RepoDigests` too. A pulled one must still follow its tag."""
    with moving_registry(fresh_lab, [FIRST], image_of(fresh_lab, "web")) as registry:
        images = {name: registry.push(f"{name}:1", {"/origin": "old"}) for name in ("built", "pulled")}
        fresh_lab.run(FIRST, f"docker pull {images['pulled']}")
        dockerfile = f"FROM {images['pulled']}\nRUN echo local >/origin"
        fresh_lab.run(FIRST, f"docker build --tag {images['built']} -", stdin=dockerfile)
        registry.push("pulled:1", {"/origin": "new"})
        with editing(operator, "services.yml") as project:
            for name, image in images.items():
                project["services"][name] = {"image": image, "labels": {"host": "server"}, "tmpfs": ["/data"]}
        operator.run("nexus deploy --yes --pull")
    assert [in_container(fresh_lab, FIRST, name, "cat /origin") for name in images] == ["local", "new"]
    remove_services(operator, *images)
    # The cluster did not install these images, so `destroy` would keep Docker for them.
    fresh_lab.run(FIRST, f"docker image rm --force {' '.join(images.values())}")


def test_containers_resolve_outside_names_through_resolved(fresh_lab: Lab, operator: Operator) -> None:
    assert "nameserver 127.0.0.53" in fresh_lab.run(SECOND, "cat /etc/resolv.conf")
    assert ADDRESS[current_hosts.OPERATOR] in in_container(fresh_lab, SECOND, "api", f"nslookup -type=a {OUTSIDE_NAME}")


def test_docker_does_not_drop_routed_packets_for_instances(fresh_lab: Lab, operator: Operator) -> None:
    """Docker 28 adds such rules to the table `raw`, where they precede the cluster's own."""
    for node in HOSTS.values():
        assert LAB_RANGE.removesuffix("0.0/16") not in fresh_lab.run(node, "iptables -t raw -S")


def test_change_uploads_only_its_layer(operator: Operator) -> None:
    operator.write("www/index.html", "two")
    output = operator.run("nexus deploy --yes --verbose")
    assert (page(WEB), page(API)) == ("two", "two")
    units = re.findall(r"(?:uploaded \(|received )[\d.]+ (\w+)", output)
    assert len(units) >= len(HOSTS)
    assert set(units) <= {"B", "kB"}


def test_rollback(operator: Operator) -> None:
    operator.run("nexus service.rollback api --yes")
    assert (page(WEB), page(API)) == ("two", "one")


def test_backup_to_the_other_host_restores(fresh_lab: Lab, operator: Operator) -> None:
    with editing(operator, "hosts.yml") as inventory:
        inventory["backups"] = {"nearby": {"host": "w1"}}
    with editing(operator, "services.yml") as project:
        project["services"]["web"]["volumes"] = [
            {"source": "web-data", "target": "/data", "backup": {"every": "1d", "keep": "7d", "live": True}}
        ]
    operator.run("nexus deploy --yes")
    assert page(API) == "one"  # the rollback outlasts a deploy
    operator.run("nexus volume.backup web-data --yes")
    in_container(fresh_lab, FIRST, "web", "echo damaged >/data/file")
    operator.run("nexus volume.restore web-data --yes")
    assert in_container(fresh_lab, FIRST, "web", "cat /data/file; stat -c %u /data/file").split() == ["saved", "1000"]


def test_worker_builds_with_a_secret_and_stores_it_nowhere(fresh_lab: Lab, operator: Operator) -> None:
    """The deploy installs buildx. containerd stores every layer unpacked, so a search of its files covers them.

    The workers also build the other services, whose page changes. That ends the rollback.
    """
    operator.write("www/index.html", "three")
    operator.run("mkdir private; cp busybox private")
    operator.write("private/Dockerfile", SECRET_DOCKERFILE)
    with editing(operator, "services.yml") as project:
        build = {"context": "private", "secrets": ["BUILD_TOKEN"]}
        project["services"]["private"] = {"build": build, "port": 8080, "labels": {"host": "w1"}}
    operator.run("nexus secrets.set BUILD_TOKEN", BUILD_TOKEN)
    assert BUILD_TOKEN not in operator.run(f"{WITHOUT_DOCKER} nexus deploy --yes --verbose")
    checksum = hashlib.sha256(BUILD_TOKEN.encode()).hexdigest()
    assert in_container(fresh_lab, SECOND, "private", "cat /checksum").startswith(checksum)
    search = "grep -rlsF -D skip -f - /var/lib /var/log /var/tmp /etc /home /root /run /tmp"
    assert fresh_lab.run(SECOND, search, check=False, stdin=BUILD_TOKEN) == ""
    assert "/checksum" in fresh_lab.run(SECOND, search, check=False, stdin=checksum)
    assert BUILD_TOKEN not in fresh_lab.run(SECOND, "journalctl --all")


def test_worker_build_is_copied_although_the_pull_skips_a_layer(fresh_lab: Lab, operator: Operator) -> None:
    """The registry serves a layer without the compression with which the host has it (moby/moby#49473)."""
    with moving_registry(fresh_lab, [FIRST], image_of(fresh_lab, "web")) as registry:
        operator.run("mkdir layered")
        base = registry.push("recompressed:1", {})
        operator.write("layered/Dockerfile", f"FROM {base}\nRUN echo built >/origin\n")
        with editing(operator, "services.yml") as project:
            project["services"]["layered"] = {"build": "layered", "labels": {"host": "server"}, "tmpfs": ["/data"]}
        operator.run(f"{WITHOUT_DOCKER} nexus deploy --yes")
    assert in_container(fresh_lab, FIRST, "layered", "cat /origin") == "built"
    copy(fresh_lab, name_image(fresh_lab, FIRST, image_of(fresh_lab, "layered")), FIRST, SECOND)
    remove_services(operator, "layered", prefix=WITHOUT_DOCKER)
    # Docker itself pulled the base image during the build, so `destroy` would keep Docker for it.
    fresh_lab.run(FIRST, f"docker image rm --force {base}")


def test_needrestart_defers_the_units_and_no_request_fails(fresh_lab: Lab, operator: Operator) -> None:
    before = {node: fresh_lab.run(node, INVOCATIONS) for node in HOSTS.values()}
    with LoadGenerator(API, rate=20) as load:
        for node in HOSTS.values():
            # The host's own units show that needrestart was active.
            restarted, _, _ = fresh_lab.run(node, f"{REPLACE_LIBC}; needrestart -r a -l 2>&1").partition("being deferred")
            assert "systemd-resolved.service" in restarted
        outdated = operator.attempt("nexus outdated --json").stdout
    assert load.samples
    assert load.failed() == []
    assert {node: fresh_lab.run(node, INVOCATIONS) for node in HOSTS.values()} == before
    deferred = {item["hosts"][0]: set(item["units"]) for item in json.loads(outdated) if item["kind"] == "restart"}
    for host, service in (("server", "web"), ("w1", "api")):
        assert {f"nexus-{name}.service" for name in ("mesh", "dns", "worker", f"svc-{service}")} <= deferred[host]


def test_reboot(fresh_lab: Lab, operator: Operator) -> None:
    operator.run("nexus host.reboot all --allow-downtime --yes")
    wait_healthy(operator)
    assert (page(WEB), page(API)) == ("three", "three")
    assert in_container(fresh_lab, FIRST, "web", "cat /data/file") == "saved"
    operator.run(f"{WITHOUT_DOCKER} nexus plan && nexus verify")


def test_destroy_leaves_ufw_and_name_resolution_working(fresh_lab: Lab, operator: Operator) -> None:
    operator.run("nexus destroy --volumes --yes --cluster shop")
    for node in HOSTS.values():
        assert fresh_lab.run(node, "docker image ls --digests; docker ps --all", check=False) == ""
        assert fresh_lab.run(node, "for p in docker nft wg dnsmasq; do command -v $p; done", check=False) == ""
        assert fresh_lab.run(node, "find /etc -name '*nexus*' ! -name '*nexus-lab*'") == ""
        assert fresh_lab.run(node, "ufw show added").splitlines()[1:] == ["ufw allow 22/tcp"]
        assert "Status: active" in fresh_lab.run(node, "ufw status")
        assert "nexus-ops" not in fresh_lab.run(node, "iptables -S")
        assert ADDRESS[current_hosts.OPERATOR] in fresh_lab.run(node, f"getent hosts {OUTSIDE_NAME}")
