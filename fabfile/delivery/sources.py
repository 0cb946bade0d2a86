"""Upload the files of sources that hosts lack, resuming after a lost connection.

nexus_agents/delivery/install_source.py is the receiver, and describes the exchange.
"""

from __future__ import annotations

import hashlib
import os
import time
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from queue import SimpleQueue
from urllib.parse import quote

from nexus_agents.protocol.source_manifest import parse_record, split_pages, split_records

from ..artifacts.binaries import cache_dir
from ..artifacts.source_store import DamagedObjectError, SourceStore
from ..common.errors import HostError
from ..common.formatting import Reporter, format_bytes, pluralize
from ..common.scripts import PYTHON_BOOTSTRAP, bundle_python_script
from ..config.model.cluster import Cluster, Host
from ..config.model.service import Published, Services
from ..facts.model import Facts
from ..ssh.errors import command_error
from ..ssh.execute import CommandLimits
from ..ssh.fleet import MAX_PARALLEL_UPLOADS, Fleet
from ..ssh.remote import Remote
from ..workspace.state import StateDirectory
from .model import SourceUpload, missing_sources
from .progress import ProgressListener, run_with_progress
from .variants import published_variants

MIN_ENTRIES_TO_CLONE = 2000  # a host links fewer in under 0.1 s
_COMPRESSION_LEVEL = 4  # each host has its own stream, so speed matters more than the last few percent
_PROGRESS_INTERVAL = 5.0  # seconds between the progress lines of an upload
_UPLOAD_LIMIT = CommandLimits(idle_timeout=1800, total_timeout=7200, max_output_bytes=1 << 28)  # 72 bytes per requested file


def plan_source_uploads(
    services: Services, hosts: Collection[Host], facts: Mapping[str, Facts], published: Published
) -> dict[str, tuple[SourceUpload, ...]]:
    """Return the sources to upload to each host from the local cache.

    The cache may lack a version to which a service was rolled back. `replicate` provides that one.
    """
    by_host = dict[str, tuple[SourceUpload, ...]]()
    new_bytes = cache(partial(_count_new_bytes, SourceStore(cache_dir(os.environ))))
    variants = published_variants(published)
    for name, builds in (item for service in services for item in service.variants.items()):
        variants[name] = {**variants.get(name, {}), **builds}
    for host in hosts:
        pending = []
        own = {name: builds.get(facts[host.name].arch or "", "") for name, builds in variants.items()}
        for missing in missing_sources(services, host, facts[host.name].source_archives, published):
            source = replace(missing, variant=own.get(missing.sha256, ""))
            if source.sha256 in variants and not source.variant:  # this version is never placed on the host
                continue
            paths = (path.partition("/") for path in facts[host.name].source_archives)
            versions = frozenset(own.get(name) or name for owner, _, name in paths if owner == source.service)
            if (size := new_bytes(source, versions)) is not None:
                pending.append(replace(source, size=size))
        if pending:
            by_host[host.name] = tuple(pending)
    return by_host


def _count_new_bytes(store: SourceStore, source: SourceUpload, existing: frozenset[str]) -> int | None:
    """Return the size of the files that differ from the `existing` versions, or None if the source is not stored."""
    records = set(split_records(store.manifest(source.checksum)))
    if not records:
        return None
    for checksum in existing:
        records.difference_update(split_records(store.manifest(checksum)))
    return sum({entry.sha256: entry.size for entry in map(parse_record, records)}.values())


def upload_sources(fleet: Fleet, pending: Mapping[str, Sequence[SourceUpload]], progress: ProgressListener) -> None:
    """Upload the sources to each host. Raises MultipleErrors if any host fails; the others keep what they received."""
    progress.wave("service sources", pending)
    store = SourceStore(cache_dir(os.environ))
    sources = {source for uploads in pending.values() for source in uploads}
    for app in {source.app for source in sources}:  # now, because the deploy may be interrupted
        pin = pin_name(fleet.cluster, app)
        store.pin(pin, store.pinned(pin) | {source.checksum for source in sources if source.app == app})

    def work(remote: Remote) -> str:
        report = partial(progress.step, remote.host.name)
        size = sum(upload_source(remote, store, source, report) for source in pending[remote.host.name])
        return f"{format_bytes(size)} uploaded"

    run_with_progress([fleet[name] for name in pending], work, progress, MAX_PARALLEL_UPLOADS)


def pin_name(cluster: Cluster, app: str) -> str:
    """Return the name under which the local cache records the versions that an application needs in this cluster."""
    return quote(f"{StateDirectory(cluster.state).cluster_id or cluster.name}.{app}", safe="")


