"""Container and command options, verified from inside the instances."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from fabfile.lab import demo_services
from tests.e2e.support.instances import http_get, instance, instances
from tests.e2e.support.lab import Lab, eventually, service_hosts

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
id lab-app >/dev/null 2>&1 || useradd --create-home lab-app
id lab-other >/dev/null 2>&1 || useradd --create-home lab-other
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


@pytest.fixture
def deploy_service(services_lab: Lab) -> Any:
    """A function that deploys an additional service. The service is removed afterwards."""
    file = services_lab.inventory.parent / "services.yml"
    before = file.read_text()

    def deploy(name: str, definition: dict[str, Any]) -> str:
        """Deploy the service, and return the host that runs it."""
        file.write_text(before + f"  {name}: {json.dumps(definition)}\n")
        services_lab.inv_ok("service.deploy", "--name", name, "--yes")
        eventually(lambda: len(service_hosts(services_lab, name)) == 1)
        return service_hosts(services_lab, name)[0]

    yield deploy
    file.write_text(before)
    services_lab.deploy()


@pytest.fixture
def homes(services_lab: Lab) -> Iterator[None]:
    """Create two users with home directories on every worker, and remove them afterwards."""
    for host in demo_services.WORKERS:
        services_lab.run(host, _CREATE_HOMES)
    yield
    for host in demo_services.WORKERS:
        for user in ("lab-app", "lab-other"):  # userdel fails until the service's process has exited
            services_lab.eventually(host, f"userdel --remove {user}; ! id {user}")


@pytest.mark.usefixtures("homes")
def test_command_in_home_directory_sees_only_its_working_dir(services_lab: Lab, deploy_service: Any) -> None:
    """The directory is visible read-only although the home has mode 0700. The process has the specified group."""
    definition = {
        "command": ["python3", "-c", f"exec({_REPORT_SANDBOX!r})"],
        "port": 8092,
        "check": "/",
        "user": "lab-app:www-data",
        "working_dir": "/home/lab-app/site",
    }
    deploy_service("homely", definition)
    assert json.loads(http_get(services_lab, instance(services_lab, "homely"))) == {
        "cwd": "/home/lab-app/site",
        "file": "hello\n",
        "homes": ["lab-app"],
        "home": ["site"],
        "group": "www-data",
        "write": "Read-only file system",
    }


def test_container_options_take_effect(services_lab: Lab, deploy_service: Any) -> None:
    """Covers capabilities, a read-only root, tmpfs, devices, limits, sysctls, init, env_file and the entrypoint."""
    variables = services_lab.inventory.parent / "confined.env"
    variables.write_text('COLOUR=blue  # of the sea\nSHADE="dark $COLOUR"\n')
    definition = {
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
        "env_file": variables.name,
        "ulimits": {"nofile": {"soft": 1000, "hard": 2000}},
        "sysctls": {"net.core.somaxconn": 321},
    }
    deploy_service("confined", definition)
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


def test_host_network_container_listens_without_port_mapping(services_lab: Lab, deploy_service: Any) -> None:
    run = ["/bin/busybox", "httpd", "-f", "-p", "8094", "-h", "/www"]
    host = deploy_service(
        "near", {"image": demo_services.DEMO_IMAGE, "args": run, "network": "host", "port": 8094, "check": "/health"}
    )
    assert services_lab.run(host, "curl -sf -m 5 http://127.0.0.1:8094/health") == "ok\n"
    assert services_lab.run(host, "docker port nexus-svc-near") == ""
    assert services_lab.run(host, "ss -Hltnp 'sport = :8094'").count("busybox") == 1


def test_container_gets_source_mount_dns_groups_and_extra_hosts(services_lab: Lab, deploy_service: Any) -> None:
    """The source is read-only and exceeds the size limit of `files`. `host-gateway` resolves to the container's host."""
    directory = services_lab.inventory.parent / "paged"
    (directory / "deep").mkdir(parents=True, exist_ok=True)
    (directory / "index.html").write_text("one\n")
    (directory / "deep/large").write_bytes(bytes(100_000))
    definition = {
        "image": demo_services.DEMO_IMAGE,
        "args": ["/bin/busybox", "httpd", "-f", "-p", "8095", "-h", "/srv/pages"],
        "source": "./paged:/srv/pages",
        "port": 8095,
        "check": "/index.html",
        "dns": "198.18.255.53",
        "group_add": [44],
        "extra_hosts": ["printer:192.0.2.7", "host.docker.internal:host-gateway"],
    }
    host = deploy_service("paged", definition)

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
    (directory / "index.html").write_text("two\n")
    services_lab.inv_ok("service.deploy", "--name", "paged", "--yes")
    eventually(lambda: served() == {"two\n"}, describe=served)
