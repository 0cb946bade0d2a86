"""Small projects, queries, an S3 server and a PostgreSQL writer for tests of backups."""

from __future__ import annotations

import itertools
import json
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

import pytest
import yaml

from fabfile.lab import compose
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import BackupReport
from nexus_agents.protocol.codec import decode
from tests.e2e.support import database_image
from tests.e2e.support.baseline import log
from tests.e2e.support.lab import Lab, eventually, service_lines
from tests.e2e.support.namespaces import exec_argv
from tests.support.local_servers import free_ports, install_from_conda
from tests.support.platforms import skip_unless_linux

VOLUME, BUCKET = "ledger", "backups"
VOLUMES, REPOSITORIES = "/var/lib/nexus-volumes", "/srv/backups"
SEAWEEDFS_VERSION = "4.18"
PSQL = ("psql", "-U", "postgres", "-qAt", "-v", "ON_ERROR_STOP=1")
_PSQL_IN_DB = ("docker", "exec", "--interactive", "nexus-svc-db", *PSQL)
_GATEWAY = str(IPv4Network(compose.SUBNET)[1])  # this machine's address on the lab's network
_WRITE_INTERVAL = 0.02  # seconds
_STAGING_LEFTOVERS = (
    f"{{ ls -A {VOLUMES} /etc/tmpfiles.d /run/systemd/system /run/nexus-worker; systemctl list-units --all;"
    " docker ps -a; docker volume ls; cat /proc/mounts; } | grep -e staging- -e '[.]copy-'; pgrep -afx 'sleep 600'"
)


def write_project(
    lab: Lab,
    *,
    roles: Mapping[str, Sequence[str]],
    backups: Mapping[str, Any],
    services: Mapping[str, Any],
    labels: Mapping[str, Mapping[str, str]] | None = None,
) -> None:
    """Write hosts.yml with only the nodes in `roles`, and services.yml. Other settings of hosts.yml are preserved.

    Args:
        labels: The custom labels of each host that has any.
    """
    settings = yaml.safe_load(lab.inventory.read_text())
    settings = {key: value for key, value in settings.items() if key not in ("hosts", "backups")}
    nodes = {node.name: node for node in compose.NODES}
    hosts: dict[str, dict[str, object]] = {
        name: {"ssh": nodes[name].ssh, "roles": list(own), "user": nodes[name].users[0]} for name, own in roles.items()
    }
    hosts |= {name: {**hosts[name], "labels": dict(own)} for name, own in (labels or {}).items()}
    lines = (f"  {name}: {yaml.safe_dump(host, default_flow_style=True, width=200)}" for name, host in hosts.items())
    settings |= {"backups": dict(backups)} if backups else {}
    lab.inventory.write_text(f"{yaml.safe_dump(settings, sort_keys=False)}hosts:\n{''.join(lines)}")
    lab.inventory.with_name("services.yml").write_text(f"services:\n{service_lines(services)}")


def set_secret(lab: Lab, name: str, value: str) -> None:
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(value)
        file.flush()
        lab.inv_ok("secrets.set", name, "--yes", "--file", file.name)


def backup_health(lab: Lab) -> dict[str, Any]:
    """Return what `volume.list` shows about the backups of each volume."""
    return {row["name"]: row["backup"] for row in json.loads(lab.inv("volume.list", "--json").stdout) if row["backup"]}


def stored_backups(lab: Lab, volume: str) -> list[Any]:
    """Return the volume's backups in the repositories, oldest first."""
    return list(json.loads(lab.inv("volume.backups", volume, "--json").stdout)["backups"])


def backup_report(lab: Lab, host: str, volume: str) -> BackupReport:
    return decode(BackupReport, lab.consul("m1", f"kv get {keys.BACKUP_REPORTS.of(host, volume)}"))


def drill_record(lab: Lab, volume: str) -> dict[str, Any]:
    """Return the stored results of the volume's restore drills, or {} if there has been none."""
    return dict(json.loads(lab.consul("m1", f"kv get {keys.DRILL_RECORDS.of(volume)}", check=False) or "{}"))


def await_staging_cleanup(lab: Lab, host: str) -> None:
    """Wait until the host has no file, unit, container, mount or process of a restore or a drill."""

    def leftovers() -> str:
        return lab.run(host, _STAGING_LEFTOVERS, check=False)

    eventually(lambda: not leftovers(), 20, leftovers)


def run_when(lab: Lab, host: str, condition: str, action: str) -> None:
    """Run a shell command on the host as soon as the shell condition holds, which must be within 60 s."""
    lab.run(host, "timeout 60 sh", stdin=f"until {condition}; do sleep 0.05; done; {action}")


@dataclass(frozen=True)
class S3Server:
    """A running SeaweedFS that requires authentication. `url` includes the bucket."""

    url: str
    access_key: str
    secret_key: str
    process: subprocess.Popen[bytes]

    def destination(self, prefix: str = "lab") -> dict[str, str]:
        """Return an entry for `backups` in hosts.yml."""
        return {"s3": f"{self.url}/{prefix}", "access_key": "S3_ACCESS_KEY", "secret_key": "S3_SECRET_KEY"}

    def store_keys(self, lab: Lab) -> None:
        """Set the secrets that `destination` refers to."""
        set_secret(lab, "S3_ACCESS_KEY", self.access_key)
        set_secret(lab, "S3_SECRET_KEY", self.secret_key)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Make every request hang while the block runs."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