def upload_source(remote: Remote, store: SourceStore, source: SourceUpload, report: Reporter) -> int:
    """Install one version on a host, and return the number of bytes sent, including the script and the manifest.

    After a lost connection the upload resumes where it stopped, even in a later deploy.

    Raises:
        HostError: The host rejected the files, a new connection made no progress, or the local cache is damaged.
    """
    host, manifest = remote.host.name, store.manifest(source.checksum)
    damaged = HostError(host, f"the local copy of {source.service} in {store.directory} is damaged", "run inv deploy again")
    if not manifest:
        raise damaged
    argv = [
        *_receiver_argv("install", source),
        hashlib.sha256(manifest).hexdigest(),
        source.active_sha256 or "-",
        "caddy" if source.kind == "static" else "-",
        source.app,
    ]
    sent, remaining = 0, None
    while True:
        sender = _Sender(store, manifest, lambda text: report(f"{source.service}: {text}"))
        try:
            result = remote.run(argv, sender.stdin(), limit=_UPLOAD_LIMIT, on_line=sender.on_line)
        finally:
            sender.stop()
        sent += sender.sent
        if sender.found_damage:
            raise damaged
        if not result.connection_lost:
            break
        if remaining is not None and sender.requested >= remaining:
            reason = f"the connection was lost while uploading {source.service}"
            raise HostError(host, reason, "deploy again to resume the upload")
        remaining = sender.requested
        report(f"{source.service}: the connection was lost; resuming")
    if result.code or not result.stdout.endswith(b"installed\n"):
        raise command_error(remote.host, result)
    return sent


def prepare_next_upload(remote: Remote, store: SourceStore, source: SourceUpload) -> None:
    """Clone a large version on the host, which speeds up the next upload. A failure only costs that time."""
    if store.manifest(source.checksum).count(0) >= MIN_ENTRIES_TO_CLONE:
        remote.run(_receiver_argv("clone", source), [_receiver_code()], limit=_UPLOAD_LIMIT)


def _receiver_argv(verb: str, source: SourceUpload) -> list[str]:
    return ["python3", "-I", "-S", "-X", "utf8", "-c", PYTHON_BOOTSTRAP, verb, source.directory, source.sha256]


def _receiver_code() -> bytes:
    return bundle_python_script("delivery.install_source", "protocol.source_manifest")


class _Sender:
    """One attempt to upload a version. `stdin` runs in its own thread, and answers the requests that `on_line` collects.

    Attributes:
        sent: The bytes written so far, after compression.
        requested: The bytes of file content that the host lacks. Infinite until it has reported them.
    """

    def __init__(self, store: SourceStore, manifest: bytes, report: Reporter) -> None:
        self._store, self._manifest, self._report = store, manifest, report
        self._compressor = zlib.compressobj(_COMPRESSION_LEVEL)
        self._offsets: dict[str, int] = {}
        self._requests = SimpleQueue[dict[str, int] | None]()
        self.sent, self.requested, self.found_damage = 0, float("inf"), False

    def on_line(self, line: str) -> None:
        """Handle a line from the host."""
        match line.split():
            case ["need", sha256, offset] if offset.isdecimal():
                self._offsets[sha256] = int(offset)
            case ["send"]:
                self._requests.put(self._offsets)
                self._offsets = {}
            case _:
                self.stop()

    def stop(self) -> None:
        """End `stdin` if it is waiting for a request."""
        self._requests.put(None)

    def stdin(self) -> Iterator[bytes]:
        """Yield the receiver's code and its input."""
        try:
            for chunk in filter(None, self._exchange()):
                self.sent += len(chunk)
                yield chunk
        except DamagedObjectError:
            self.found_damage = True

    def _exchange(self) -> Iterator[bytes]:
        yield _receiver_code()
        pages = {hashlib.sha256(page).hexdigest(): page for page in split_pages(self._manifest)}
        yield from self._compress([" ".join(f"{sha256}:{len(page)}" for sha256, page in pages.items()).encode(), b"\n"])
        if (request := self._requests.get()) is None or not request.keys() <= pages.keys():
            return
        yield from self._compress(pages[sha256] for sha256 in request)
        sizes = {entry.sha256: entry.size for entry in map(parse_record, split_records(self._manifest))}
        # The store also holds the sources of other services and clusters, which this host must not be able to request.
        if (request := self._requests.get()) is None or not request.keys() <= sizes.keys():
            return
        self.requested = total = sum(sizes[sha256] - offset for sha256, offset in request.items())
        if request:
            self._report(f"sending {pluralize(len(request), 'file')} ({format_bytes(total)})")
        yield from self._compress(self._contents(request, total))

    def _compress(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        yield from map(self._compressor.compress, chunks)
        yield self._compressor.flush(zlib.Z_SYNC_FLUSH)

    def _contents(self, offsets: Mapping[str, int], total: int) -> Iterator[bytes]:
        done, reported_at = 0, time.monotonic()
        for sha256, offset in offsets.items():
            for chunk in self._store.read_object(sha256, offset):
                yield chunk
                done += len(chunk)
                if time.monotonic() - reported_at > _PROGRESS_INTERVAL:
                    reported_at = time.monotonic()
                    self._report(f"{format_bytes(done)} of {format_bytes(total)}")
