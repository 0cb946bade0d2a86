"""One manager and two workers with volumes in temporary directories, reached over real SSH.

Each command runs in new mount and PID namespaces, so it sees the host's own /var/lib and no other processes. Consul's KV
store and systemd are fakes.
"""

from __future__ import annotations

import base64
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qs, urlparse

import dacite

import nexus_agents
from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.config.model.service import Services
from fabfile.session.context import Session
from fabfile.storage.volumes.context import VolumeContext
from fabfile.storage.volumes.store import survey_volumes
from nexus_agents.protocol import keys
from tests.support.hosts.loopback_sshd import Sshd, client_key, sshd
from tests.support.platforms import IS_LINUX, skip_unless_linux

NAMES = ("m1", "w1", "w2")
_UNSHARE = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
_MOUNT_SCRIPT = (
    'mount --bind "$1" /var/lib && mount --bind "$1/../lib" /usr/local/lib && mount --bind "$1/../run" /run && '
    'PATH=/usr/local/lib/nexus:$PATH exec sh -c "$2"'
)
_AGENT_PATHS = [str(Path(package.__path__[0]).parent) for package in (nexus_agents, dacite)]
_PROGRAMS = {
    # Unlike the zipapp, this uses cached bytecode.
    "nexus-agents.pyz": f"import runpy, sys\nsys.path += {_AGENT_PATHS}\nrunpy.run_module('nexus_agents', None, '__main__')",
    "systemd-run": '#!/bin/sh\ncase "$*" in *-guard-*) exit ;; esac\nwhile [ "${1#-}" != "$1" ]; do shift; done\nexec "$@"',
    "systemctl": '#!/bin/sh\ncase "$*" in *stop*-guard-*) rm -rf /var/lib/nexus-volumes/.staging-* ;; esac',
}


def can_mount() -> bool:
    """Return whether this process can create a mount namespace."""
    argv = [*_UNSHARE, "mount", "--bind", "/tmp", "/mnt"]
    return IS_LINUX and os.geteuid() == 0 and subprocess.run(argv, capture_output=True, check=False).returncode == 0


@dataclass
class FakeKV:
    """The part of Consul's HTTP API that volume commands use.

    Attributes:
        entries: (modify index, value) by key.
        written: Every value that was written, in order.
        locks: The key that each session has acquired. There is no contention.
    """

    entries: dict[str, tuple[int, Any]] = field(default_factory=dict)
    written: list[Any] = field(default_factory=list)
    locks: dict[str, str] = field(default_factory=dict)
    index: int = 10
    members: dict[str, bool] = field(default_factory=lambda: dict.fromkeys(NAMES, True))

    def put(self, key: str, value: Any) -> None:
        self.index += 1
        self.entries[key] = (self.index, value)
        self.written.append(value)

    def request(self, method: str, target: str, data: Any, _headers: Any) -> SimpleNamespace:
        url = urlparse(target)
        key, options = url.path.removeprefix("/v1/kv/"), parse_qs(url.query, keep_blank_values=True)
        if url.path == "/v1/agent/members":
            return _response([{"Name": name, "Status": 1 if alive else 4} for name, alive in self.members.items()])
        if url.path == "/v1/health/state/any":
            live = (name for name, alive in self.members.items() if alive)
            return _response([{"Node": name, "CheckID": "serfHealth", "Status": "passing"} for name in live])
        if url.path.startswith("/v1/session/"):
            return self._session(*url.path.split("/")[3:])
        if "acquire" in options:
            self.locks[options["acquire"][0]] = key
            return _response(True)
        if url.path == "/v1/txn":
            return self._transact([operation["KV"] for operation in json.loads(data)])
        if method == "GET":
            return self._get(key, options)
        current_index = self.entries.get(key, (0, None))[0]
        if "cas" in options and int(options["cas"][0]) != current_index:
            return _response(False)
        if method == "DELETE":
            self.entries.pop(key, None)
        else:
            self.put(key, json.loads(data))
        return _response(True)

    def _transact(self, operations: list[dict[str, Any]]) -> SimpleNamespace:
        """Apply a transaction of the verbs `get-tree`, `check-session` and `cas`."""
        results = []
        for operation in operations:
            verb, key = operation["Verb"], operation["Key"]
            assert verb in ("get-tree", "check-session", "cas")
            if verb == "get-tree":
                results += json.loads(self._get(key, {"recurse": ""}).body or "[]")
            elif verb == "check-session" and self.locks.get(operation["Session"]) != key:
                return _response({"Errors": [{"What": "failed session check"}]}, 409)
            elif verb == "cas" and operation["Index"] != self.entries.get(key, (0, None))[0]:
                return _response({"Errors": [{"What": "index is stale"}]}, 409)
        for operation in operations:
            if operation["Verb"] == "cas":
                self.put(operation["Key"], json.loads(base64.b64decode(operation["Value"])))
        return _response({"Results": [{"KV": entry} for entry in results]})

    def _session(self, verb: str, session: str = "") -> SimpleNamespace:
        if verb == "create":
            return _response({"ID": os.urandom(8).hex()})
        if verb == "destroy":
            self.locks.pop(session, None)
        return _response([{"ID": session}], 200 if session in self.locks else 404)

    def _get(self, key: str, options: dict[str, Any]) -> SimpleNamespace:
        is_prefix = "recurse" in options or "keys" in options
        matches = {k: e for k, e in self.entries.items() if (k.startswith(key) if is_prefix else k == key)}
        if not matches:
            return _response(None, 404)
        if "keys" in options:
            return _response(sorted(matches))
        encoded = {k: base64.b64encode(json.dumps(v).encode()).decode() for k, (_, v) in matches.items()}
        return _response(
            [{"Key": k, "CreateIndex": 1, "ModifyIndex": matches[k][0], "Value": v} for k, v in encoded.items()]
        )

    def close(self) -> None:
        """Do nothing. The real client has this method."""


