"""Manage connections to many hosts and run work on them in parallel.

`for_each_host` runs a function on many hosts with bounded concurrency. One host's failure does not stop the others. A
`Fleet` holds a command's connections, one `Remote` per host, and closes them together.
"""

from __future__ import annotations

import atexit
import resource
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread
from types import TracebackType

from nexus_agents.protocol.access import SUMMARIZE

from ...common.concurrency import get_interruptibly
from ...common.errors import HostError
from ...common.scripts import load_shell_script
from ...config.model.cluster import Cluster, Host
from ..facts.model import Facts
from ..facts.paths import IDENTITY_FILE, MANAGED_PATHS, PROBED_UNITS
from ..facts.probe import parse_probe_output
from ..facts.summary import facts_from_summary
from ..workspace.vault.store import Vault
from .host_call import call
from .remote import Remote

# High enough to hide the latency of distant hosts. `connect.login_throttle` protects each sshd and jump host.
MAX_PARALLEL_HOSTS = 128
# Large uploads share the operator's bandwidth, so too many at once would starve each other.
MAX_PARALLEL_UPLOADS = 24

active_fleets: list[Fleet] = []  # fleets inside their `with` block, newest last
# A hook that can take ownership of each connection when a fleet exits. If it returns False, the connection is closed.
adopt_connection: Callable[[Remote], bool] | None = None
_spare_remotes: dict[str, Remote] = {}  # connections that no fleet owns yet, by host name


def shared_remote(cluster: Cluster, host: Host) -> Remote:
    """Return an active fleet's connection to the host, or else one that the next fleet takes over. Do not close it."""
    for fleet in reversed(active_fleets):
        if (remote := fleet.remotes.get(host.name)) and remote.host == host:
            return remote
    return share_remote(take_remote(cluster, host))


def share_remote(remote: Remote) -> Remote:
    """Leave a connection to the next fleet that needs its host, and return it."""
    _spare_remotes[remote.host.name] = remote
    return remote


def take_remote(cluster: Cluster, host: Host) -> Remote:
    """Return the spare connection to the host, or else a new one. The caller owns it."""
    if remote := _spare_remotes.pop(host.name, None):
        # The command may have pinned an untrusted key since.
        if (remote.host, remote.cluster.ssh) == (host, cluster.ssh) and not remote.has_untrusted_key:
            remote.cluster = cluster
            return remote
        remote.close()
    return Remote(cluster, host)


@atexit.register
def close_spare_remotes() -> None:
    while _spare_remotes:
        _spare_remotes.popitem()[1].close()


def for_each_host[T](
    remotes: Iterable[Remote],
    work: Callable[[Remote], T],
    on_done: Callable[[Remote, T | HostError], None] | None = None,
    limit: int = MAX_PARALLEL_HOSTS,
) -> tuple[dict[str, T], list[HostError]]:
    """Run `work` on each host in parallel.

    Only HostError counts as a host failure. Any other exception is a bug and propagates.

    Args:
        on_done: Called in the caller's thread as each host finishes, with its result or error.
        limit: The maximum number of hosts to work on at once.

    Returns:
        The results by host name, and the errors, both in the order of `remotes`.
    """
    remotes = list(remotes)
    results: dict[str, T] = {}
    errors: dict[str, HostError] = {}
    waiting, finished = deque(remotes), SimpleQueue[tuple[Remote, Callable[[], T]]]()
    for _ in range(min(limit, len(remotes))):
        # Daemon threads let Ctrl-C exit immediately, without waiting for hosts that are still connecting.
        Thread(target=_run_worker, args=(work, waiting, finished), daemon=True).start()
    try:
        for _ in remotes:
            remote, outcome = get_interruptibly(finished)
            name = remote.host.name
            try:
                results[name] = outcome()
            except HostError as error:
                errors[name] = error
            if on_done:
                on_done(remote, errors[name] if name in errors else results[name])
    finally:
        waiting.clear()
    order = [r.host.name for r in remotes]
    return {n: results[n] for n in order if n in results}, [errors[n] for n in order if n in errors]


