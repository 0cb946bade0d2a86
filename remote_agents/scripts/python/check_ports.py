"""Check concurrently whether TCP ports are reachable from this host. Importing asyncio would take longer than that."""

from __future__ import annotations

import errno
import os
import select
import socket
import time
from contextlib import ExitStack

TIMEOUT = 2.0  # seconds for the first connection
MAX_CONNECTIONS = 200  # the usual limit is 1024 open files per process
RETRY_DELAY = 0.5  # seconds; long enough for an instance that is being replaced to return


def connect_all(targets: list[tuple[str, int]], timeout: float) -> list[str]:
    """Connect to all targets at once, and return the error for each one, or "" if it is reachable."""
    errors = [f"timed out after {timeout:.0f} s"] * len(targets)
    poller, pending, deadline = select.poll(), {}, time.monotonic() + timeout
    with ExitStack() as stack:
        for index, (address, port) in enumerate(targets):
            connection = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET))
            connection.setblocking(False)
            if (code := connection.connect_ex((address, port))) in (0, errno.EINPROGRESS):
                poller.register(connection, select.POLLOUT)
                pending[connection.fileno()] = index, connection
            else:
                errors[index] = os.strerror(code)
        while pending and (events := poller.poll(max(deadline - time.monotonic(), 0) * 1000)):
            for descriptor, _ in events:
                poller.unregister(descriptor)
                index, connection = pending.pop(descriptor)
                code = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                errors[index] = os.strerror(code) if code else ""
    return errors


def check(targets: list[tuple[str, int]], timeout: float) -> list[str]:
    batches = (targets[start : start + MAX_CONNECTIONS] for start in range(0, len(targets), MAX_CONNECTIONS))
    return [error for batch in batches for error in connect_all(batch, timeout)]


def main(targets: list[tuple[str, int]], retry_timeout: float) -> list[str]:
    """Return the connection error for each target, or "" if it is reachable. Failed connections are retried once."""
    errors = check(targets, TIMEOUT)
    if failed := [index for index, error in enumerate(errors) if error]:
        time.sleep(RETRY_DELAY)
        retried = check([targets[index] for index in failed], retry_timeout)
        for index, error in zip(failed, retried, strict=True):
            errors[index] = error
    return errors