def _response(value: Any, status: int = 200) -> SimpleNamespace:
    body = b"" if status == 404 else json.dumps(value).encode()
    return SimpleNamespace(status=status, headers={"X-Consul-Index": "1"}, body=body)


@dataclass
class VolumeHosts:
    """The running hosts. `root` contains their directories, and `messages` collects the output for the operator."""

    root: Path
    session: Session
    consul: FakeKV
    servers: dict[str, Sshd]
    messages: list[str] = field(default_factory=list)

    def volume_dir(self, host: str, name: str = "") -> Path:
        """Return the directory of a volume on `host`, or that of all volumes if `name` is empty."""
        return self.root / host / "nexus-volumes" / name

    def names(self, host: str) -> list[str]:
        """List the volumes directory, including hidden temporary entries but not the script's own files."""
        directory = self.volume_dir(host)
        return sorted(p.name for p in directory.iterdir() if p.name not in (".lock", ".said")) if directory.is_dir() else []

    def placement(self, name: str) -> Any:
        """Return the stored placement, without the random ID of the last restore."""
        stored = self.consul.entries.get(keys.VOLUMES.of(name), (0, None))[1]
        return {key: value for key, value in stored.items() if key != "restore_id"} if isinstance(stored, dict) else stored

    def context(self, name: str = "") -> VolumeContext:
        """Return the context with which a volume command starts."""
        survey, reachable = survey_volumes(self.session, Services(), name)
        return VolumeContext(reachable.reporting_to(self.messages.append), survey, "volume.test", Services())


@contextmanager
def volume_hosts(directory: Path) -> Iterator[VolumeHosts]:
    skip_unless_linux()
    (directory / "run/nexus-worker").mkdir(parents=True)
    (programs := directory / "lib/nexus").mkdir(parents=True)
    for name, text in _PROGRAMS.items():
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)
    with ExitStack() as stack:
        servers = {name: stack.enter_context(sshd()) for name in NAMES}
        (directory / "known_hosts").write_text("".join(server.known_hosts_line for server in servers.values()))
        hosts = []
        for name, server in servers.items():
            (directory / name).mkdir()
            server.shell = (*_UNSHARE, "sh", "-c", _MOUNT_SCRIPT, "sh", str(directory / name))
            role = "manager" if name == "m1" else "worker"
            hosts.append(Host(name, "127.0.0.1", (role,), port=server.port, user="root", key=client_key(directory)))
        ssh = SshDefaults(directory / "known_hosts", None, use_config=False)
        cluster = Cluster("c", tuple(hosts), directory / "hosts.yml", directory / "state", "c", ssh=ssh)
        consul = FakeKV()
        with connect(cluster, consul) as session:
            yield VolumeHosts(directory, session, consul, servers)


def connect(cluster: Cluster, consul: FakeKV) -> Session:
    """Open new connections to the hosts, with `consul` as the Consul API."""
    session = Session(cluster)
    session["m1"].http = consul  # type: ignore[assignment]
    return session
