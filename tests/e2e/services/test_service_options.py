"""Container and command options, the sandbox, and imported services, verified from inside the instances."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

import pytest

from fabfile.lab import demo_services
from tests.e2e.support.instances import http_get, instance, instances
from tests.e2e.support.lab import Lab, eventually, service_host
from tests.e2e.support.workloads import python_command, set_secret, set_services

# Responds with its working directory, the visible home directories, its group, and the error from writing a file.
_REPORT_SANDBOX = """
import grp, http.server as h, json, os
def write_error():
    try: open("mine", "w")
    except OSError as error: return error.strerror
class C(h.BaseHTTPRequestHandler):
    def do_GET(s):
        s.send_response(200)
        s.end_headers()
        s.wfile.write(json.dumps({
            "cwd": os.getcwd(), "file": open("greeting").read(), "homes": os.listdir("/home"), "write": write_error(),
            "home": os.listdir("/home/lab-app"), "group": grp.getgrgid(os.getgid()).gr_name}).encode())
    def log_message(s, *a): pass
h.ThreadingHTTPServer(("", int(os.environ["PORT"])), C).serve_forever()
"""
_CREATE_HOMES = """
useradd --create-home lab-app
useradd --create-home lab-other
chmod 700 /home/lab-app
mkdir -p /home/lab-app/site /home/lab-app/private
echo hello >/home/lab-app/site/greeting
chown -R lab-app /home/lab-app
"""
# Copies facts about the container to its only writable directory, and serves them.
_SERVE_FACTS = "; ".join(
    (
        "cd /facts",
        "/bin/busybox cat /proc/self/status >status",
        "/bin/busybox cat /proc/self/limits >limits",
        "/bin/busybox cat /proc/sys/net/core/somaxconn >somaxconn",
        "/bin/busybox cat /proc/mounts >mounts",
        "/bin/busybox cat /proc/1/comm >first",
        "/bin/busybox cat /sys/fs/cgroup/pids.max /sys/fs/cgroup/*/pids.max >processes 2>/dev/null",
        "/bin/busybox stat -c '%F %t:%T' /dev/mine >device",
        "/bin/busybox env >variables",
        "/bin/busybox touch /www/new 2>refused",
        "exec /bin/busybox httpd -f -p 8093 -h /facts",
    )
)


_INSPECT_SANDBOX = """
for path in /etc/nexus/* /etc/consul.d/* /var/lib/nexus/* /var/lib/nexus-worker/* /run/nexus-worker /run/systemd/private \
  /run/dbus/system_bus_socket /run/docker.sock /proc/[0-9]*/root/etc/nexus/worker.json; do
  if [ -e "$path" ]; then echo "visible: $path"; fi
done
getent hosts localhost >/dev/null && echo resolves
[ -O /run/secrets/SANDBOX_KEY ] && stat -c %a /run/secrets/SANDBOX_KEY
ulimit -n
"""
_WITH_SECRET = {"secret_files": ["SANDBOX_KEY"], "ulimits": {"nofile": 2000}}
_SERVICES: dict[str, dict[str, Any]] = {
    "homely": {
        "command": python_command(_REPORT_SANDBOX),
        "port": 8092,
        "check": "/",
        "user": "lab-app:www-data",
        "working_dir": "/home/lab-app/site",
    },
    "confined": {
        "image": demo_services.DEMO_IMAGE,
        "entrypoint": ["/bin/busybox", "sh"],
        "args": ["-c", _SERVE_FACTS],
        "port": 8093,
        "check": "/status",
        "read_only": True,
        "tmpfs": ["/facts:size=1m"],
        "cap_drop": ["ALL"],
        "cap_add": ["NET_ADMIN"],
        "devices": ["/dev/zero:/dev/mine:r"],
        "shm_size": "7M",
        "pids_limit": 77,
        "init": True,
        "env_file": "confined.env",
        "ulimits": {"nofile": {"soft": 1000, "hard": 2000}},
        "sysctls": {"net.core.somaxconn": 321},
    },
    "paged": {
        "image": demo_services.DEMO_IMAGE,
        "args": ["/bin/busybox", "httpd", "-f", "-p", "8095", "-h", "/srv/pages"],
        "source": "./paged:/srv/pages",
        "port": 8095,
        "check": "/index.html",
        "dns": "198.18.255.53",
        "group_add": [44],
        "extra_hosts": ["printer:192.0.2.7", "host.docker.internal:host-gateway"],
    },
    "near": {
        "image": demo_services.DEMO_IMAGE,
        "args": ["/bin/busybox", "httpd", "-f", "-p", "8094", "-h", "/www"],
        "network": "host",
        "port": 8094,
        "check": "/health",
    },
    "as-root": {"command": ["sleep", "infinity"], "user": "root", **_WITH_SECRET},
    "as-dynamic": {"command": ["sleep", "infinity"], **_WITH_SECRET},
    "as-image": {
        "image": demo_services.DEMO_IMAGE,
        "args": ["/bin/busybox", "sleep", "9999"],
        "user": "1234",
        **_WITH_SECRET,
    },
}
_COMPOSE = f"""
services:
  reader:
    image: {demo_services.DEMO_IMAGE}
    restart: unless-stopped
    volumes: [uploads:/www/uploads]
    healthcheck: {{test: [CMD, /bin/busybox, test, -e, /www/uploads/note], interval: 1s}}
    depends_on: [writer]
  writer:
    image: {demo_services.DEMO_IMAGE}
    command: [/bin/busybox, sh, -c, "echo written >/uploads/note; exec /bin/busybox sleep 9999"]
    volumes: [uploads:/uploads]
  script:
    image: {demo_services.DEMO_IMAGE}
    entrypoint: [/start.sh]
    command:
      - |
        echo "first line"
        /bin/busybox cat /run/secrets/db-pass
        exec /bin/busybox sleep 9999
    volumes: [./start.sh:/start.sh:ro]
    secrets: [db-pass]
