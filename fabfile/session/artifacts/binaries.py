"""Resolve the Consul, Caddy and restic binaries for a cluster and cache them locally.

Each binary is downloaded once (see `download`), verified and compressed. When everything is cached, resolving costs a few
file reads. The cache layout is:

    <cache>/<program>/<version>/<arch>/{binary.gz,meta.json}     for a local file, <version> is `file-…`

Both files are renamed into place, meta.json last, so a binary that meta.json describes is complete. Each entry has a lock:
if two commands need the same binary, one fetches it and the other waits. A failure leaves no partial files.
"""

from __future__ import annotations

import errno
import gzip
import hashlib
import json
import os
import shutil
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import get_args

from ...common.errors import ArtifactError, ArtifactUnavailableError, InputError
from ...common.file_lock import wait_for_lock
from ...common.formatting import Reporter, quote_value
from ...common.paths import display_path, file_sha256, home_directory
from ...common.resources import PINS_FILE
from ...config.model.cluster import Arch
from ...config.model.cluster import BinarySource as ClusterBinarySource
from .download import detect_version, fetch_binary, format_megabytes
from .model import (
    Artifact,
    BackupProgram,
    BinarySource,
    LocalFile,
    Pins,
    Program,
    SourcesByArch,
    candidate_sources,
    check_elf_header,
    common_candidate_sources,
    parse_pins,
    parse_version,
)

_CHUNK_SIZE = 1 << 20
_WAITING_MESSAGE = "waiting for another command that is fetching the same binary"
_GZIP_LEVEL = 6  # Consul 1.8.7 (68 MB) shrinks to 19.5 MB in 1.6 s; level 1: 22.5 MB in 0.5 s; level 9: 19.3 MB in 6 s
_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)


@dataclass(frozen=True, slots=True)
class BinaryRequest:
    """A request for one binary from one source."""

    program: Program
    arch: Arch
    source: BinarySource
    cache: Path
    report: Reporter

    @property
    def directory(self) -> Path:
        """The cache directory that contains the binary and its meta.json."""
        if isinstance(self.source, LocalFile):
            version = "file-" + hashlib.sha256(bytes(self.source.path.absolute())).hexdigest()[:12]
        else:
            version = self.source.version
        return self.cache / self.program / version / self.arch

    @property
    def identity(self) -> str:
        """A fingerprint of the source. A cache entry with a different identity is stale."""
        if not isinstance(self.source, LocalFile):
            return f"{self.source.label} {self.source.checksum}"
        path, hint = self.source.path, f"check `{self.program}: {{binary: …}}` in hosts.yml"
        try:
            stat = path.stat()
        except OSError as error:
            raise ArtifactError(f"{display_path(path)}: {error.strerror}", hint) from error
        if not path.is_file():
            raise ArtifactError(f"{display_path(path)} is not a regular file", hint)
        return f"{path} {stat.st_size} {stat.st_mtime_ns} {self.source.version}"


def find_cached(request: BinaryRequest) -> Artifact | None:
    """Return the cache entry if it is complete and has the same source, or else None.

    The file is hashed only if its modification time has changed.
    """
    compressed, identity = request.directory / "binary.gz", request.identity
    try:
        meta = json.loads((request.directory / "meta.json").read_bytes())
        entry = meta["artifact"]
        artifact = Artifact(**{**entry, "packed": compressed, "version": parse_version(entry["version_text"])})
        stat = compressed.stat()
        if meta["identity"] != identity or stat.st_size != artifact.packed_size:
            return None
        touched = stat.st_mtime_ns != meta["mtime_ns"]
        return None if touched and file_sha256(compressed) != artifact.packed_sha256 else artifact
    except OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError, ArtifactError:
        return None


def fetch_into_cache(request: BinaryRequest) -> Artifact:
    """Fetch, verify, compress and cache a binary.

    Raises:
        ArtifactError: The binary cannot be fetched or is invalid, or the cache is not writable.
    """
    name = "-".join(request.directory.relative_to(request.cache).parts)
    try:
        request.cache.mkdir(mode=0o700, parents=True, exist_ok=True)  # private, because the hosts run its content as root
        with wait_for_lock(request.cache / f".lock-{name}", lambda: request.report(_WAITING_MESSAGE)):
            if cached := find_cached(request):
                return cached
            with _work_directory(request.cache / f".work-{name}") as work:
                return _build_entry(request, work)
    except OSError as error:
        disk_full = error.errno in _DISK_FULL_ERRNOS
        raise ArtifactError(
            f"{(not disk_full and error.filename) or request.cache}: {error.strerror or error}",
            f"{'free up disk space' if disk_full else 'check its owner and mode'}, or use another cache: NEXUS_CACHE=DIR",
        ) from error


@contextmanager
def _work_directory(work: Path) -> Iterator[Path]:
    shutil.rmtree(work, ignore_errors=True)  # left over from a killed process; the lock rules out a running one
    work.mkdir()
    try:
        yield work
    finally:
        shutil.rmtree(work, ignore_errors=True)


