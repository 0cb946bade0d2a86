"""Install artifacts from the first origin that has a valid copy. Deploys and the agent both run this subcommand."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import zlib
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from ..common import runtime
from ..protocol.codec import decode, encode, short_text
from ..protocol.delivery import Artifact, ArtifactKind
from ..protocol.peers import FailedAttempt, Fetch, FetchError, Fetches, FetchEvent, FetchState, Origin
from .images import receive_image
from .peer_client import CHUNK_SIZE, STALL_SECONDS, Peer, PeerError
from .sources import receive_source
from .store import ROOT, find_present

_PROGRESS_SECONDS = 2
INVALID_DATA = (ValueError, LookupError, TypeError, AttributeError, RecursionError, zlib.error)


class Fetcher:
    """Fetches artifacts, and calls `report` with the progress of long transfers. `receive_image` explains `repositories`."""

    def __init__(
        self,
        report: Callable[[FetchEvent], None],
        root: Path = ROOT,
        stall_seconds: float = STALL_SECONDS,
        repositories: Sequence[str] = (),
    ) -> None:
        self._report, self._root, self._stall_seconds = report, root, stall_seconds
        self._repositories = repositories
        self._unreachable: set[str] = set()  # these are tried last, so that each artifact does not wait for them again
        self._reported_at = runtime.now()

    def fetch(self, fetch: Fetch) -> FetchEvent:
        """Install one artifact unless it is present, and return the result.

        Even a local error leads to the next origin, because a peer can cause one by sending too much.
        """
        artifact, result = fetch.artifact, FetchEvent(artifact=fetch.artifact, state=FetchState.INSTALLED)
        if find_present([artifact], self._root):
            return result
        for origin in sorted(fetch.origins, key=lambda origin: origin.host in self._unreachable):
            try:
                return replace(result, origin=origin.host, received=self._receive(fetch, origin))
            except (PeerError, OSError, subprocess.SubprocessError, *INVALID_DATA) as cause:
                error, detail = _classify(cause)
            if error == FetchError.UNREACHABLE:
                self._unreachable.add(origin.host)
            failure = FailedAttempt(origin=origin.host, error=error, detail=short_text(detail))
            result = replace(result, failures=(*result.failures, failure))
        return replace(result, state=FetchState.FAILED)

    def _receive(self, fetch: Fetch, origin: Origin) -> int:
        on_progress = partial(self._on_progress, fetch.artifact, origin)
        with closing(Peer(origin, fetch.artifact, on_progress, self._stall_seconds)) as peer:
            if fetch.artifact.kind == ArtifactKind.IMAGE:
                loading = FetchEvent(artifact=fetch.artifact, state=FetchState.RECEIVING, is_loading=True)
                receive_image(fetch.artifact, peer, self._root, partial(self._report, loading), self._repositories)
            else:
                receive_source(fetch, peer, self._root)
            return peer.received

    def _on_progress(self, artifact: Artifact, origin: Origin, received: int) -> None:
        # After the small index, the origin may need a long time to save the image.
        if received > CHUNK_SIZE and runtime.now() - self._reported_at >= _PROGRESS_SECONDS:
            self._reported_at = runtime.now()
            self._report(FetchEvent(artifact=artifact, state=FetchState.RECEIVING, origin=origin.host, received=received))


def _classify(error: Exception) -> tuple[FetchError, str]:
    if isinstance(error, PeerError):
        return error.error, str(error)
    if isinstance(error, INVALID_DATA):
        return FetchError.CORRUPT, f"its copy does not match the deployed digest: {error}"
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return FetchError.DISK_FULL, str(error.strerror)
    return FetchError.LOCAL, str(error)


def print_event(event: FetchEvent) -> None:
    try:
        print(encode(event).decode(), flush=True)
    except BrokenPipeError:  # the deploy was interrupted
        sys.exit(1)


def main() -> int:
    """Run the `Fetches` on stdin and print their events. The exit code is 0 even if some fail."""
    if sys.getfilesystemencoding() != "utf-8":  # manifests have UTF-8 paths, whatever the locale of the SSH session is
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606
    os.umask(0o022)
    fetcher = Fetcher(print_event)
    for fetch in decode(Fetches, sys.stdin.buffer.read()).fetches:
        print_event(fetcher.fetch(fetch))
    return 0
