"""The services of `inv demo`: the visit counter, its secret, and the responses that the demo prints."""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Iterator
from http.client import HTTPConnection
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest
import yaml

from examples.visits import visits
from fabfile.cli.demo import collect_responses
from fabfile.common.resources import RESOURCES_DIR
from fabfile.lab import demo_services, paths
from fabfile.workspace.services_file import load_project
from fabfile.workspace.vault.service_secrets import load_service_secrets, require_secrets


class FakeRedis(socketserver.StreamRequestHandler):
    """Reply to AUTH and INCR as Redis does, with two errors if the password is wrong."""

    def handle(self) -> None:
        login, command = self.rfile.readline(), self.rfile.readline()
        is_valid = (login, command) == (b"AUTH s3cret\r\n", b"INCR visits\r\n")
        self.wfile.write(b"+OK\r\n:7\r\n" if is_valid else b"-WRONGPASS no\r\n-NOAUTH no\r\n")


@pytest.fixture
def web(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HTTPConnection]:
    """A connection to the visit counter, whose database has the password s3cret."""
    monkeypatch.setattr(visits, "PASSWORD", tmp_path / "password")
    monkeypatch.setenv("NEXUS_HOST", "w1")
    (tmp_path / "password").write_text("s3cret")
    any_port = ("127.0.0.1", 0)
    with socketserver.TCPServer(any_port, FakeRedis) as redis, ThreadingHTTPServer(any_port, visits.VisitHandler) as app:
        monkeypatch.setattr(visits, "REDIS", redis.server_address)
        for server in (redis, app):
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield HTTPConnection("127.0.0.1", app.server_port, timeout=30)
        for server in (redis, app):
            server.shutdown()


def get(web: HTTPConnection, path: str) -> tuple[int, str]:
    web.request("GET", path)
    response = web.getresponse()
    return response.status, response.read().decode()


def test_visit_is_counted_and_names_the_host(web: HTTPConnection) -> None:
    assert get(web, "/") == (200, "visit 7, answered by w1\n")
    assert get(web, "/favicon.ico")[0] == 404


def test_missing_database_gives_503_but_health_check_passes(web: HTTPConnection, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restart would not bring the database back."""
    visits.PASSWORD.write_text("old")
    assert get(web, "/") == (503, "no database: redis returned -WRONGPASS no -NOAUTH no\n")
    monkeypatch.setattr(visits, "REDIS", ("127.0.0.1", 1))
    assert get(web, "/")[0] == 503
    assert get(web, "/health") == (200, "ok\n")


def test_demo_collects_responses_from_all_instances() -> None:
    """It tolerates an initial failure, drops duplicates, and stops if no other instance responds."""
    responses = [
        (503, b"no"),
        (200, b"1 by w1\n"),
        (200, b"1 by w1\n"),
        (200, b"2 by w1\n"),
        (200, b"3 by m1\n"),
        (500, b""),
    ]
    assert collect_responses(iter(responses).__next__, 2, 0) == (200, ["1 by w1", "2 by w1", "3 by m1"])
    assert collect_responses(lambda: (200, b"hello"), 2, 0) == (200, ["hello"])
    assert collect_responses(lambda: (503, b"gone"), 1, 0) == (503, ["gone"])


def test_demo_secret_is_set_once_and_satisfies_the_services(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NEXUS_STATE", str(tmp_path))
    demo_services.ensure_demo_secret()
    cluster, _, services = load_project(
        str(RESOURCES_DIR / "hosts.yml"), {"NEXUS_STATE": str(tmp_path), "HOME": "/"}, RESOURCES_DIR
    )
    first = load_service_secrets(cluster).values
    assert len(first[demo_services.DEMO_SECRET_NAME].value) == 32
    require_secrets(cluster, services)
    demo_services.ensure_demo_secret()
    assert load_service_secrets(cluster).values == first


def test_demo_secret_is_not_set_for_another_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user may have put real servers into the shipped hosts.yml."""
    (tmp_path / "hosts.yml").write_text("cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager]}}\n")
    monkeypatch.delenv("NEXUS_STATE", raising=False)
    monkeypatch.setattr(paths, "ensure_lab_inventory", lambda: tmp_path / "hosts.yml")
    demo_services.ensure_demo_secret()
    assert [path.name for path in tmp_path.iterdir()] == ["hosts.yml"]


def test_installed_copy_puts_the_example_next_to_services_yml(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "lab_directory", lambda: tmp_path / "lab")
    services = yaml.safe_load(paths.ensure_lab_inventory().with_name("services.yml").read_text())["services"]
    programs = [Path(service["source"], service["command"][-1]) for service in services.values() if "source" in service]
    assert programs
    for program in programs:
        assert (tmp_path / "lab" / program).read_text() == (RESOURCES_DIR / program).read_text()
        assert not (tmp_path / "lab" / program).is_symlink()
