"""Container services on the lab: the Docker engine, unmanaged containers, image pulls, and builds on a worker."""

from __future__ import annotations

import base64
import json

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from fabfile.deploy.delivery.registry_images import query_registry
from fabfile.lab import demo_services
from fabfile.session.console.inputs import load_inventory
from fabfile.session.context import Session
from tests.e2e.support.built_images import DOCKERFILE, create_context, image_id, index_pages
from tests.e2e.support.cluster_state import WORKERS
from tests.e2e.support.instances import instance
from tests.e2e.support.lab import Lab, eventually, extra_services, service_hosts, service_lines
from tests.e2e.support.workloads import is_serving, set_secret, set_services

BOXED = LoadTarget("127.0.7.6", "boxed.lab.test")
TOKEN = "lab-token-5b1f"
LOGIN = base64.b64encode(f"me:{TOKEN}".encode()).decode()


def test_missing_docker_client_is_reported_and_reinstalled(services_lab: Lab) -> None:
    """Debian 13 packages the client separately from the engine. Running containers are not affected."""
    lab, boxed = services_lab, instance(services_lab, "boxed")
    show_pid = "docker inspect -f '{{.State.Pid}}' " + boxed.container
    before = lab.run(boxed.host, show_pid)
    lab.run(boxed.host, "mv /usr/bin/docker /usr/bin/docker.off")
    try:
        docker_states = {h["name"]: h["docker"] for h in json.loads(lab.inv("detect", "--json").stdout)["hosts"]}
        assert docker_states[boxed.host] == "clientless"
        assert f"the client /usr/bin/docker on {boxed.host}" in lab.inv("plan").stdout
        assert service_hosts(lab, "boxed") == [boxed.host]
        lab.deploy()
        assert lab.run(boxed.host, show_pid) == before
    finally:
        lab.run(boxed.host, "[ -e /usr/bin/docker ] || mv /usr/bin/docker.off /usr/bin/docker")
    assert lab.inv("plan").returncode == 0


def test_stop_docker_lists_and_restores_unmanaged_containers(services_lab: Lab) -> None:
    [host] = service_hosts(services_lab, "boxed")
    services_lab.run(host, f"docker run -d --init --name theirs {demo_services.DEMO_IMAGE} /bin/busybox sleep 9999")
    try:
        output = services_lab.inv_ok("chaos.stop-docker", "--target", "service:boxed", "--yes", "--no-load", timeout=300)
        assert f"theirs on {host}" in output
        assert services_lab.run(host, "docker inspect -f '{{.State.Running}}' theirs").strip() == "true"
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
    eventually(lambda: is_serving(BOXED))
    with LoadGenerator(BOXED, rate=10) as load:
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


def test_unchanged_deploy_retries_a_pull_that_backs_off(services_lab: Lab) -> None:
    """The image is lost, for example with a rebuilt Docker, while its registry is down."""
    lab, host, image = services_lab, WORKERS[0], "127.0.0.1:5998/late:1"
    service = {"image": image, "port": 8081, "labels": {"host": host}}
    backoff = "/run/nexus-worker/default.*.backoff"
    lab.run(host, f"docker tag {demo_services.DEMO_IMAGE} {image}")
    with extra_services(lab, service_lines({"late": service})):
        lab.run(host, f"docker image rm --force {image}; systemctl stop nexus-svc-late")
        lab.eventually(host, f"grep -s 'connection refused' {backoff}")
        lab.run(host, f'sed -i "1 c $(($(date +%s) + 600)) 600" {backoff}')
        result = lab.inv("service.deploy", "--yes")
        assert (result.returncode, f"cannot pull {image}" in " ".join(result.stderr.split())) == (1, True)
        assert int(lab.run(host, f"head -n 1 {backoff}").split()[1]) < 600  # the registry was contacted again
        lab.run(host, f"docker tag {demo_services.DEMO_IMAGE} {image}")
        lab.inv_ok("service.deploy", "--yes")
        assert lab.run(host, "systemctl is-active nexus-svc-late").strip() == "active"
    lab.run(host, f"docker image rm --force {image}")


