"""Report the progress of work on several hosts."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import Protocol

from ...common.errors import HostError, MultipleErrors
from ...common.formatting import Reporter, format_bytes
from ...session.ssh.fleet import MAX_PARALLEL_HOSTS, for_each_host
from ...session.ssh.remote import Remote

_REPORT_INTERVAL = 2.0  # seconds between the progress lines of an upload


class ProgressListener(Protocol):
    """A receiver of progress events. Its methods may be called from any thread."""

    def branch(self) -> AbstractContextManager[ProgressListener]:
        """Return a listener whose waves can run at the same time as those of other branches."""

    def wave(self, title: str, hosts: Collection[str]) -> None:
        """Report that a wave of changes begins on these hosts."""

    def step(self, host: str, text: str) -> None:
        """Report what a host is doing now."""

    def notice(self, host: str, text: str) -> None:
        """Report something that the operator must see even if steps are hidden."""

    def done(self, host: str, text: str) -> None:
        """Report that a host has finished its part of the wave."""

    def failed(self, host: str, text: str) -> None:
        """Report that a host has failed. `text` is the reason, without the host name."""


def run_with_progress(
    remotes: Iterable[Remote], work: Callable[[Remote], str], progress: ProgressListener, limit: int = MAX_PARALLEL_HOSTS
) -> None:
    """Run `work` on the hosts in parallel, and report the text that it returns for each.

    The caller announces the wave, because it may have slow preparation to do in between.

    Raises:
        MultipleErrors: The work failed on some hosts. It is not undone on the others.
    """

    def on_result(remote: Remote, result: str | HostError) -> None:
        if isinstance(result, HostError):
            progress.failed(remote.host.name, result.reason)
        else:
            progress.done(remote.host.name, result)

    _, errors = for_each_host(remotes, work, on_result, limit)
    if errors:
        raise MultipleErrors(errors)


def with_upload_progress(
    chunks: Iterable[bytes], total: int, report: Reporter, clock: Callable[[], float] = time.monotonic
) -> Iterator[bytes]:
    """Yield the chunks of an upload of `total` bytes, and regularly report `uploading 12 MB of 356 MB, 2.5 MB/s`."""
    done = 0
    started_at = reported_at = clock()
    for chunk in chunks:
        yield chunk
        done = min(done + len(chunk), total)
        if (now := clock()) - reported_at >= _REPORT_INTERVAL:
            reported_at = now
            rate = format_bytes(round(done / (now - started_at)))
            report(f"uploading {format_bytes(done)} of {format_bytes(total)}, {rate}/s")
