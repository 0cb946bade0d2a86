"""Rollouts on one host with all roles, under GET and POST load on kept and new connections."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest
import yaml

from fabfile.chaos.runner.load import LoadTarget
from fabfile.lab import demo_services
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import try_decode
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from tests.e2e.support.cluster_state import consul_request, running_instances
from tests.e2e.support.lab import Lab, eventually, service_lines
from tests.e2e.support.workloads import is_serving, python_command, set_secret
from tests.support import versioned_server, websocket_service
from tests.support.mixed_load import MixedLoad
from tests.support.websocket_service import EchoSocket

HOST, ADDRESS = "lb1", "127.0.7.6"
_PATH = "/cgi-bin/version"  # busybox accepts a POST only for a CGI program
_CGI = '#!/bin/busybox sh\n[ "$REQUEST_METHOD" = GET ] || read -r _\nprintf "Content-Type: text/plain\\r\\n\\r\\n$VERSION"\n'
_SERVER = {"source": "./server", "command": ["python3", "versioned_server.py"]}
_SERVICES: dict[str, dict[str, Any]] = {
    "web": {**_SERVER, "secrets": ["SECRET"]},
    "store": {**_SERVER, "volumes": ["store:/srv/store"]},
    "box": {
        "image": demo_services.DEMO_IMAGE,
        "source": "./pages:/srv/pages",
        "args": ["/bin/busybox", "httpd", "-f", "-p", "8080", "-h", "/srv/pages"],
    },
    "echo": {"command": python_command(websocket_service.PROGRAM)},
}


def target(name: str) -> LoadTarget:
    return LoadTarget(ADDRESS, f"{name}.lab.test", _PATH)


def wait_until_serving(load: MixedLoad, version: str) -> None:
    since = time.monotonic()
    eventually(lambda: load.serves(version, since), describe=lambda: load.responses[-4:])


class Project:
    """The operator's directory. `good` has the services that were last deployed successfully."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.directory = lab, lab.inventory.parent
        common = {"port": 8080, "check": {"http": _PATH, "timeout": "3s"}, "env": {"VERSION": "first"}}
        self.good = {name: {**common, **entry, "domain": target(name).domain} for name, entry in _SERVICES.items()}

    def version(self, name: str = "web") -> str:
        return str(self.good[name]["env"]["VERSION"])

    def write(self, name: str = "web", **changes: Any) -> None:
        entries = {**self.good, name: {**self.good[name], **changes}}
        (self.directory / "services.yml").write_text(f"services:\n{service_lines(entries)}")

    def deploy(self, name: str = "web", **changes: Any) -> str:
        self.write(name, **changes)
        output = self.lab.inv_ok("service.deploy", "--yes")
        self.good[name].update(changes)
        return output

    def update(self, name: str = "web", **env: str) -> str:
        """Deploy a new version, and return the command's output."""
        return self.deploy(name, env={"VERSION": secrets.token_hex(4), **env})

    def write_broken(self, failure: str, delay: int = 0) -> None:
        self.write(env={"VERSION": f"broken-{secrets.token_hex(4)}", "FAILURE": failure, "START_DELAY": str(delay)})

    def deploy_broken(self, failure: str) -> subprocess.CompletedProcess[str]:
        self.write_broken(failure)
        result = self.lab.inv("service.deploy", "--yes")
        assert result.returncode == 1, result.stdout + result.stderr
        return result

    def set_secret(self, value: str) -> None:
        set_secret(self.lab, "SECRET", value)

    def rollout_state(self) -> RolloutState | None:
        request = ("GET", f"kv/{keys.ROLLOUTS.of('web')}?raw", "")
        rollout = try_decode(Rollout, consul_request(self.lab, HOST, self.lab.secrets()["management"], request)[1])
        return rollout.state if rollout else None

    def only_pid(self, name: str = "web") -> str:
        """Wait until the service has exactly one process, and return its PID."""
        eventually(lambda: len(running_instances(self.lab, name, (HOST,))) == 1)
        return next(iter(running_instances(self.lab, name, (HOST,)).values()))

    @contextmanager
    def no_failed_request(self, name: str = "web") -> Iterator[MixedLoad]:
        """Send load from before the block until one instance remains and serves the good version."""
        with MixedLoad(target(name)) as load:
            wait_until_serving(load, self.version(name))
            yield load
            self.only_pid(name)
            wait_until_serving(load, self.version(name))
        assert load.failed() == []


@pytest.fixture(scope="module")
def deployed(fresh_lab: Lab) -> Project:
    inventory = yaml.safe_load(fresh_lab.inventory.read_text())
    inventory["hosts"] = {HOST: {"ssh": ADDRESS, "roles": ["manager", "worker", "loadbalancer"]}}
    fresh_lab.inventory.write_text(yaml.safe_dump(inventory))
    project = Project(fresh_lab)
    (project.directory / "server").mkdir()
    shutil.copy(versioned_server.__file__, project.directory / "server")
    program = project.directory / f"pages{_PATH}"
    program.parent.mkdir(parents=True)
    program.write_text(_CGI)
    program.chmod(0o755)
    demo_services.ensure_demo_image([HOST])
    project.write()
    project.set_secret("first-secret")
    fresh_lab.deploy()
    if "2.6." in fresh_lab.run(HOST, "caddy version"):
        pytest.skip("these guarantees need the default Caddy release, which is not available")
    for name in _SERVICES:
        eventually(lambda name=name: is_serving(target(name)))
    return project


