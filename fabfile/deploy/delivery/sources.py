"""Upload the files of sources that hosts lack, resuming after a lost connection.

nexus_agents/delivery/install_source.py is the receiver, and describes the exchange.
"""

from __future__ import annotations

import hashlib
import os
import zlib
from collections.abc import Iterable, Iterator
from functools import partial
from queue import SimpleQueue
from urllib.parse import quote

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import SourceInstall, SourceVersion
from nexus_agents.protocol.source_manifest import parse_record, split_pages, split_records

from ...common.errors import HostError
from ...common.formatting import Reporter, format_bytes, pluralize
from ...config.model.cluster import Cluster
from ...session.artifacts.binaries import cache_dir
from ...session.artifacts.source_store import DamagedObjectError, SourceStore
from ...session.context import Session
from ...session.ssh.errors import command_error
from ...session.ssh.fleet import MAX_PARALLEL_UPLOADS
from ...session.ssh.host_call import encode_call, stream_call
from ...session.ssh.remote import Remote
from ...session.workspace.state import StateDirectory
from .model import SourceUpload
from .progress import ProgressListener, run_with_progress, with_upload_progress

MIN_ENTRIES_TO_CLONE = 2000  # a host links fewer in under 0.1 s
_COMPRESSION_LEVEL = 4  # each host has its own stream, so speed matters more than the last few percent


def upload_to_hosts(session: Session, source: SourceUpload, hosts: Iterable[str], progress: ProgressListener) -> None:
    """Upload a source to each host. Raises MultipleErrors if any host fails; the others keep what they received."""
    store, pin = SourceStore(cache_dir(os.environ)), pin_name(session.cluster, source.app)
    store.pin(pin, store.pinned(pin) | {source.checksum})  # now, because the deploy may be interrupted

    def work(remote: Remote) -> str:
        return f"{format_bytes(upload_source(remote, store, source, partial(progress.step, remote.host.name)))} uploaded"

    run_with_progress([session[name] for name in hosts], work, progress, MAX_PARALLEL_UPLOADS)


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
    request = SourceInstall(
        directory=source.directory,
        version=source.sha256,
        checksum=hashlib.sha256(manifest).hexdigest(),
        active=source.active_sha256 or "-",
        group="caddy" if source.kind == "static" else "-",
        app=source.app,
    )
    script_size = sum(map(len, encode_call(calls.INSTALL_SOURCE, request).stdin))
    sent, remaining = 0, None
    while True:
        sender = _Sender(store, manifest, lambda text: report(f"{source.service}: {text}"))
        try:
            result = stream_call(remote, calls.INSTALL_SOURCE, request, data=sender.stdin(), on_line=sender.on_line)
        finally:
            sender.stop()
        sent += script_size + sender.sent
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
        stream_call(remote, calls.CLONE_SOURCE, SourceVersion(source.directory, source.sha256))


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
        """Yield the receiver's input."""
        try:
            for chunk in filter(None, self._exchange()):
                self.sent += len(chunk)
                yield chunk
        except DamagedObjectError:
            self.found_damage = True

    def _exchange(self) -> Iterator[bytes]:
        pages = {hashlib.sha256(page).hexdigest(): page for page in split_pages(self._manifest)}
        yield from self._compress([" ".join(f"{sha256}:{len(page)}" for sha256, page in pages.items()).encode(), b"\n"])
        # A single page is sent without a request, which saves a round trip.
        request = dict.fromkeys(pages, 0) if len(pages) == 1 else self._requests.get()
        if request is None or not request.keys() <= pages.keys():
            return
        yield from self._compress(pages[sha256] for sha256 in request)
        sizes = {entry.sha256: entry.size for entry in map(parse_record, split_records(self._manifest))}
        # The store also holds the sources of other services and clusters, which this host must not be able to request.
        if (request := self._requests.get()) is None or not request.keys() <= sizes.keys():
            return
        self.requested = total = sum(sizes[sha256] - offset for sha256, offset in request.items())
        if request:
            self._report(f"sending {pluralize(len(request), 'file')} ({format_bytes(total)})")
        contents = (chunk for sha256, offset in request.items() for chunk in self._store.read_object(sha256, offset))
        yield from self._compress(with_upload_progress(contents, total, self._report))

    def _compress(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        yield from map(self._compressor.compress, chunks)
        yield self._compressor.flush(zlib.Z_SYNC_FLUSH)
