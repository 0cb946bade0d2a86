"""Tests for choosing among a program's Debian packages, using a real HTTP mirror on loopback."""

from __future__ import annotations

import functools
import hashlib
import io
import os
import struct
import tarfile
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from fabfile.common.errors import ArtifactError, ArtifactUnavailableError
from fabfile.config.model.cluster import Arch, BinarySource
from fabfile.session.artifacts import binaries, debian
from fabfile.session.artifacts.model import DebianPackage, Pins

MACHINES: Mapping[Arch, tuple[int, int]] = {"amd64": (2, 62), "arm64": (2, 183)}


def elf_binary(arch: Arch) -> bytes:
    bits, machine = MACHINES[arch]
    return b"\x7fELF" + bytes([bits, 1, 1]) + bytes(9) + struct.pack("<HH", 2, machine) + bytes(44) + os.urandom(9)


def make_tarball(name: str, data: bytes) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as archive:
        entry = tarfile.TarInfo(name)
        entry.size = len(data)
        archive.addfile(entry, io.BytesIO(data))
    return out.getvalue()


def make_deb(data: bytes) -> bytes:
    """Return a Debian package that contains `data` as /usr/bin/caddy."""
    parts = {
        "debian-binary": b"2.0\n",
        "control.tar.gz": make_tarball("./control", b"Package: caddy\n"),
        "data.tar.gz": make_tarball("./usr/bin/caddy", data),
    }
    out = b"!<arch>\n"
    for name, part in parts.items():
        out += f"{name:<16}{0:<12}{0:<6}{0:<6}{'100644':<8}{len(part):<10}`\n".encode() + part + b"\n" * (len(part) % 2)
    return out


@dataclass(frozen=True, slots=True)
class Mirror:
    """An apt mirror that serves `directory` and records each request's path in `requests`."""

    directory: Path
    requests: list[str]

    def add_package(self, version: str, arch: Arch) -> DebianPackage:
        name, data = f"caddy_{version}_{arch}.deb", make_deb(elf_binary(arch))
        (self.directory / name).write_bytes(data)
        return DebianPackage(version, name, hashlib.sha256(data).hexdigest())

    def pins(self, **packages: tuple[DebianPackage, ...]) -> Pins:
        """Return pins for an unreachable release 2.11.2 and for these packages, by architecture."""
        releases = {"2.11.2": dict.fromkeys(MACHINES, "0" * 128)}
        return Pins("Caddy", "2.11.2", "sha512", "http://127.0.0.1:1/{arch}.tar.gz", {}, releases, packages)  # type: ignore[arg-type]


@pytest.fixture
def mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Mirror]:
    fake_mirror = Mirror(tmp_path / "mirror", [])
    fake_mirror.directory.mkdir()

    class Handler(SimpleHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            fake_mirror.requests.append(self.path)

    monkeypatch.setenv("no_proxy", "*")
    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Handler, directory=str(fake_mirror.directory))) as server:
        monkeypatch.setattr(debian, "mirror_sites", lambda: (f"http://127.0.0.1:{server.server_port}",))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield fake_mirror
        server.shutdown()


def resolve_origins(
    pins: Pins, cache: Path, *arches: Arch, version: str | None = None, chosen: str | None = None
) -> dict[Arch, str]:
    """Return the origin of each architecture's binary."""
    artifacts = binaries.resolve_binaries(
        "caddy", BinarySource(version), arches, cache, chosen, lambda _: None, pins, fallback=True
    )
    return {arch: artifact.origin for arch, artifact in artifacts.items()}


def test_unreachable_release_uses_debian_package_of_same_version(mirror: Mirror, tmp_path: Path) -> None:
    """Older packages are not requested."""
    pins = mirror.pins(amd64=(mirror.add_package("2.11.2", "amd64"), mirror.add_package("2.6.2", "amd64")))
    assert resolve_origins(pins, tmp_path / "cache", "amd64") == {"amd64": "Debian package 2.11.2"}
    assert len(mirror.requests) == 1
    assert resolve_origins(pins, tmp_path / "b", "amd64", version="2.11.2") == {"amd64": "Debian package 2.11.2"}


def test_package_missing_from_mirror_falls_back_to_next(mirror: Mirror, tmp_path: Path) -> None:
    """The origin names the package and explains why the default was not used."""
    newer = mirror.add_package("2.11.2", "amd64")
    (mirror.directory / newer.path).unlink()
    pins = mirror.pins(amd64=(newer, mirror.add_package("2.6.2", "amd64")))
    origin = "Debian package 2.6.2 (Caddy's release 2.11.2 is unreachable)"
    assert resolve_origins(pins, tmp_path / "cache", "amd64") == {"amd64": origin}


def test_package_checksum_mismatch_does_not_fall_back(mirror: Mirror, tmp_path: Path) -> None:
    """A mismatch suggests tampering, which an older package would hide."""
    newer = mirror.add_package("2.11.2", "amd64")
    (mirror.directory / newer.path).write_bytes(b"altered")
    pins = mirror.pins(amd64=(newer, mirror.add_package("2.6.2", "amd64")))
    with pytest.raises(ArtifactError, match="checksum mismatch") as caught:
        resolve_origins(pins, tmp_path / "cache", "amd64")
    assert not isinstance(caught.value, ArtifactUnavailableError)


def test_version_missing_for_one_architecture_is_skipped(mirror: Mirror, tmp_path: Path) -> None:
    amd64 = tuple(mirror.add_package(v, "amd64") for v in ("2.11.2", "2.11.4", "2.6.2"))
    arm64 = tuple(mirror.add_package(v, "arm64") for v in ("2.11.4", "2.6.2"))
    pins = mirror.pins(amd64=amd64, arm64=arm64)
    origin = "Debian package 2.11.4 (Caddy's release 2.11.2 is unreachable)"
    assert resolve_origins(pins, tmp_path / "cache", "amd64", "arm64") == {"amd64": origin, "arm64": origin}


def test_cluster_keeps_current_version_unless_configured(mirror: Mirror, tmp_path: Path) -> None:
    """Upgrading Nexus Ops must not change a running Caddy."""
    pins = mirror.pins(amd64=(mirror.add_package("2.11.2", "amd64"), mirror.add_package("2.6.2", "amd64")))
    origin = "Debian package 2.6.2 (the cluster's current version; the default is 2.11.2)"
    assert resolve_origins(pins, tmp_path / "cache", "amd64", chosen="2.6.2") == {"amd64": origin}
    origins = resolve_origins(pins, tmp_path / "cache", "amd64", version="2.11.2", chosen="2.6.2")
    assert origins == {"amd64": "Debian package 2.11.2"}


def test_unavailable_current_version_is_an_error(mirror: Mirror, tmp_path: Path) -> None:
    """No other version replaces it. The error lists each source that was tried."""
    removed = mirror.add_package("2.11.2", "amd64")
    (mirror.directory / removed.path).unlink()
    pins = mirror.pins(amd64=(removed, mirror.add_package("2.6.2", "amd64")))
    with pytest.raises(ArtifactError, match=r"release 2\.11\.2 is unreachable .*404") as caught:
        resolve_origins(pins, tmp_path / "cache", "amd64", chosen="2.11.2")
    assert "local file" in caught.value.hint