def _build_entry(request: BinaryRequest, work: Path) -> Artifact:
    start, identity = time.monotonic(), request.identity
    binary, compressed = work / "plain", work / "packed"
    fetch_binary(request.program, request.source, binary, request.report)
    with binary.open("rb") as file:
        if problem := check_elf_header(file.read(20), request.arch):
            raise ArtifactError(
                f"{request.program} for {request.arch}, {request.source.label}: {problem}",
                f"provide one file per architecture: `{request.program}: {{binary: {request.program}-{{arch}}}}`",
            )
    version = detect_version(request.program, request.arch, request.source, binary)
    sha256, size = _compress(binary, compressed)
    artifact = Artifact(
        program=request.program,
        version=parse_version(version),
        version_text=version,
        arch=request.arch,
        sha256=sha256,
        size=size,
        packed=request.directory / "binary.gz",
        packed_sha256=file_sha256(compressed),
        packed_size=compressed.stat().st_size,
        origin=request.source.label,
    )
    _store_entry(artifact, identity, compressed, work / "meta")
    elapsed = time.monotonic() - start
    request.report(
        f"{request.program} {version} {request.arch}: {format_megabytes(size)}, "
        f"{format_megabytes(artifact.packed_size)} compressed, in {elapsed:.1f} s"
    )
    return artifact


def _compress(binary: Path, compressed: Path) -> tuple[str, int]:
    """Compress reproducibly (no file name or timestamp). Return the SHA-256 and size in bytes of the input."""
    sha256, size = hashlib.sha256(), 0
    with binary.open("rb") as source, compressed.open("wb") as raw:
        with gzip.GzipFile("", "wb", _GZIP_LEVEL, raw, mtime=0) as out:
            while chunk := source.read(_CHUNK_SIZE):
                sha256.update(chunk)
                size += out.write(chunk)
        raw.flush()
        os.fsync(raw.fileno())
    return sha256.hexdigest(), size


def _store_entry(artifact: Artifact, identity: str, compressed: Path, temporary: Path) -> None:
    directory = artifact.packed.parent
    directory.mkdir(parents=True, exist_ok=True)
    entry = {key: value for key, value in asdict(artifact).items() if key not in ("packed", "version")}
    meta = {"identity": identity, "mtime_ns": compressed.stat().st_mtime_ns, "artifact": entry}
    with temporary.open("w", encoding="utf-8") as out:
        json.dump(meta, out, indent=1)
        out.flush()
        os.fsync(out.fileno())
    (directory / "meta.json").unlink(missing_ok=True)  # old metadata must never describe the new binary
    compressed.replace(artifact.packed)
    temporary.replace(directory / "meta.json")


def cache_dir(env: Mapping[str, str]) -> Path:
    """Return the cache directory: `$NEXUS_CACHE`, `$XDG_CACHE_HOME/nexus-ops` or `~/.cache/nexus-ops`, in that order.

    Raises:
        InputError: The home directory cannot be determined.
    """
    if configured := env.get("NEXUS_CACHE"):
        try:
            return Path(configured).expanduser().absolute()
        except RuntimeError:
            raise InputError(
                [f"NEXUS_CACHE: {quote_value(configured)}: home directory not found"], "NEXUS_CACHE=DIR"
            ) from None
    base = Path(env.get("XDG_CACHE_HOME", ""))
    if not base.is_absolute():  # the XDG specification says to ignore relative paths
        base = home_directory(env) / ".cache"
    return base / "nexus-ops"


def load_pins(program: Program) -> Pins:
    """Load a program's pinned versions and checksums from pins.json."""
    raw = json.loads(PINS_FILE.read_bytes())
    return parse_pins(raw[program])


def resolve_binaries(
    program: Program,
    desired: ClusterBinarySource,
    arches: Sequence[Arch],
    cache: Path,
    recorded_version: str | None,
    report: Reporter,
    pins: Pins | None = None,
    *,
    fallback: bool = False,
) -> dict[Arch, Artifact]:
    """Return one version of a program for all architectures. The caller records the version for the next call.

    Args:
        desired: The version or file that hosts.yml specifies.
        recorded_version: The `version_text` that the cluster was last deployed with. It applies if hosts.yml specifies
            nothing, so that a network outage never changes a cluster's version.
        fallback: Accept another version from Debian if no version is specified or recorded and the default is unreachable.

    Raises:
        ArtifactUnavailableError: No source provides the binary.
        ArtifactError: The binary does not match its pinned checksum. No fallback is tried in this case.
    """
    pins = pins or load_pins(program)
    retained_version = recorded_version if desired.file is None and desired.version is None else None
    unreachable: list[str] = []
    hint = _unreachable_hint(program, desired, cache)
    if desired == ClusterBinarySource():
        desired = ClusterBinarySource(version=retained_version or (None if fallback else pins.default))
    for sources_by_arch in common_candidate_sources(program, desired, arches, pins):
        try:
            artifacts = _fetch_all_architectures(program, sources_by_arch, cache, report)
        except ArtifactUnavailableError as error:
            unreachable.append(error.message)
            hint = error.hint or hint
            continue
        except ArtifactError as error:
            raise ArtifactError("; ".join([*unreachable, error.message]), error.hint) from error
        return {arch: _annotate_origin(artifacts[arch], pins, retained_version, bool(unreachable)) for arch in arches}
    if unreachable:
        raise ArtifactUnavailableError(f"{program}: {'; '.join(unreachable)}", hint)
    raise ArtifactError(f"{program}: no single version is available for {' and '.join(arches)}", hint)