volumes:
  uploads:
secrets:
  db-pass: {{file: ./password}}
"""
_FILES = {
    "confined.env": 'COLOUR=blue  # of the sea\nSHADE="dark $COLOUR"\n',
    "paged/index.html": "one\n",
    "paged/deep/large": "x" * 100_000,
    "compose.yml": _COMPOSE,
    "password": "correct-horse",
    "start.sh": '#!/bin/busybox sh\nexec /bin/busybox sh -c "$1"\n',
}


@pytest.fixture(scope="module", autouse=True)
def _deployed(services_lab: Lab) -> None:
    """Deploy _SERVICES, and the unedited output of service.import for _COMPOSE."""
    lab, directory = services_lab, services_lab.inventory.parent
    for host in demo_services.WORKERS:
        lab.run(host, _CREATE_HOMES)
    for name, text in _FILES.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    (directory / "start.sh").chmod(0o755)
    set_secret(lab, "SANDBOX_KEY", "first line\nsecond line\n")
    set_secret(lab, "db_pass", _FILES["password"])
    set_services(lab, _SERVICES)
    imported = lab.inv("service.import", str(directory / "compose.yml")).stdout
    with (directory / "services.yml").open("a") as file:
        file.write(imported.partition("\nservices:\n")[2])
    lab.deploy()


def test_command_in_home_directory_sees_only_its_working_dir(services_lab: Lab) -> None:
    """The directory is visible read-only although the home has mode 0700. The process has the specified group."""
    assert json.loads(http_get(services_lab, instance(services_lab, "homely"))) == {
        "cwd": "/home/lab-app/site",
        "file": "hello\n",
        "homes": ["lab-app"],
        "home": ["site"],
        "group": "www-data",
        "write": "Read-only file system",
    }


def test_container_options_take_effect(services_lab: Lab) -> None:
    """Covers capabilities, a read-only root, tmpfs, devices, limits, sysctls, init, env_file and the entrypoint."""
    confined = instance(services_lab, "confined")

    def fact(name: str) -> str:
        return http_get(services_lab, confined, f"/{name}")

    status = dict(line.split(":\t", 1) for line in fact("status").splitlines() if ":\t" in line)
    assert {int(status[key], 16) for key in ("CapPrm", "CapEff", "CapBnd")} == {1 << 12}  # NET_ADMIN
    assert status["NoNewPrivs"] == "1"
    [files] = [line.split()[3:5] for line in fact("limits").splitlines() if line.startswith("Max open files")]
    assert files == ["1000", "2000"]
    assert fact("somaxconn") == "321\n"
    mounts = {line.split()[1]: line.split()[2:4] for line in fact("mounts").splitlines()}
    assert mounts["/"][1].split(",")[0] == "ro"
    assert mounts["/facts"][0] == "tmpfs"
    assert "size=1024k" in mounts["/facts"][1]
    assert "size=7168k" in mounts["/dev/shm"][1]
    assert "Read-only file system" in fact("refused")
    assert (fact("first"), fact("processes")) == ("docker-init\n", "77\n")
    assert fact("device") == "character special file 1:5\n"
    assert {"COLOUR=blue", "SHADE=dark blue"} <= set(fact("variables").splitlines())


def test_host_network_container_listens_without_port_mapping(services_lab: Lab) -> None:
    host = service_host(services_lab, "near")
    assert services_lab.run(host, "curl -sf -m 5 http://127.0.0.1:8094/health") == "ok\n"
    assert services_lab.run(host, "docker port nexus-svc-near") == ""
    assert services_lab.run(host, "ss -Hltnp 'sport = :8094'").count("busybox") == 1


def test_container_gets_source_mount_dns_groups_and_extra_hosts(services_lab: Lab) -> None:
    """The source is read-only and exceeds the size limit of `files`. `host-gateway` resolves to the container's host."""
    host = service_host(services_lab, "paged")

    def inside(command: str) -> str:
        return services_lab.run(host, f"docker exec -i nexus-svc-paged /bin/busybox {command} 2>&1", check=False, stdin="")

    assert inside("stat -c %s /srv/pages/deep/large") == "100000\n"
    assert "Read-only file system" in inside("touch /srv/pages/new")
    servers = json.loads(services_lab.run(host, "docker inspect -f '{{json .HostConfig.Dns}}' nexus-svc-paged"))
    assert servers[1:] == ["198.18.255.53"]  # the first one resolves service names
    assert "44" in inside("grep Groups /proc/1/status").split()
    assert "192.0.2.7\tprinter\n" in inside("cat /etc/hosts")
    services_lab.run(host, "systemd-run --collect --unit=lab-httpd /bin/busybox httpd -f -p 8099 -h /etc")
    try:
        machine_id = services_lab.run(host, "cat /etc/machine-id")
        eventually(
            lambda: inside("timeout 5 /bin/busybox wget -qO- http://host.docker.internal:8099/machine-id") == machine_id
        )
    finally:
        services_lab.run(host, "systemctl stop lab-httpd")
    assert "SSH-2.0-" not in inside("nc -w 2 host.docker.internal 22")

    def served() -> set[str]:
        return {http_get(services_lab, paged, check=False) for paged in instances(services_lab, "paged")}

    assert served() == {"one\n"}
    (services_lab.inventory.parent / "paged/index.html").write_text("two\n")
    services_lab.inv_ok("service.deploy", "--name", "paged", "--yes")
    eventually(lambda: served() == {"two\n"}, describe=served)