@contextmanager
def s3_server(address: str = _GATEWAY) -> Iterator[S3Server]:
    """Run SeaweedFS with an empty bucket, or skip the test if it is unavailable.

    It runs on this machine, so it outlives the lab's nodes. The default address exists only while the lab is up.
    """
    skip_unless_linux()
    weed = shutil.which("weed") or install_from_conda("seaweedfs", SEAWEEDFS_VERSION, "weed")
    if weed is None:
        pytest.skip("an S3 server requires SeaweedFS (weed) or micromamba")
    options = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(options, free_ports(len(options)), strict=True))
    access_key, secret_key = secrets.token_hex(10), secrets.token_hex(20)
    identity = {"name": "lab", "credentials": [{"accessKey": access_key, "secretKey": secret_key}], "actions": ["Admin"]}
    with tempfile.TemporaryDirectory() as directory, Path(directory, "log").open("wb") as output:
        Path(directory, "s3.json").write_text(json.dumps({"identities": [identity]}))
        argv = [weed, "-logtostderr", "server", f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        argv += ["-master.peers=none", "-master.telemetry=false", "-master.volumeSizeLimitMB=1024", "-volume.max=100"]
        argv += ["-s3", "-s3.config=s3.json", f"-s3.ip.bind={address}", "-s3.port.iceberg=0"]
        argv += [f"-{option}={port}" for option, port in ports.items()]
        with subprocess.Popen(argv, cwd=directory, stdout=output, stderr=output) as process:
            try:
                eventually(lambda: _is_listening(address, ports["s3.port"]), describe=Path(output.name).read_text)
                shell = [weed, "shell", f"-master=127.0.0.1:{ports['master.port']}.{ports['master.port.grpc']}"]
                create = f"s3.bucket.create -name {BUCKET}\n"
                subprocess.run(shell, input=create, text=True, capture_output=True, timeout=60, check=True)
                yield S3Server(f"http://{address}:{ports['s3.port']}/{BUCKET}", access_key, secret_key, process)
            finally:
                process.kill()


def _is_listening(address: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0


def postgres_service(lab: Lab, nodes: Iterable[str], backup: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Load the database image on the nodes, set its password, and return the entry for a service named `db`.

    Args:
        backup: The backup policy of its volume, if it has one.
    """
    if not database_image.can_build():
        pytest.skip("building the database image requires root on Debian or Ubuntu")
    set_secret(lab, "DB_PASSWORD", secrets.token_hex(16))
    return {
        "image": database_image.ensure_database_image(log, nodes),
        "port": 5432,
        "volumes": [{"source": VOLUME, "target": "/var/lib/postgresql", "backup": dict(backup) if backup else False}],
        "secret_files": ["DB_PASSWORD"],
        "env": {"PASSWORD_FILE": "/run/secrets/DB_PASSWORD"},
        "check": {"exec": ["pg_isready", "-h", "127.0.0.1", "-U", "postgres"]},
        "stop_signal": "SIGINT",  # on SIGTERM, PostgreSQL waits for all clients to disconnect
        "backup": ["pg_dump", "-U", "postgres", "postgres"],
        "restore": list(PSQL),
    }


def sql(lab: Lab, host: str, statements: str) -> str:
    """Run SQL in the host's `db` container, and return the rows."""
    return lab.run(host, shlex.join(_PSQL_IN_DB), stdin=statements).strip()


def stored_rows(lab: Lab, host: str) -> set[int]:
    """Return the numbers of all `CommitWriter`s that are in the host's database."""
    return {int(row) for row in sql(lab, host, "SELECT number FROM commits;").split()}


class CommitWriter:
    """A context manager that inserts increasing numbers into the host's `db`, and reconnects after a failure.

    Attributes:
        committed: The Unix time at which each number's commit was acknowledged.
    """

    _numbers = itertools.count(1)

    def __init__(self, lab: Lab, host: str) -> None:
        self.committed: dict[int, float] = {}
        self._lab, self._host, self._stopping = lab, host, threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> CommitWriter:
        sql(self._lab, self._host, "CREATE TABLE IF NOT EXISTS commits (number bigint PRIMARY KEY);")
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join(30)

    def await_more(self, count: int = 20) -> None:
        """Wait for `count` more commits. Raises AssertionError on timeout."""
        total = len(self.committed) + count
        eventually(lambda: len(self.committed) >= total, describe=lambda: f"{len(self.committed)} of {total} commits")

    def committed_before(self, unix_time: float) -> set[int]:
        return {number for number, at in self.committed.copy().items() if at < unix_time}

    def _run(self) -> None:
        while not self._stopping.is_set():
            with suppress(BrokenPipeError):
                self._write_until_disconnected()
            self._stopping.wait(0.5)

    def _write_until_disconnected(self) -> None:
        argv, pipe = [*exec_argv(self._host), *_PSQL_IN_DB], subprocess.PIPE
        with subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, text=True, bufsize=1) as psql:
            assert psql.stdin is not None
            assert psql.stdout is not None
            while not self._stopping.wait(_WRITE_INTERVAL):
                number = next(self._numbers)
                psql.stdin.write(f"INSERT INTO commits VALUES ({number}); SELECT {number};\n")  # noqa: S608
                if psql.stdout.readline() != f"{number}\n":
                    return
                self.committed[number] = time.time()
