"""Count the SSH sessions that a command opens. Each one costs a round trip and several processes on the host."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from tests.e2e.support.lab import HOSTS, Lab


@contextmanager
def counting_sessions(lab: Lab) -> Iterator[dict[str, int]]:
    """Yield a mapping that holds the number of sessions by host name once the block has ended."""
    counts: dict[str, int] = {}
    for host in HOSTS:
        lab.run(host, "install -m 666 /dev/null /run/sessions && echo 'echo >>/run/sessions' >/etc/ssh/sshrc")
    try:
        yield counts
    finally:
        for host in HOSTS:
            counts[host] = int(lab.run(host, "wc -l </run/sessions; rm /etc/ssh/sshrc /run/sessions"))
