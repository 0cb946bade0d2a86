"""The holder of a deploy key: an account that has only that key, and a client that talks straight to the hosts' gates."""

from __future__ import annotations

import base64
import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nexus_agents.protocol import keys
from nexus_agents.protocol.access import ACCOUNT
from tests.e2e.support.lab import HOSTS, Lab
from tests.e2e.support.repositories import Repository

ADDRESSES = {host: f"127.0.7.{number}" for number, host in enumerate((*HOSTS, "w3"), start=1)}


def add_holder(operator: Repository, name: str, directory: Path, *options: str) -> Repository:
    """Add a new deploy key, and return a clone of the operator's repository whose user has no other key."""
    holder = Repository.create(directory)
    key = holder.home / ".ssh/id_ed25519"
    key.unlink()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    holder.git("remote", "add", "origin", operator.directory.as_uri())
    holder.git("pull", "-q", "origin", "main")
    assert "can read all secrets and data" in operator.inv_ok("access.add", name, f"{key}.pub", *options)
    return holder


def published(lab: Lab, host: str = "m1") -> dict[str, Any]:
    """Return the JSON of the published specs, by name."""
    return dict(json.loads(lab.consul(host, f"kv get {keys.DESIRED_SERVICES}"))["services"])


@dataclass(frozen=True)
class Gate:
    """OpenSSH's client with a holder's key."""

    holder: Repository
    host: str = "m1"

    def argv(self, *options: str) -> list[str]:
        config = ("-F", str(self.holder.home / ".ssh/config"), "-oBatchMode=yes", "-oIdentitiesOnly=yes")
        return ["ssh", *config, "-oStrictHostKeyChecking=accept-new", *options, f"{ACCOUNT}@{ADDRESSES[self.host]}"]

    def run(self, command: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run([*self.argv(), command], input=stdin, capture_output=True, timeout=60, check=False)

    def open_relay(self) -> Relay:
        return Relay(subprocess.Popen([*self.argv(), "consul"], stdin=subprocess.PIPE, stdout=subprocess.PIPE))


class Relay:
    """A connection to the gate's version of Consul's API."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        assert process.stdout.read(1) == b"+"

    def __enter__(self) -> Relay:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()

    def request(self, method: str, target: str, body: object = None) -> tuple[int, str]:
        """Return the status and the body of the response."""
        content = b"" if body is None else json.dumps(body).encode()
        self.process.stdin.write(f"{method} {target} HTTP/1.1\r\nContent-Length: {len(content)}\r\n\r\n".encode() + content)
        self.process.stdin.flush()
        status, *headers = iter(self.process.stdout.readline, b"\r\n")
        size = next(int(line.split()[1]) for line in headers if line.startswith(b"Content-Length"))
        return int(status.split()[1]), self.process.stdout.read(size).decode()

    def read(self, prefix: str) -> dict[str, Any]:
        """Return the visible values below a prefix, by key."""
        _, body = self.request("GET", f"/v1/kv/{prefix}?recurse")
        return {entry["Key"]: json.loads(base64.b64decode(entry["Value"])) for entry in json.loads(body) or ()}

    def lock(self, app: str) -> str:
        """Take an application's lock, and return the session."""
        session = json.loads(self.request("PUT", "/v1/session/create")[1])["ID"]
        holder = {"id": "", "owner": "root@laptop", "operation": "deploy", "origin": ""}
        assert self.request("PUT", f"/v1/kv/{keys.APPLICATION_LOCKS.of(app)}?acquire={session}", holder) == (200, "true")
        return session