def _unreachable_hint(program: Program, desired: ClusterBinarySource, cache: Path) -> str:
    if program in get_args(BackupProgram):
        return f"try again, or copy {display_path(cache / program)} from a machine that has downloaded it"
    if desired.checksums:
        return f"check that {desired.version} has been released, and try again"
    return (
        f"try again, or download the release on another machine, unpack `{program}` from it, "
        f"and add `{program}: {{binary: FILE}}` to hosts.yml"
    )


def identify_version(program: Program, arch: Arch, installed: Collection[str], cache: Path, report: Reporter) -> str | None:
    """Return the version of the pinned build whose binary has one of the `installed` checksums, or None.

    Only the archives' checksums are pinned, so builds are downloaded until one matches. Cached ones are tried first.

    Raises:
        ArtifactUnavailableError: No build matches, but one could not be compared.
    """
    pins = load_pins(program)
    versions = sorted((v for v in pins.all_versions if pins.covers(v, arch)), key=parse_version, reverse=True)
    sources = (source for v in versions for source in candidate_sources(program, ClusterBinarySource(v), arch, pins))
    requests = [BinaryRequest(program, arch, source, cache, report) for source in sources]
    unreachable = []
    for request in sorted(requests, key=lambda request: find_cached(request) is None):
        try:
            artifact = _fetch_first_available([request])
        except ArtifactUnavailableError as error:
            unreachable.append(error.message)
            continue
        if artifact.sha256 in installed:
            return artifact.version_text
    if unreachable:
        message = f"cannot determine which {program} the hosts have: {'; '.join(unreachable)}"
        raise ArtifactUnavailableError(message, _unreachable_hint(program, ClusterBinarySource(), cache))
    return None


def resolve_pinned(program: Program, arch: Arch, cache: Path, report: Reporter, pins: Pins | None = None) -> Artifact:
    """Return any pinned build of a program whose version hosts.yml does not choose: a cached one, or the first reachable.

    Raises:
        ArtifactUnavailableError: No source provides the binary.
        ArtifactError: The binary does not match its pinned checksum.
    """
    sources = candidate_sources(program, ClusterBinarySource(), arch, pins or load_pins(program))
    try:
        return _fetch_first_available([BinaryRequest(program, arch, source, cache, report) for source in sources])
    except ArtifactUnavailableError as error:
        hint = _unreachable_hint(program, ClusterBinarySource(), cache)
        raise ArtifactUnavailableError(f"{program} for {arch}: {error.message}", hint) from error


def _annotate_origin(artifact: Artifact, pins: Pins, retained_version: str | None, fell_back: bool) -> Artifact:
    if fell_back:
        note = f" ({pins.publisher}'s release {pins.default} is unreachable)"
    elif retained_version and retained_version != pins.default:
        note = f" (the cluster's current version; the default is {pins.default})"
    else:
        return artifact
    return replace(artifact, origin=artifact.origin + note)


def _fetch_all_architectures(
    program: Program, sources_by_arch: SourcesByArch, cache: Path, report: Reporter
) -> dict[Arch, Artifact]:
    artifacts = {
        arch: _fetch_first_available([BinaryRequest(program, arch, source, cache, report) for source in sources])
        for arch, sources in sources_by_arch.items()
    }
    versions = {arch: artifact.version_text for arch, artifact in artifacts.items()}
    if len(set(versions.values())) > 1:  # only local files can differ
        listing = ", ".join(f"{arch} {version}" for arch, version in versions.items())
        raise ArtifactError(f"{program}: the specified files have different versions: {listing}")
    return artifacts


def _fetch_first_available(requests: Sequence[BinaryRequest]) -> Artifact:
    # Check the cache for every source before downloading, so that two builds of one version do not replace each other.
    for request in requests:
        if cached := find_cached(request):
            return cached
    errors: list[ArtifactUnavailableError] = []
    for request in requests:
        try:
            return fetch_into_cache(request)
        except ArtifactUnavailableError as error:
            request.report(f"{request.program}: {error.message}")
            errors.append(error)
    raise ArtifactUnavailableError("; ".join(error.message for error in errors), errors[-1].hint)