def test_worker_builds_the_image_without_a_local_docker(services_lab: Lab) -> None:
    """The other workers get a copy. A failed build changes no service, and a build runs in the services' slice."""
    lab, directory, env = services_lab, create_context(services_lab, "remote"), {"DOCKER_HOST": "unix:///nonexistent"}
    set_services(lab, {"remote": {"build": "remote", "port": 8093, "replicas": "all", "init": True}})

    def set_step(command: str) -> None:
        (directory / "Dockerfile").write_text(f"{DOCKERFILE}RUN {json.dumps(['/bin/busybox', 'sh', '-c', command])}\n")

    set_step("grep -E 'memory:/nexus.slice/|^0::/$' /proc/self/cgroup")  # cgroup v2 hides the path from a container
    assert "build for " in lab.inv("plan", env=env).stdout
    lab.inv_ok("deploy", "--yes", env=env)
    assert (sorted(service_hosts(lab, "remote")), index_pages(lab, "remote")) == (sorted(WORKERS), {"one"})
    first = image_id(lab, "remote")
    assert lab.inv("plan", env=env).returncode == lab.inv("plan").returncode == 0

    set_step("echo error $((40 + 2)); false")
    failed = lab.inv("deploy", "--yes", env=env)
    assert (failed.returncode, "error 42" in failed.stderr, image_id(lab, "remote")) == (1, True, first), failed.stderr

    (directory / "Dockerfile").write_text(DOCKERFILE.replace("COPY www", "COPY --chmod=755 www"))  # needs BuildKit
    (directory / "www/index.html").write_text("two\n")
    lab.inv_ok("deploy", "--yes", env=env)
    eventually(lambda: index_pages(lab, "remote") == {"two"})
    lab.inv_ok("service.rollback", "remote", "--yes")
    eventually(lambda: index_pages(lab, "remote") == {"one"})
    assert lab.inv("plan", env=env).returncode == 0
    for host in WORKERS:
        assert "build." not in lab.run(host, "ls /var/lib/nexus-worker")


def test_build_secret_is_in_no_image_output_or_file(services_lab: Lab) -> None:
    lab, directory, env = services_lab, create_context(services_lab, "private"), {"DOCKER_HOST": "unix:///nonexistent"}
    build = {"context": "private", "secrets": {"npm.rc": "BUILD_TOKEN"}}
    set_services(lab, {"private": {"build": build, "port": 8093, "labels": {"host": "w1"}, "init": True}})

    def set_step(command: str) -> None:
        argv = json.dumps(["/bin/busybox", "sh", "-c", f"/bin/busybox {command}"])
        (directory / "Dockerfile").write_text(f"{DOCKERFILE}RUN --mount=type=secret,id=npm.rc {argv}\n")

    set_step("cat /run/secrets/npm.rc; exit 1")
    assert "BUILD_TOKEN is not set" in lab.inv("deploy", "--yes", env=env).stderr
    set_secret(lab, "BUILD_TOKEN", TOKEN)
    failed = lab.inv("deploy", "--yes", env=env)
    assert ("<npm.rc>" in failed.stderr, TOKEN in failed.stdout + failed.stderr) == (True, False), failed.stderr

    set_step("wc -c </run/secrets/npm.rc >/www/index.html")
    lab.inv_ok("deploy", "--yes", env=env)
    assert index_pages(lab, "private") == {str(len(TOKEN))}
    search = f"grep -rlsF -D skip {TOKEN} /var/lib/docker /var/lib/nexus* /etc /root /tmp /run/log"
    assert lab.run("w1", search, check=False) == ""


def test_image_volume_without_service_volume_is_reported(services_lab: Lab) -> None:
    """The image is not a well-known one, so the warning can only come from the worker that inspects it."""
    lab, image = services_lab, "lab/keeps:1"
    lab.run("w1", f"docker commit --change 'VOLUME /keeps' $(docker create {demo_services.DEMO_IMAGE}) {image}")
    set_services(lab, {"keeps": {"image": image, "port": 8081, "labels": {"host": "w1"}, "init": True}})
    lab.inv_ok("service.deploy", "--yes")
    expected = "keeps: no volume covers /keeps: data stored there is lost on every restart"
    eventually(lambda: expected in lab.inv("events", "--lines", "20").stdout)
    plan = lab.inv("plan")
    assert "services.keeps.image: the image stores data in /keeps" in plan.stdout + plan.stderr
    assert "keeps stores data in /keeps" in lab.inv("doctor").stdout


