"""Define `Session`, the context of a command: its hosts, Consul, the locks, the reporter and the version check."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Self

from ..common.concurrency import start_in_background
from ..common.errors import NexusError
from ..common.formatting import Reporter
from ..config.model.cluster import Cluster, Host
from .agent_versions import (
    Versions,
    fetch_responsive_versions,
    fetch_versions,
    newer_refusal,
    refuse_outdated_cluster,
    too_old,
)
from .artifacts.agents import build_agents
from .artifacts.binaries import cache_dir
from .console.output import print_message, print_warnings
from .consul_client import lock
from .consul_client.api import Consul, query_first_server
from .consul_client.application_lock import ApplicationLock, application_lock
from .consul_client.kv import KvStore
from .facts.managers import reachable_managers, running_managers
from .facts.model import Facts
from .facts.paths import AGENT_ZIPAPP
from .ssh.fleet import Fleet
from .ssh.remote import Remote


class Session(Fleet):
    """A command's connections to a cluster. It does I/O, and holds no feature's logic.

    Every command that changes the cluster refuses agents of a newer minor version. Most pass `changes`. A command saves
    that round trip with `check_probed_versions` or `checking_versions`. `check_versions` lets it choose the hosts or
    the moment.

    Args:
        hosts: The hosts to connect to. The default is all.
        changes: Check the managers' version when the `with` block starts.

    Attributes:
        report: Receives each progress message.
    """

    _cluster: Cluster
    report: Reporter = staticmethod(print_message)
    _chosen_managers: Sequence[Remote] | None = None
    _origin: Session | None = None  # the session from which `via` or `reporting_to` has derived this one

    def __init__(self, cluster: Cluster, hosts: Iterable[Host] | None = None, *, changes: bool = False) -> None:
        super().__init__(cluster, hosts)
        self._changes = changes

    def __enter__(self) -> Self:
        with ExitStack() as on_failure:
            super().__enter__()
            on_failure.push(self)
            if self._changes:
                self.check_versions()
            on_failure.pop_all()
        return self

    @property
    def cluster(self) -> Cluster:
        """The inventory. A deploy can replace it, which applies to all sessions that share these connections."""
        return (self._origin or self)._cluster

    @cluster.setter
    def cluster(self, cluster: Cluster) -> None:
        (self._origin or self)._cluster = cluster

    def _derive(self) -> Self:
        other = copy.copy(self)
        other._origin = self._origin or self
        return other

    @property
    def managers(self) -> list[Remote]:
        """The managers through which Consul is reached: all of them in inventory order, unless `via` has chosen others."""
        if self._chosen_managers is None:
            return self.select(self.cluster.hosts_with_role("manager"))
        return list(self._chosen_managers)

    def via(self, managers: Iterable[Remote]) -> Self:
        """Return a session with the same connections that reaches Consul only through these managers, in this order."""
        other = self._derive()
        other._chosen_managers = list(managers)
        return other

    def via_all(self) -> Self:
        """Return a session that uses all managers again."""
        return self.via(self.select(self.cluster.hosts_with_role("manager")))

    def via_reachable(self, facts: Mapping[str, Facts]) -> Self:
        """Return a session that uses the managers that responded to a probe."""
        return self.via(self.select(reachable_managers(self.cluster, facts)))

    def via_running(self, facts: Mapping[str, Facts]) -> Self:
        """Return a session that uses the managers on which a probe found a running Consul server."""
        return self.via(self.select(running_managers(self.cluster, facts)))

    @property
    def store(self) -> KvStore:
        """Consul's KV store, with consistent reads."""
        return KvStore(self.managers)

    @property
    def stale_store(self) -> KvStore:
        """Consul's KV store, with reads that need no Raft leader."""
        return KvStore(self.managers, stale=True)

    def query[T](self, query: Callable[[Consul], T | None]) -> T:
        """Run `query` on each manager in turn, and return the first result that is not None. Raises HostError."""
        return query_first_server(self.managers, query)

    def application_lock(
        self, app: str, command: str, *, changes_volumes: bool = False
    ) -> AbstractContextManager[ApplicationLock]:
        """Hold an application's lock while the block runs, as `consul_client.application_lock` describes."""
        return application_lock(self.managers, app, command, self.report, changes_volumes=changes_volumes)

    def cluster_lock(
        self, remotes: Sequence[Remote], command: str, *, wait: lock.Wait = lock.Wait.FOR_APPLICATIONS, guard: bool = True
    ) -> AbstractContextManager[lock.ClusterLock]:
        """Hold the cluster lock on `remotes` while the block runs, as `consul_client.lock` describes."""
        return lock.cluster_lock(remotes, command, self.report, wait=wait, guard=guard)

    def reporting_to(self, report: Reporter) -> Self:
        """Return a session with the same connections and managers, whose messages go to `report`."""
        other = self._derive()
        other.report = report
        return other

    def check_versions(self, hosts: Iterable[Remote] = ()) -> Versions:
        """Query the agents' version on the connected managers and on `hosts`, and return it. Unreachable hosts are ignored.

        Only `hosts` are waited for, so that a dead or hung manager does not delay every change.

        Raises:
            RefusedError: Any of them is newer than this toolkit.
        """
        required = {remote.host.name: remote for remote in hosts}
        connected = {remote.host.name: remote for remote in self.managers if not remote.is_disconnected}
        versions = fetch_responsive_versions((connected | required).values() or self.managers, required)
        if refusal := newer_refusal(versions):
            raise refusal
        return versions

    @contextmanager
    def checking_versions(self) -> Iterator[None]:
        """Run `check_versions` at the same time as the block, which must only read."""
        check = start_in_background(self.check_versions)
        try:
            yield
        except NexusError:
            check.result()  # data that a newer version wrote may be the cause
            raise
        check.result()

    def check_probed_versions(
        self, facts: Mapping[str, Facts], *, leaving: str = "", read_only: bool = False
    ) -> frozenset[str]:
        """Check the agents of all hosts that responded to a probe, and return the hosts that have missed an upgrade.

        Args:
            leaving: A host that is being removed. It may be newer, so that it cannot prevent its removal by claiming to be.
            read_only: Only warn about newer hosts.

        Raises:
            RefusedError: Any host is newer than this toolkit, or every manager is too old.
        """
        installed = {name: file.sha256 for name, fact in facts.items() if (file := fact.files.get(AGENT_ZIPAPP))}
        current = build_agents(cache_dir(os.environ)).sha256  # usually all hosts have these, which saves a round trip
        versions = fetch_versions([self[name] for name, checksum in installed.items() if checksum != current])
        if refusal := newer_refusal({name: version for name, version in versions.items() if name != leaving}):
            if not read_only:
                raise refusal
            print_warnings([f"{refusal.message}; {refusal.hint}"])
        outdated = too_old(versions)
        refuse_outdated_cluster([h.name for h in self.cluster.hosts_with_role("manager") if h.name in installed], outdated)
        return frozenset(outdated)