def _run_worker[T](
    work: Callable[[Remote], T], waiting: deque[Remote], finished: SimpleQueue[tuple[Remote, Callable[[], T]]]
) -> None:
    """Process hosts until none are left. Each outcome is queued as a callable that returns the result or raises."""
    while waiting:
        try:
            remote = waiting.popleft()
        except IndexError:  # another thread took the last one
            return
        future: Future[T] = Future()
        try:
            future.set_result(work(remote))
        except BaseException as error:
            future.set_exception(error)
        finished.put((remote, future.result))


class Fleet:
    """The connections to a cluster's hosts, by name. As a context manager, it closes them on exit."""

    def __init__(self, cluster: Cluster, hosts: Iterable[Host] | None = None) -> None:
        self.cluster = cluster
        self.remotes = {h.name: take_remote(cluster, h) for h in (cluster.hosts if hosts is None else hosts)}
        _raise_open_file_limit(max(1024, 256 + 4 * len(self.remotes)))  # a drill's load exceeds macOS's 256
        self.reload_tokens()

    def __enter__(self) -> Fleet:
        active_fleets.append(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        active_fleets.remove(self)
        for remote in self.remotes.values():
            if not (adopt_connection and adopt_connection(remote)):
                remote.close()

    def reload_tokens(self) -> None:
        """Reload each host's Consul token from the vault, which another process may have changed."""
        secrets = Vault(self.cluster.state).load()
        for remote in self:
            remote.use_secrets(secrets)

    def __getitem__(self, name: str) -> Remote:
        """Return the host's Remote. Raises HostError for an unknown name, such as a removed host that Consul still lists."""
        if name not in self.remotes:
            raise HostError(name, f"host not found in {self.cluster.source.name}", "inv status")
        return self.remotes[name]

    def __iter__(self) -> Iterator[Remote]:
        return iter(self.remotes.values())

    @property
    def reconnect_count(self) -> int:
        """The total number of times that a lost connection was reopened."""
        return sum(remote.reconnect_count for remote in self)

    def select(self, hosts: Iterable[Host]) -> list[Remote]:
        """Return the connections to these hosts, in the given order."""
        return [self.remotes[h.name] for h in hosts]

    def probe(
        self, remotes: Iterable[Remote] | None = None, previous: bool = False
    ) -> tuple[dict[str, Facts], list[HostError]]:
        """Gather facts in one round trip per host. Returns the facts by host name, and the errors of the other hosts."""
        return for_each_host(self if remotes is None else remotes, lambda r: probe_host(r, previous))


def _raise_open_file_limit(count: int) -> None:
    """Raise this process's open file limit to `count`, or as far as allowed, because all connections stay open."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = count if hard == resource.RLIM_INFINITY else min(count, hard)
    if soft != resource.RLIM_INFINITY and soft < target:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))


def probe_host(remote: Remote, previous: bool = False) -> Facts:
    """Gather one host's facts. `previous` also reads the manifest of the previous generation, for a rollback."""
    if key := remote.cluster.deploy_key:
        summary = call(remote, SUMMARIZE, None)
        remote.accept_identity(summary.identity.encode())
        return facts_from_summary(summary, key.app, time.time())
    options = ["--previous"] if previous else []
    arguments = ["", ",".join(PROBED_UNITS), *options, *MANAGED_PATHS]
    # The probe returns the identity file, which saves the round trip of a separate format check.
    result = remote.run_script(load_shell_script("probe"), *arguments, repeat=True, check_format=False)
    facts = parse_probe_output(remote.host.name, result.stdout)
    identity = facts.files.get(IDENTITY_FILE)
    remote.accept_identity(identity.content or b"" if identity else b"")
    return facts
