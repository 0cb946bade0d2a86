"""Container services on the lab: the Docker engine, image pulls, health checks, and unmanaged containers."""

from __future__ import annotations

import http.client
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, fetch, make_tls_context
from fabfile.lab import demo_services
from tests.e2e.support.instances import instance, instances, run_in_network
from tests.e2e.support.lab import Lab, eventually, service_hosts

WORKERS = ("m1", "w1", "w2")


def test_missing_docker_client_is_reported_by_detect_and_plan(services_lab: Lab) -> None:
    """Debian 13 packages the client separately from the engine. Running containers are not affected."""
    [host] = service_hosts(services_lab, "boxed")
    services_lab.run(host, "mv /usr/bin/docker /usr/bin/docker.off")
    try:
        docker_states = {h["name"]: h["docker"] for h in json.loads(services_lab.inv("detect", "--json").stdout)["hosts"]}
        assert docker_states[host] == "clientless"
        assert f"the client /usr/bin/docker on {host}" in services_lab.inv("plan").stdout
        assert service_hosts(services_lab, "boxed") == [host]
    finally:
        services_lab.run(host, "mv /usr/bin/docker.off /usr/bin/docker")
    assert services_lab.inv("plan").returncode == 0


def test_deploy_reinstalls_docker_client_without_restarting_containers(services_lab: Lab) -> None:
    [host] = service_hosts(services_lab, "boxed")
    if "apt-get: ok" not in services_lab.run(host, "apt-get update -qq >/dev/null 2>&1 && echo apt-get: ok", check=False):
        pytest.skip("the lab hosts cannot reach their apt sources")
    show_pid = "docker inspect -f '{{.State.Pid}}' " + instance(services_lab, "boxed").container
    before = services_lab.run(host, show_pid)
    services_lab.run(host, "mv /usr/bin/docker /usr/bin/docker.off")
    try:
        services_lab.deploy()
        assert services_lab.run(host, show_pid) == before
    finally:
        services_lab.run(host, "[ -e /usr/bin/docker ] || cp /usr/bin/docker.off /usr/bin/docker; rm -f /usr/bin/docker.off")
    assert services_lab.inv("plan").returncode == 0


def set_boxed_image(lab: Lab, image: str) -> str:
    """Change the image of boxed in services.yml, and return the file's previous text."""
    file = lab.inventory.parent / "services.yml"
    before = file.read_text()
    file.write_text(before.replace(f"image: {demo_services.DEMO_IMAGE}", f"image: {image}"))
    return before


def test_failed_pull_leaves_old_version_serving(services_lab: Lab) -> None:
    """The version is reverted, and the deploy and the event log show Docker's error."""
    [host] = service_hosts(services_lab, "boxed")
    file = services_lab.inventory.parent / "services.yml"
    others = [h for h in WORKERS if h != host]

    with LoadGenerator(LoadTarget("127.0.7.6", "boxed.lab.test"), rate=10) as load:
        before = set_boxed_image(services_lab, "127.0.0.1:5999/none:1")
        try:
            result = services_lab.inv("service.deploy", "--yes")
            assert result.returncode == 1
            assert "cannot pull 127.0.0.1:5999/none:1" in " ".join(result.stderr.split())
            events = " ".join(services_lab.inv_ok("events").split())
            assert "of boxed was reverted" in events
            assert "connection refused" in events
            assert service_hosts(services_lab, "boxed") == [host]
        finally:
            file.write_text(before)
            services_lab.inv_ok("service.deploy", "--yes")
    assert load.failed() == []
    for other in others:
        services_lab.eventually(other, "! systemctl list-units --all --plain --no-legend 'nexus-pull-*' | grep .")


def test_image_volume_without_service_volume_is_reported(services_lab: Lab) -> None:
    """The image is not a well-known one, so the warning can only come from the worker that inspects it."""
    file, image = services_lab.inventory.parent / "services.yml", "lab/keeps:1"
    for host in WORKERS:
        services_lab.run(
            host,
            f"systemctl start docker; docker create --name keeps {demo_services.DEMO_IMAGE} && "
            f"docker commit --change 'VOLUME /keeps' keeps {image}; docker rm keeps",
        )
    before = set_boxed_image(services_lab, image)
    try:
        services_lab.inv_ok("service.deploy", "--yes")
        expected = "boxed: no volume covers /keeps: data stored there is lost on every restart"
        eventually(lambda: expected in services_lab.inv("events", "--lines", "20").stdout)
        plan = services_lab.inv("plan")
        assert "services.boxed.image: the image stores data in /keeps" in plan.stdout + plan.stderr
        assert "boxed stores data in /keeps" in services_lab.inv("doctor").stdout
    finally:
        file.write_text(before)
        services_lab.inv_ok("service.deploy", "--yes")
        for host in WORKERS:
            services_lab.run(host, f"docker rmi {image}", check=False)