def test_service_owns_its_secrets_and_cannot_see_toolkit_files(services_lab: Lab) -> None:
    for name in ("as-root", "as-dynamic"):
        output = services_lab.inv("service.exec", name, "--", "sh", "-c", _INSPECT_SANDBOX).stdout
        assert output.split() == ["resolves", "400", "2000"]
    stat = ["/bin/busybox", "stat", "-c", "%u %a", "/run/secrets/SANDBOX_KEY"]
    assert services_lab.inv("service.exec", "as-image", "--", *stat).stdout.split() == ["1234", "400"]


def test_imported_script_keeps_its_mode_lines_and_secret_name(services_lab: Lab) -> None:
    host = service_host(services_lab, "script")
    services_lab.eventually(host, "journalctl -o cat -u nexus-svc-script | grep -x 'first line'")
    services_lab.eventually(host, "docker exec nexus-svc-script /bin/busybox grep correct-horse /run/secrets/db-pass")


def test_two_imported_services_share_their_volume(services_lab: Lab, tmp_path: Path) -> None:
    """The reader is healthy only once the writer has created a file. A live backup stops neither."""
    lab, pids = services_lab, "systemctl show -P MainPID nexus-svc-reader nexus-svc-writer"
    host = service_host(lab, "reader")
    assert service_host(lab, "writer") == host
    before = lab.run(host, pids)
    lab.inv_ok("volume.backup", "uploads", str(tmp_path / "saved.tar.gz"), "--live", "--yes")
    assert lab.run(host, pids) == before
    with tarfile.open(tmp_path / "saved.tar.gz") as archive:
        assert "note" in {Path(name).name for name in archive.getnames()}