@pytest.fixture
def project(deployed: Project) -> Iterator[Project]:
    """The project with its good versions. A WebSocket to another service must stay open throughout the test."""
    deployed.deploy()
    with closing(EchoSocket(target("echo"))) as websocket:
        yield deployed
        assert websocket.echoes("still open")


def test_update_of_a_command_with_a_new_port_and_secret_finishes_a_request_in_flight(project: Project) -> None:
    old = project.version()
    project.set_secret("second-secret")
    with project.no_failed_request() as load:
        slow = load.post("/slow/12")
        project.deploy(port=8081, env={"VERSION": "second"})
    assert slow.result().body.startswith(old)
    assert ":8081 " in project.lab.run(HOST, f"nsenter --net --target {project.only_pid()} ss -Hltn")
    assert [r.body for r in load.responses if r is not slow.result()][-12:] == ["second second-secret"] * 12


def test_update_of_a_container(project: Project) -> None:
    with project.no_failed_request("box"):
        project.update("box")


def test_changed_routes(project: Project) -> None:
    """Caddy loads a new configuration."""
    domain, added = target("web").domain, target("www")
    with project.no_failed_request():
        project.deploy(
            domain=[domain, added.domain], routes=[{"domain": domain, "path": "/api", "strip": True}], max_body="1M"
        )
        eventually(lambda: is_serving(added))


def test_restart(project: Project) -> None:
    before = project.only_pid()
    with project.no_failed_request():
        project.lab.inv_ok("service.restart", "web", "--yes")
    assert project.only_pid() != before


def test_stop_first_update_holds_requests(project: Project) -> None:
    """A volume selects stop-first, so the new instance has the old one's name."""
    before = running_instances(project.lab, "store", (HOST,))
    with project.no_failed_request("store"):
        assert "stop-first" in project.update("store", START_DELAY="2")
    assert running_instances(project.lab, "store", (HOST,)).keys() == before.keys()


def test_two_crashing_versions_in_a_row_never_replace_the_good_one(project: Project) -> None:
    before = project.only_pid()
    with project.no_failed_request():
        for _ in range(2):
            output = project.deploy_broken("import").stderr
            assert "Traceback" in output
            assert f"No module named '{versioned_server.MISSING_MODULE}'" in output
            assert project.rollout_state() is RolloutState.REVERTED
    status = project.lab.inv("status")
    assert "reverted" in status.stdout + status.stderr
    assert project.only_pid() == before


def test_version_that_fails_after_the_switch_is_reverted_with_its_secret(project: Project) -> None:
    """Only a POST that is in flight when the process exits may fail, because it must not be sent twice."""
    with MixedLoad(target("web")) as load:
        wait_until_serving(load, project.version())
        good = load.responses[-1].body
        project.set_secret("secret-of-the-broken-version")
        try:
            project.deploy_broken("traffic")
            assert project.rollout_state() is RolloutState.REVERTED
            project.only_pid()
            wait_until_serving(load, good)
        finally:
            project.set_secret(good.split()[1])
    assert any(response.body.startswith("broken") for response in load.responses)
    assert {(response.method, response.error) for response in load.failed()} <= {("POST", "status 502")}


def test_renamed_service_takes_its_route_only_when_it_is_healthy(project: Project) -> None:
    """First with a broken version, then with an interrupted deploy."""
    lab, before = project.lab, project.only_pid()
    desired = ("GET", f"kv/{keys.DESIRED_SERVICES}?raw", "")
    project.good["site"] = project.good.pop("web")
    try:
        with MixedLoad(target("web")) as load:
            project.write("site", env={"VERSION": "broken", "FAILURE": "import"})
            failed = lab.inv("service.deploy", "--yes")
            assert (failed.returncode, versioned_server.MISSING_MODULE in failed.stderr) == (1, True), failed.stderr
            assert project.only_pid() == before
            project.write("site", env={"VERSION": "renamed", "START_DELAY": "3"})
            with lab.start_inv("service.deploy", "--yes") as command:
                try:
                    eventually(lambda: "renamed" in str(consul_request(lab, HOST, lab.secrets()["management"], desired)[1]))
                finally:
                    os.killpg(command.pid, signal.SIGINT)
            slow = load.post("/slow/12")
            project.deploy("site", env={"VERSION": "renamed", "START_DELAY": "3"})
            wait_until_serving(load, "renamed")
            eventually(lambda: not running_instances(lab, "web", (HOST,)))
        assert (load.failed(), slow.result().body.startswith("renamed")) == ([], False)
    finally:
        project.good["web"] = project.good.pop("site")


def test_revert_does_not_need_the_operator(project: Project) -> None:
    project.write_broken("import", delay=2)
    with project.no_failed_request():
        with project.lab.start_inv("service.deploy", "--yes") as command:
            try:
                eventually(lambda: project.rollout_state() is RolloutState.UPDATING)
            finally:
                os.killpg(command.pid, signal.SIGKILL)
        eventually(lambda: project.rollout_state() is RolloutState.REVERTED)