# An OCI registry that serves one image from an unpacked `docker save`. Arguments: the directory, and the delay per layer.
_REGISTRY = """
import hashlib, http.server, json, pathlib, sys, time
directory, delay = pathlib.Path(sys.argv[1]), float(sys.argv[2])
[saved] = json.loads((directory / "manifest.json").read_text())
if delay:  # add an empty layer, because Docker does not download layers that it already has
    (directory / "more").write_bytes(bytes(20480))
    saved["Layers"].append("more")
    image = json.loads((directory / saved["Config"]).read_text())
    image["rootfs"]["diff_ids"].append("sha256:" + hashlib.sha256(bytes(20480)).hexdigest())
    image["history"].append({})
    (directory / saved["Config"]).write_text(json.dumps(image))
blobs = {}
def blob(name, kind):
    data = (directory / name).read_bytes()
    digest = "sha256:" + hashlib.sha256(data).hexdigest()
    blobs[digest] = data
    return {"mediaType": kind, "size": len(data), "digest": digest}
docker = "application/vnd.docker."
manifest = json.dumps({"schemaVersion": 2, "mediaType": docker + "distribution.manifest.v2+json",
    "config": blob(saved["Config"], docker + "container.image.v1+json"),
    "layers": [blob(l, docker + "image.rootfs.diff.tar") for l in saved["Layers"]]}).encode()
config = json.loads(manifest)["config"]["digest"]
class H(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path.rpartition("/")[2]
        data = manifest if "/manifests/" in self.path else blobs.get(name, b"{}")
        kind = docker + "distribution.manifest.v2+json" if data is manifest else "application/json"
        self.send_response(200)
        self.send_header("Content-Type", kind)
        self.send_header("Docker-Content-Digest", "sha256:" + hashlib.sha256(data).hexdigest())
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        if self.command == "GET":
            if name in blobs and name != config:
                time.sleep(delay)
                (directory / "delayed").touch()
            self.wfile.write(data)
    do_HEAD = do_GET
http.server.ThreadingHTTPServer(("127.0.0.1", 5000), H).serve_forever()
"""


def start_registry(lab: Lab, host: str, delay: int) -> None:
    """Start the registry in /run/lab-registry and wait until it listens. It delays each layer by `delay` seconds."""
    command = f"python3 /run/lab-registry/registry.py /run/lab-registry {delay}"
    lab.run(host, f"systemd-run --collect --unit=lab-registry {command}")
    lab.eventually(host, "curl -s -m 5 http://127.0.0.1:5000/v2/")


def test_slow_pull_does_not_time_out_the_deploy(services_lab: Lab) -> None:
    """The pull takes 100 s. Meanwhile, the old version keeps serving and the new instance's state is `pulling`."""
    file = services_lab.inventory.parent / "services.yml"
    for host in WORKERS:
        services_lab.run(
            host,
            f"systemctl start docker; mkdir -p /run/lab-registry && cd /run/lab-registry && "
            f"docker save {demo_services.DEMO_IMAGE} | tar x && cat >registry.py",
            stdin=_REGISTRY,
        )
        start_registry(services_lab, host, 100)
    with LoadGenerator(LoadTarget("127.0.7.6", "boxed.lab.test"), rate=10) as load, ThreadPoolExecutor(1) as pool:
        before = set_boxed_image(services_lab, "127.0.0.1:5000/boxed:1")
        try:
            deploy = pool.submit(services_lab.inv, "service.deploy", "--yes", timeout=400)
            eventually(lambda: ":pulling" in services_lab.inv("service.list").stdout)
            result = deploy.result()
            assert (result.returncode, "pulling image on" in result.stdout + result.stderr) == (0, True)
            assert " of 2 layers)" in result.stdout + result.stderr
            assert any("delayed" in services_lab.run(host, "ls /run/lab-registry").split() for host in WORKERS)
        finally:
            file.write_text(before)
            services_lab.inv_ok("service.deploy", "--yes")
            for host in WORKERS:
                services_lab.run(host, "systemctl stop lab-registry; docker rmi 127.0.0.1:5000/boxed:1", check=False)
                services_lab.run(host, "rm -rf /run/lab-registry")
    assert load.failed() == []


# Like Django and Rails, responds with 400 to an unknown Host header and redirects HTTP to HTTPS.
_STRICT_SERVER = """
import http.server as h, os
class C(h.BaseHTTPRequestHandler):
    def do_GET(s):
        known = s.headers["Host"] in os.environ["ALLOWED"].split()
        s.send_response(400 if not known else 200 if s.headers["X-Forwarded-Proto"] == "https" else 301)
        s.send_header("Location", "https://" + s.headers["Host"])
        s.end_headers()
    def log_message(s, *a): pass
h.ThreadingHTTPServer(("", int(os.environ["PORT"])), C).serve_forever()
"""


