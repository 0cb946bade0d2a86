"""The backup server, with the real rest-server behind it."""

from __future__ import annotations

import base64
import hashlib
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from fabfile.common.resources import AGENT_SOURCES_DIR
from nexus_agents.backups.server import Quota, Upload, fits_on_disk
from nexus_agents.protocol.backups import ADMIN_USER, Destination, Keyring, ServerSettings, server_key, server_password
from nexus_agents.protocol.codec import to_data
from tests.support.local_servers import TIMEOUT, free_ports
from tests.support.restic import rest_server_binary, restic_binary

MASTER_KEY, ADDRESS, OWN, OTHER = "master", "127.0.0.1", "volume-own", "volume-other"
MB, GB = 1 << 20, 1 << 30
ID = "0" * 64


@dataclass(frozen=True)
class Server:
    settings: ServerSettings

    def request(
        self,
        user: str,
        method: str,
        path: str,
        body: bytes = b"",
        *,
        port: int = 0,
        source: str = ADDRESS,
        password: str = "",
    ) -> int:
        port = port or (self.settings.admin_port if user == ADMIN_USER else self.settings.append_port)
        login = base64.b64encode(f"{user}:{password or server_password(MASTER_KEY, ADDRESS, user)}".encode()).decode()
        with closing(http.client.HTTPConnection(ADDRESS, port, TIMEOUT, (source, 0))) as connection:
            connection.request(method, path, body, {"Authorization": f"Basic {login}"})
            return connection.getresponse().status

    def upload(self, user: str, kind: str, size: int) -> tuple[int, str]:
        data = os.urandom(size)
        path = f"/{OWN}/{kind}/{hashlib.sha256(data).hexdigest()}"
        return self.request(user, "POST", path, data), path


@contextmanager
def running_server(max_size: int | None = None) -> Iterator[Server]:
    append_port, admin_port = free_ports(2)
    rest_server = str(rest_server_binary())
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        settings = ServerSettings(
            address=ADDRESS,
            managers=(ADDRESS,),
            path=directory,
            max_size=max_size,
            rest_server=rest_server,
            runtime=directory,
            append_port=append_port,
            admin_port=admin_port,
        )
        Path(directory, "key").write_text(server_key(MASTER_KEY, ADDRESS))
        Path(directory, "settings").write_text(json.dumps({"token": "key", **to_data(settings)}))
        systemd.bind(f"{directory}/notify")
        systemd.settimeout(TIMEOUT)
        env = {"PYTHONPATH": str(AGENT_SOURCES_DIR.parent), "NOTIFY_SOCKET": f"{directory}/notify"}
        argv = [sys.executable, "-m", "nexus_agents", "backup-server", "settings"]
        with subprocess.Popen(argv, cwd=directory, env=env, start_new_session=True) as process:
            try:
                assert systemd.recv(100) == b"READY=1"
                yield Server(settings)
            finally:
                os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server(max_size=4 * MB) as running:
        yield running


@pytest.mark.parametrize("kind", ["data", "index", "snapshots"])
def test_worker_appends_and_only_a_manager_deletes(server: Server, kind: str) -> None:
    status, path = server.upload(OWN, kind, 100)
    assert status == 200
    assert server.request(OWN, "DELETE", path) == 403
    assert server.request(OWN, "POST", path, bytes(2 * MB)) == 403
    assert server.request(OWN, "DELETE", path, port=server.settings.admin_port) == 403
    assert server.request(ADMIN_USER, "DELETE", path, source="127.0.0.2") == 403
    assert server.request(OWN, "GET", path) == 200
    assert server.request(ADMIN_USER, "DELETE", path) == 200
    assert server.request(OWN, "GET", path) == 404


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", f"/{OTHER}/config"),
        ("GET", "/consul/snapshots/"),
        ("GET", f"/{OWN}/../{OTHER}/config"),
        ("GET", f"/{OWN}/%2e%2e/{OTHER}/config"),
        ("DELETE", f"/{OWN}/locks/../snapshots/{ID}"),
        ("POST", f"/{OWN}/nested/?create=true"),
        ("POST", f"/{OWN}/config"),
        ("POST", f"/{OWN}/keys/{ID}"),
    ],
)
def test_worker_is_confined_to_the_data_of_its_repository(server: Server, method: str, path: str) -> None:
    assert server.request(OWN, method, path) == 403


