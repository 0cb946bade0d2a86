"""Transfers over real sockets, with honest and compromised peers. The lab tests cover the real Docker."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import os
import shutil
import socket
import socketserver
import subprocess
import tarfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.common import docker_api, runtime
from nexus_agents.delivery import grants, install_source, peer_client, peer_server
from nexus_agents.delivery.fetch import Fetcher
from nexus_agents.delivery.peer_client import Peer, PeerError
from nexus_agents.delivery.store import find_present, version_path
from nexus_agents.protocol.delivery import Artifact, ArtifactKind
from nexus_agents.protocol.image_content import content_digest
from nexus_agents.protocol.peers import GRANT_SECONDS, IMAGES_SCRIPT, Fetch, FetchError, FetchEvent, Grant, Origin
from nexus_agents.protocol.source_manifest import FILE, Entry, encode_manifest
from tests.support.local_servers import wait

TICKET, ADDRESS = "0123456789abcdef", "127.0.0.1"
FILES = {"empty": b"", "large": os.urandom(600_000), "small": b"one", "zeros": bytes(1 << 20)}
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
UNTIL_CLOSED = b"HTTP/1.1 200 OK\r\n\r\n"


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def manifest_of(files: dict[str, bytes]) -> bytes:
    return encode_manifest(Entry(name, FILE, len(content), sha256(content)) for name, content in files.items())


def response(content: bytes) -> bytes:
    body = gzip.compress(content, 1)
    return CHUNKED + b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)


def errors(event: FetchEvent) -> list[FetchError]:
    return [failure.error for failure in event.failures]


def grant_of(artifact: Artifact) -> Grant:
    return Grant(artifact=artifact, ticket=TICKET, addresses=(ADDRESS,))


@dataclass
class Hosts:
    """The file systems of an honest origin and of a receiver."""

    origin: Path
    receiver: Path
    cleanup: ExitStack

    def listen(self, name: str, handle: Callable[[socket.socket], None]) -> Origin:
        server = self.cleanup.enter_context(socketserver.TCPServer((ADDRESS, 0), lambda request, *_: handle(request)))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        self.cleanup.callback(server.shutdown)
        return Origin(host=name, address=ADDRESS, ticket=TICKET, port=server.server_address[1])

    def honest(self) -> Origin:
        return self.listen("honest", lambda connection: peer_server.serve(connection, self.origin))

    def forged(self, chunks: Iterable[bytes]) -> Origin:
        """Start an origin that sends these bytes. It waits for a request before each status line with the code 200."""

        def handle(connection: socket.socket) -> None:
            with suppress(OSError):
                for chunk in chunks:
                    if chunk.startswith(b"HTTP/1.1 200"):
                        connection.recv(1 << 16)
                    connection.sendall(chunk)
                connection.shutdown(socket.SHUT_WR)
                while connection.recv(1 << 16):
                    pass

        return self.listen("forged", handle)

    def add_source(self, files: dict[str, bytes]) -> Artifact:
        """Install a version on the origin, and make it the only one with a grant."""
        checksum = sha256(manifest_of(files))
        artifact = Artifact(ArtifactKind.SOURCE, f"web/{checksum}", checksum, app="shop")
        (path := version_path(artifact, self.origin)).mkdir(parents=True)
        for name, content in {**files, f"../.{checksum}.manifest": manifest_of(files)}.items():
            (path / name).write_bytes(content)
        grants.set_standing_grants([grant_of(artifact)], self.origin)
        return artifact

    def fetch(self, artifact: Artifact, *origins: Origin, stall_seconds: float = 30) -> FetchEvent:
        return Fetcher(lambda _: None, self.receiver, stall_seconds).fetch(Fetch(artifact=artifact, origins=origins))

    def installed(self, artifact: Artifact) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in version_path(artifact, self.receiver).iterdir()}


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    for name in ("lib", "tmp"):
        (tmp_path / "receiver/var" / name).mkdir(parents=True)
    with ExitStack() as cleanup:
        yield Hosts(tmp_path / "origin", tmp_path / "receiver", cleanup)


def test_only_missing_files_travel(hosts: Hosts) -> None:
    assert hosts.fetch(hosts.add_source(FILES), hosts.honest()).received > len(FILES["large"])
    second = hosts.add_source(changed := FILES | {"small": b"two"})
    assert 0 < hosts.fetch(second, hosts.honest()).received < 1000
    assert hosts.installed(second) == changed
    assert version_path(second, hosts.receiver).with_name(".app").read_text() == "shop\n"
    assert hosts.fetch(second).state == "installed"


INDEX = response(manifest_of(FILES))
FORGERIES: dict[str, tuple[Callable[[], Iterable[bytes]], FetchError]] = {
    "another manifest": (lambda: [response(manifest_of({"small": b"two"})), response(b"two")], FetchError.CORRUPT),
    "other content": (lambda: [INDEX, response(b"".join(FILES.values())[::-1])], FetchError.CORRUPT),
    "too little content": (lambda: [INDEX, response(b"")], FetchError.CORRUPT),
    "dies after wrong bytes": (lambda: [INDEX, response(FILES["large"][::-1])[:400_000]], FetchError.UNREACHABLE),
    "endless padding": (lambda: chain([UNTIL_CLOSED, gzip.compress(b"")], repeat(bytes(9999))), FetchError.CORRUPT),
    "endless empty blocks": (
        lambda: chain([UNTIL_CLOSED, gzip.compress(b"")[:10]], repeat(b"\0\0\0\xff\xff" * 999)),
        FetchError.CORRUPT,
    ),
    "endless trailers": (lambda: chain([CHUNKED, b"0\r\n"], repeat(b"a: b\r\n" * 999)), FetchError.UNREACHABLE),
    "negative chunk size": (lambda: chain([CHUNKED, b"-1\r\n"], repeat(bytes(9999))), FetchError.UNREACHABLE),
}


@pytest.mark.parametrize("name", FORGERIES)
def test_compromised_origin_is_replaced(hosts: Hosts, name: str) -> None:
    source, (chunks, error) = hosts.add_source(FILES), FORGERIES[name]
    event = hosts.fetch(source, hosts.forged(chunks()), hosts.honest())
    assert (event.origin, errors(event), hosts.installed(source)) == ("honest", [error], FILES)


def test_decompression_is_limited(hosts: Hosts) -> None:
    [failure] = hosts.fetch(hosts.add_source(FILES), hosts.forged([response(bytes(1 << 26))])).failures
    assert "too large" in failure.detail


def test_trickle_counts_as_a_stall(hosts: Hosts) -> None:
    def trickle() -> Iterator[bytes]:
        yield UNTIL_CLOSED
        while True:
            time.sleep(0.02)
            yield b"x"

    event = hosts.fetch(hosts.add_source(FILES), hosts.forged(trickle()), stall_seconds=0.3)
    assert (event.state, errors(event)) == ("failed", [FetchError.UNREACHABLE])


def test_origin_has_a_total_time_limit(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_client, "_TOTAL_SECONDS", 0)
    assert errors(hosts.fetch(hosts.add_source(FILES), hosts.honest())) == [FetchError.UNREACHABLE]


def test_fetch_replaces_an_upload_only_once_it_is_abandoned(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    source, exit_codes = hosts.add_source(FILES), []
    (directory := version_path(source, hosts.receiver).parent).mkdir(parents=True)
    fd = install_source.lock(directory)
    with subprocess.Popen(["cat", "-", directory], stdin=subprocess.PIPE, pass_fds=[fd]) as upload:
        wait(Path(f"/proc/{upload.pid}/cmdline").read_bytes)  # it is empty until the kernel has finished the exec
        os.pwrite(fd, b"%20d" % upload.pid, 0)
        os.close(fd)

        def pass_time(_: float) -> None:
            exit_codes.append(upload.poll())
            os.utime(directory / ".lock", (0, 0))

        monkeypatch.setattr(runtime, "sleep", pass_time)
        assert hosts.fetch(source, hosts.honest()).origin == "honest"
    assert (exit_codes, upload.returncode) == ([None], -9)


def test_busy_origin_is_tried_again(hosts: Hosts) -> None:
    handlers = iter([socket.socket.close, lambda connection: peer_server.serve(connection, hosts.origin)])
    assert hosts.fetch(hosts.add_source(FILES), hosts.listen("busy", lambda c: next(handlers)(c))).origin == "busy"


def test_full_disk_leaves_nothing_behind(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_client, "_MIN_FREE_BYTES", shutil.disk_usage(hosts.receiver).total)
    source = hosts.add_source(FILES)
    assert errors(hosts.fetch(source, hosts.honest())) == [FetchError.DISK_FULL]
    assert {path.name for path in version_path(source, hosts.receiver).parent.iterdir()} == {".app", ".lock"}


@pytest.mark.parametrize(
    "change",
    [{"ticket": TICKET[::-1]}, {"addresses": ("127.0.0.2",)}, {"artifact": Artifact(ArtifactKind.SOURCE, "a/1", "")}],
)
def test_request_must_match_the_whole_grant(hosts: Hosts, change: dict[str, Any]) -> None:
    source = hosts.add_source(FILES)
    grants.set_standing_grants([replace(grant_of(source), **change)], hosts.origin)
    assert errors(hosts.fetch(source, hosts.honest())) == [FetchError.DENIED]
    assert not find_present([source], hosts.receiver)


def test_temporary_grants_expire_and_need_a_ticket(hosts: Hosts) -> None:
    grant, now = grant_of(hosts.add_source(FILES)), runtime.now()
    grants.add_temporary_grants([grant, replace(grant, ticket="")], now, hosts.origin)
    grants.set_standing_grants([], hosts.origin)
    assert grants.grants_for(ADDRESS, now, hosts.origin) == [grant]
    assert grants.grants_for(ADDRESS, now + GRANT_SECONDS, hosts.origin) == []


def test_grant_exposes_no_other_files(hosts: Hosts) -> None:
    secret = version_path(hosts.add_source({"key": b"secret"}), hosts.origin) / "key"
    source = hosts.add_source(FILES)
    (link := version_path(source, hosts.origin) / "small").unlink()
    link.symlink_to(secret)
    requests = [("files", name) for name in (sha256(b"secret"), str(secret), sha256(FILES["small"]))]
    for part, body in (*requests, (f"../{secret.parent.name}/index", "")):
        with closing(Peer(hosts.honest(), source, print, 30)) as peer, pytest.raises(PeerError) as caught:
            next(peer.stream(part, body.encode()))
        assert caught.value.error in (FetchError.MISSING, FetchError.DENIED)


LAYERS = [b"base", b"top"]
DIGESTS = [f"sha256:{sha256(layer)}" for layer in LAYERS]
INSPECTED = {"Architecture": "amd64", "Size": 7, "Config": {"User": "app"}, "RootFS": {"Layers": DIGESTS}}
IMAGE = Artifact(ArtifactKind.IMAGE, "nexus.invalid/web:1", f"nexus.invalid/web:{content_digest(INSPECTED)}")
WORKER_BUILD = replace(IMAGE, build="nexus.invalid/web:inputs-1")


@pytest.fixture
def loaded(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The archive that the receiver's Docker gets. It has the base layer, and rejects one archive if `reject` exists."""
    script = Path(f"{hosts.receiver}{IMAGES_SCRIPT}")
    script.parent.mkdir(parents=True)
    script.write_text(
        f"cd $1; case $2 in layers) echo '{json.dumps(DIGESTS[:1])}';; load) ! rm reject && cat >loaded;; esac"
    )
    script.with_name("docker").write_text(f"#!/bin/sh\necho {hosts.receiver}")
    script.with_name("docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(script.parent), prepend=":")
    monkeypatch.setattr(docker_api, "DOCKER_SOCKET", f"\0{sha256(bytes(hosts.receiver))}")
    return hosts.receiver / "loaded"


def test_images_are_found_through_dockers_api(loaded: Path) -> None:
    class Docker(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            exists = f"/images/{IMAGE.name}/json".encode() in self.request.recv(4096)
            self.request.sendall(UNTIL_CLOSED + b'{"Id": "1"}' if exists else b"HTTP/1.1 404 Not Found\r\n\r\n")

    assert not find_present([IMAGE])
    with socketserver.UnixStreamServer(docker_api.DOCKER_SOCKET, Docker) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        found = find_present([replace(IMAGE, name="nexus.invalid/web:2"), IMAGE])
        server.shutdown()
    assert found == {IMAGE}


def image_origin(hosts: Hosts, inspected: object, *layers: bytes) -> Origin:
    config = b'{"config": {"User": "app", "user": "root"}}'
    return hosts.forged(map(response, (json.dumps([inspected]).encode(), config, *layers)))


def test_peer_chooses_neither_tag_nor_settings(hosts: Hosts, loaded: Path) -> None:
    assert errors(hosts.fetch(IMAGE, image_origin(hosts, INSPECTED | {"RepoTags": ["postgres:17"]}, b"top"))) == []
    with tarfile.open(loaded) as tar:
        members = {member.name: (tar.extractfile(member) or io.BytesIO()).read() for member in tar}
    [item] = json.loads(members["manifest.json"])
    assert (item["RepoTags"], json.loads(members[item["Config"]])["config"]) == ([IMAGE.name], {"User": "app"})


def test_endless_layer_is_stopped(hosts: Hosts, loaded: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    endless = gzip.compress(bytes(9 << 20), 0)
    usage = shutil.disk_usage(hosts.receiver)._replace(free=130 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    origin = hosts.forged([response(json.dumps([INSPECTED]).encode()), response(b"{}"), UNTIL_CLOSED, endless])
    assert errors(hosts.fetch(IMAGE, origin)) == [FetchError.DISK_FULL]


def test_all_layers_are_loaded_if_docker_cannot_reuse_its_own(hosts: Hosts, loaded: Path) -> None:
    loaded.with_name("reject").touch()
    assert errors(hosts.fetch(IMAGE, image_origin(hosts, INSPECTED, b"top", b"base"))) == []
    with tarfile.open(loaded) as tar:
        assert set(json.load(tar.extractfile("manifest.json") or io.BytesIO())[0]["Layers"]) <= set(tar.getnames())


@pytest.mark.parametrize(
    ("artifact", "inspected", "layer"),
    [
        (IMAGE, INSPECTED, b"backdoor"),
        (IMAGE, INSPECTED | {"Config": {"User": "root"}}, b"top"),
        (IMAGE, INSPECTED | {"Size": "large"}, b"top"),
        (IMAGE, None, b"top"),
        (replace(WORKER_BUILD, digest="0" * 32), INSPECTED, b"top"),
        (WORKER_BUILD, INSPECTED | {"RootFS": {"Layers": ["../../etc"]}}, b"top"),
    ],
)
def test_forged_image_is_not_loaded(hosts: Hosts, loaded: Path, artifact: Artifact, inspected: object, layer: bytes) -> None:
    assert errors(hosts.fetch(artifact, image_origin(hosts, inspected, layer))) == [FetchError.CORRUPT]
    assert not loaded.exists()


@pytest.mark.parametrize(("user", "action"), [("app", "tag nexus.invalid/jobs:1"), ("root", f"load {IMAGE.name}")])
def test_image_of_another_service_is_reused_only_if_identical(hosts: Hosts, loaded: Path, user: str, action: str) -> None:
    script, other = Path(f"{hosts.receiver}{IMAGES_SCRIPT}"), json.dumps([INSPECTED | {"Config": {"User": user}}])
    script.write_text(f"case $2 in layers) echo '{json.dumps(DIGESTS)}';; *) echo $2 $3 >>{loaded};; esac")
    script.with_name("docker").write_text(
        f"#!/bin/sh\ncase $2 in ls) echo jobs:1 nexus.invalid/jobs:1;; inspect) echo '{other}';; *) echo {loaded};; esac"
    )
    assert errors(hosts.fetch(IMAGE, image_origin(hosts, INSPECTED))) == []
    assert loaded.read_text().splitlines() == [action]