def is_serving(target: LoadTarget) -> bool:
    try:
        return fetch(target, make_tls_context(target))[0] == 200
    except (OSError, http.client.HTTPException):
        return False


def test_http_check_sends_service_domain_and_https_header(services_lab: Lab) -> None:
    """A program that rejects unknown hosts and plain HTTP becomes healthy.

    Changing the domain replaces no instance. If the program rejects the new domain, service.list shows its response.
    """
    file = services_lab.inventory.parent / "services.yml"
    before = file.read_text()
    picky = {
        "command": ["python3", "-c", f"exec({_STRICT_SERVER!r})"],
        "port": 8090,
        "replicas": 2,
        "check": {"http": "/", "interval": "1s", "timeout": "1s"},
        "env": {"ALLOWED": "a.lab.test b.lab.test"},
    }

    def deploy(domain: str) -> int:
        file.write_text(before + f"  picky: {json.dumps({**picky, 'domain': domain})}\n")
        return services_lab.inv("service.deploy", "--name", "picky", "--yes").returncode

    def pids() -> dict[str, str]:
        main_pids = {h: services_lab.run(h, "systemctl show -P MainPID nexus-svc-picky.service").strip() for h in WORKERS}
        return {h: pid for h, pid in main_pids.items() if pid != "0"}

    try:
        assert deploy("a.lab.test") == 0
        original_pids = pids()
        assert deploy("b.lab.test") == 0
        eventually(lambda: is_serving(LoadTarget("127.0.7.6", "b.lab.test")))
        with LoadGenerator(LoadTarget("127.0.7.6", "b.lab.test"), rate=10) as load:
            eventually(lambda: len(service_hosts(services_lab, "picky")) == 2)
        assert (pids(), load.failed()) == (original_pids, [])
        file.write_text(before + f"  picky: {json.dumps({**picky, 'domain': 'c.lab.test'})}\n")
        process = services_lab.start_inv("service.deploy", "--name", "picky", "--yes")
        try:
            eventually(lambda: "400 Bad Request" in services_lab.inv("service.list").stderr)
        finally:
            os.killpg(process.pid, signal.SIGINT)
            process.wait()
    finally:
        file.write_text(before)
        services_lab.deploy()


def test_container_reaches_service_ports_but_not_consul(services_lab: Lab) -> None:
    """From a container's network, hello is reachable on the same host and on others. Consul's gossip port is not."""
    services_lab.inv_ok("service.scale", "hello", "3", "--yes")
    try:
        boxed, targets = instance(services_lab, "boxed"), instances(services_lab, "hello")
        assert {target.host for target in targets} == set(WORKERS)
        for target in targets:
            assert "hello from" in run_in_network(services_lab, boxed, f"curl -s -m 3 {target.url('/health')}")
            connect = (
                f"timeout 3 bash -c ': </dev/tcp/{services_lab.mesh_address(target.host)}/8301' 2>/dev/null || echo blocked"
            )
            assert services_lab.run(boxed.host, connect) == ""
            assert run_in_network(services_lab, boxed, connect) == "blocked\n"
    finally:
        services_lab.inv_ok("service.scale", "hello", "2", "--yes")


@pytest.mark.parametrize("inject", [False, True], ids=["dry run", "drill"])
def test_stop_docker_lists_and_restores_unmanaged_containers(services_lab: Lab, inject: bool) -> None:
    [host] = service_hosts(services_lab, "boxed")
    services_lab.run(host, f"docker run -d --name theirs {demo_services.DEMO_IMAGE} /bin/busybox sleep 9999")
    running = "docker inspect -f '{{.State.Running}}' theirs"
    try:
        options = ["--yes", "--no-load"] if inject else ["--dry-run"]
        result = services_lab.inv("chaos.stop-docker", "--target", "service:boxed", *options, timeout=300)
        assert result.returncode == 0, result.stderr
        assert f"theirs on {host}" in result.stdout + result.stderr
        assert services_lab.run(host, running).strip() == "true"
    finally:
        services_lab.run(host, "docker rm -f theirs")


def test_stop_docker_refuses_unmanaged_container_started_with_rm(services_lab: Lab) -> None:
    [host] = service_hosts(services_lab, "boxed")
    services_lab.run(host, f"docker run -d --rm --name theirs {demo_services.DEMO_IMAGE} /bin/busybox sleep 9999")
    try:
        result = services_lab.inv("chaos.stop-docker", "--target", "service:boxed", "--yes", "--no-load", timeout=120)
        assert result.returncode != 0
        assert "unmanaged container theirs was started with --rm" in " ".join(result.stderr.split())
        assert services_lab.run(host, "docker inspect -f '{{.State.Running}}' theirs").strip() == "true"
    finally:
        services_lab.run(host, "docker rm -f theirs", check=False)