@pytest.mark.parametrize(
    "password", ["é", server_password(MASTER_KEY, ADDRESS, OTHER), server_password(MASTER_KEY, "127.0.0.2", OWN)]
)
def test_password_is_valid_for_one_repository_on_one_host(server: Server, password: str) -> None:
    assert server.request(OWN, "GET", f"/{OWN}/config", password=password) == 401


def test_full_destination_can_be_locked_and_pruned_and_then_accepts_backups(server: Server) -> None:
    status, first = server.upload(OWN, "data", 3 * MB)
    assert (status, server.upload(OWN, "data", 3 * MB)[0]) == (200, 507)
    status, repacked = server.upload(ADMIN_USER, "data", 2 * MB)
    assert (status, server.upload(OWN, "locks", 200)[0], server.upload(OWN, "locks", MB)[0]) == (200, 200, 507)
    for path in (first, repacked):
        assert server.request(ADMIN_USER, "DELETE", path) == 200
    assert server.upload(OWN, "data", MB)[0] == 200


def test_idle_connections_of_one_host_do_not_use_all_threads(server: Server) -> None:
    with ExitStack() as stack:
        for _ in range(128):
            stack.enter_context(socket.create_connection((ADDRESS, server.settings.append_port), TIMEOUT, ("127.0.0.3", 0)))
        with pytest.raises(ConnectionError):
            server.request(OWN, "GET", f"/{OWN}/config", source="127.0.0.3")
        assert server.request(OWN, "GET", f"/{OWN}/config") == 404


def test_uploads_in_progress_count_until_they_fail(tmp_path: Path) -> None:
    quota = Quota(str(tmp_path), 100)
    with quota.reserve(60, Upload.BACKUP) as first, quota.reserve(60, Upload.BACKUP) as second:
        assert (first, second) == (True, False)
    with quota.reserve(60, Upload.BACKUP) as third:
        assert third


@pytest.mark.parametrize(
    ("total", "free", "free_inodes", "refused"),
    [
        (20, 3.1, 500, 0),
        (20, 2.1, 500, 1),
        (20, 2, 500, 2),
        (20, 1, 500, 3),
        (20, 0.1, 500, 4),
        (1000, 8, 500, 0),
        (20, 10, 45, 2),
    ],
)
def test_filling_disk_refuses_backups_before_restores_and_prunes(
    total: int, free: float, free_inodes: int, refused: int
) -> None:
    disk = os.statvfs_result((1, 1, total * GB, 0, int(free * GB), 1000, 0, free_inodes, 0, 255))
    assert [upload for upload in Upload if not fits_on_disk(disk, MB, upload)] == list(Upload)[:refused]


@pytest.mark.slow
def test_restic_backs_up_restores_and_prunes() -> None:
    with running_server() as server:
        destination = Destination(
            address=ADDRESS, append_port=server.settings.append_port, admin_port=server.settings.admin_port
        )
        keyring, data = Keyring(master_key=MASTER_KEY, destinations={"nearby": destination}), os.urandom(20 * MB)

        def restic(*args: str, admin: bool = False) -> bytes:
            env = keyring.credentials("nearby", "own", admin=admin).environment()
            return subprocess.check_output([restic_binary(), "--no-cache", *args], input=data, env=env, timeout=TIMEOUT)

        restic("init", admin=True)
        restic("backup", "--stdin")
        assert restic("dump", "latest", "/stdin") == data
        restic("forget", "latest", "--prune", admin=True)
        assert list(Path(server.settings.path, OWN, "data").glob("*/*")) == []