def test_moved_tag_changes_no_instance_until_pull_always(services_lab: Lab) -> None:
    """The image is only in the worker's Docker."""
    lab, image = services_lab, "lab/moves:latest"
    service = {"image": image, "port": 8081, "labels": {"host": "w1"}, "init": True}
    commit = f"docker commit $(docker create {demo_services.DEMO_IMAGE}) {image}"
    running = "docker inspect -f '{{.Image}}' $(docker ps -qf name=nexus-svc-moves)"
    old = lab.run("w1", commit).strip()
    set_services(lab, {"moves": service})
    lab.deploy()
    new = lab.run("w1", commit).strip()
    output = " ".join(lab.inv_ok("deploy", "--yes", "--verbose").split())
    assert (f"{image} is {old}" in output, "pull: always" in output, "nothing changed" in output) == (True,) * 3, output
    set_services(lab, {"moves": service | {"replicas": 2}})
    lab.deploy()
    assert lab.run("w1", running).split() == [old, old]
    set_services(lab, {"moves": service | {"pull": "always"}})
    lab.deploy()
    eventually(lambda: lab.run("w1", running, check=False).split() == [new])


# An OCI registry that serves one image from an unpacked `docker save`. The file `login` has its credentials.
_REGISTRY = """
import hashlib, http.server, json, pathlib, time
directory = pathlib.Path("/run/lab-registry")
login = (directory / "login").read_text()
[saved] = json.loads((directory / "manifest.json").read_text())
(directory / "more").write_bytes(bytes(20480))  # an empty layer, because Docker does not download layers that it has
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
        if self.headers["Authorization"] != "Basic " + login:
            self.send_response(401)
            self.send_header("WWW-Authenticate", 'Basic realm="lab"')
            self.send_header("Content-Length", "0")
            return self.end_headers()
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
                time.sleep(15)  # a worker reports the progress every 10 s
            self.wfile.write(data)
    do_HEAD = do_GET
http.server.ThreadingHTTPServer(("127.0.0.1", 5000), H).serve_forever()
"""


def start_registries(lab: Lab) -> None:
    """Serve the demo image on 127.0.0.1:5000 of each worker. They get the same bytes, so the digest is the same."""
    saved = lab.run(WORKERS[0], f"docker save {demo_services.DEMO_IMAGE} | base64")
    for host in WORKERS:
        lab.run(host, "mkdir /run/lab-registry && cd /run/lab-registry && base64 -d | tar x", stdin=saved)
        lab.run(host, "cat >/run/lab-registry/login", stdin=LOGIN)
        lab.run(host, "cat >/run/lab-registry/registry.py", stdin=_REGISTRY)
        lab.run(host, "systemd-run --collect --unit=lab-registry python3 /run/lab-registry/registry.py")
        lab.eventually(host, "curl -s -m 5 http://127.0.0.1:5000/v2/")


def test_private_registry_pull_pins_digest_and_hides_password(services_lab: Lab) -> None:
    """`pull: always` resolves the tag to one digest. On the workers, the credentials are only in one root-only file.

    During the pull, the old version serves and the deploy shows the progress.
    """
    lab, image = services_lab, "127.0.0.1:5000/boxed:latest"
    start_registries(lab)
    set_boxed_image(lab, f"{image}\n    pull: always")
    without_login = lab.inv("plan")
    assert (without_login.returncode, f"cannot resolve {image} to a digest" in without_login.stderr) == (1, True)
    login = "\nregistries: {'127.0.0.1:5000': {username: me, password: LAB_TOKEN}}\n"
    lab.inventory.write_text(lab.inventory.read_text() + login)
    without_secret = lab.inv("plan")
    assert (without_secret.returncode, "the secret LAB_TOKEN is not set" in without_secret.stderr) == (1, True)
    set_secret(lab, "LAB_TOKEN", TOKEN)
    assert f"boxed: {image} is sha256:" in lab.inv("plan").stdout
    with Session(load_inventory(str(lab.inventory))) as session:
        architectures = query_registry(session, WORKERS[0], image).architectures
    assert architectures == (lab.run(WORKERS[0], "dpkg --print-architecture").strip(),)

    eventually(lambda: is_serving(BOXED))
    with LoadGenerator(BOXED, rate=10) as load:
        output = lab.deploy()
    assert load.failed() == []
    assert "pulling image on" in output
    assert " of 2 layers)" in output
    boxed = instance(lab, "boxed")
    assert f"{image}@sha256:" in lab.run(boxed.host, "docker inspect -f '{{.Config.Image}}' " + boxed.container)
    assert lab.inv("plan").returncode == 0
    for worker in WORKERS:
        paths = lab.run(worker, f"grep -rlsF {LOGIN} /run /root /etc --exclude-dir=lab-registry", check=False).split()
        assert paths == [f"/etc/nexus/services/default/{image.partition('/')[0]}.login"]
