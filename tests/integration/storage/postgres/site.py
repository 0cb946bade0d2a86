"""A cluster for the operator's side of a database's changes, which can be killed after any remote call.

Consul and volume.sh are real. The members are a model of what Patroni and server.sh do with the volumes.
"""

from __future__ import annotations

import math
import shutil
import threading
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from fabfile.config.model.application import application_in, desired_application
from fabfile.config.model.postgres import find_databases
from fabfile.config.model.service import Published
from fabfile.deploy.publish import ApplicationChange, publish_application
from fabfile.health.postgres.model import MemberStatus, Role
from fabfile.session.consul_client.application_lock import application_lock
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.consul_client.published_services import fetch_published_services
from fabfile.session.context import Session
from fabfile.session.facts.model import UnitFact
from fabfile.session.ssh.execute import CommandResult
from fabfile.storage.postgres.operations import plan_databases, prepare_volumes, retire_former_members
from fabfile.storage.postgres.passwords import with_passwords
from nexus_agents.protocol import keys
from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.calls import MEMBER_STATUS
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.volumes import VolumePlacement
from tests.sim.consul_model.backends import RealConsul
from tests.support.consul.real_api import Api
from tests.support.hosts.directory_hosts import DirectoryRemote
from tests.support.samples.cluster import SECRETS, bare_facts, make_cluster
from tests.support.samples.plans import parse_application

WORKERS = ("w1", "w2", "w3", "w4")
CLUSTER = make_cluster(m1="manager", **dict.fromkeys(WORKERS, "worker"))
RUNNING = UnitFact("loaded", "active", "running", enabled=True)
FACTS = {host.name: bare_facts(units={"consul.service": RUNNING}) for host in CLUSTER.hosts}
PASSWORDS = with_passwords(SECRETS, {"DB_PASSWORD": "a", "DB_ADMIN_PASSWORD": "b"})


class Killed(BaseException):
    """The operator's process is gone, so not even its cleanup reaches a host."""


class Site:
    """The database `db` starts as a single server on w2. w1 and w4 have leftovers of its volume.

    Attributes:
        leader: The host that takes writes, or an empty string.
        rows: The number of acknowledged commits. Each copy has a file with its own.
        calls_left: The remote calls until the command is killed.
    """

    def __init__(self, directory: Path, consul: RealConsul) -> None:
        self.leader, self.rows, self.is_paused, self.calls_left = "w2", 1, False, math.inf
        self._roots, self._consul = {host.name: directory / host.name for host in CLUSTER.hosts}, consul
        self._generation, self._hosts, self._lock = 0, ["w2"], threading.Lock()
        for root in self._roots.values():
            (root / "var/lib/nexus").mkdir(parents=True)
        self._managers = [self._remote("m1")]
        (store := KvStore(self._managers)).delete_prefix(keys.ROOT)
        store.put(keys.VOLUMES.of("db-data"), VolumePlacement(host="w2"))
        self.set_workers(*WORKERS)
        for host, rows in (("w1", 0), ("w2", 1), ("w4", 0)):
            (self.volume(host) / "pgdata").mkdir(parents=True)
            (self.volume(host) / "pgdata/PG_VERSION").write_text("17\n")
            (self.volume(host) / "rows").write_text(str(rows))
        self.deploy(1)

    @property
    def published(self) -> Published:
        return fetch_published_services(KvStore(self._managers))

    @property
    def hosts(self) -> list[str]:
        """Those of the running servers."""
        return sorted(self._hosts)

    def volume(self, host: str) -> Path:
        return self._roots[host] / "var/lib/nexus-volumes/db-data"

    def set_workers(self, *names: str) -> None:
        worker = ClusterHost(address="10.77.0.1", roles=("worker",), architecture="amd64")
        KvStore(self._managers).put(keys.DESIRED_HOSTS, DesiredHosts(range="", hosts=dict.fromkeys(names, worker)))

    def session(self) -> Session:
        """Return the connections of a new command."""
        session: Any = Session(CLUSTER)
        session.remotes, session.probe = {name: self._remote(name) for name in self._roots}, lambda **_: (FACTS, [])
        killed = threading.Event()  # its threads can outlive it
        for name, remote in session.remotes.items():
            remote.run = partial(self._call, killed, partial(self._run, name, remote.run))
            remote.http.request = partial(self._request, killed, remote.http.request)
        return session

    def deploy(self, members: int, after_plan: Callable[[], None] = lambda: None) -> None:
        """Run the application flow's steps for databases, in its order."""
        session, published = self.session(), self.published
        services, servers = parse_application("", db={"postgres": 17, "replicas": members}), [session["m1"]]
        changes = plan_databases(session, services, FACTS, published, PASSWORDS)
        after = desired_application(CLUSTER, changes.services, ApplicationRecord())
        after_plan()
        with application_lock(self._managers, after.name, "deploy", print) as lock:
            writes = prepare_volumes(session.via(servers), changes.plans, after.specs, self.published, print)
            change = ApplicationChange(before=application_in(published, after.name), after=after, writes=writes)
            publish_application(session.via(servers), change, lock)
            retire_former_members(session, changes.plans)

    def commit(self) -> None:
        """Write a row, which requires that the leader's copy is in place and has all earlier ones."""
        assert (self.volume(self.leader) / "rows").read_text() == str(self.rows), "acknowledged rows are lost"
        self.rows += 1
        for host in self._hosts:
            (self.volume(host) / "rows").write_text(str(self.rows))

    def _remote(self, name: str) -> Any:
        remote: Any = DirectoryRemote(CLUSTER, CLUSTER.host(name), self._roots, [], set())
        remote.http = Api(self._consul)
        return remote

    def _call[T](self, killed: threading.Event, call: Callable[..., T], *args: Any, **options: Any) -> T:
        with self._lock:
            if not killed.is_set():
                result = call(*args, **options)
                self._converge()
                self.calls_left -= 1
                if self.calls_left:
                    return result
            killed.set()
            raise Killed

    def _request[T](self, killed: threading.Event, send: Callable[..., T], method: str, target: str, *args: Any) -> T:
        is_session = target.startswith("/v1/session/")  # that of a killed command would expire
        return send(method, target, *args) if is_session else self._call(killed, send, method, target, *args)

    def _run(self, host: str, run: Callable[..., CommandResult], argv: Iterable[str], *args: Any, **options: Any) -> Any:
        argv = tuple(argv)
        if "patronictl" in argv:
            was_paused, self.is_paused = self.is_paused, "pause" in argv
            return CommandResult(int(was_paused == self.is_paused), b"", "")
        if argv[-len(MEMBER_STATUS) :] != MEMBER_STATUS:
            return run(argv, *args, **options)
        status = MemberStatus(
            generation=self._generation,
            role=Role.LEADER if host == self.leader else Role.STANDBY,
            is_ready=bool(self.leader),
            is_paused=self.is_paused,
            position=self.rows,
        )
        return CommandResult(0, encode(status), "")

    def _converge(self) -> None:
        """Run what is published."""
        published = self.published
        if not (database := find_databases(published.services.values()).get("db")):
            return
        hosts = list(database.layout.hosts) if database.layout else [published.volume_hosts["db-data"]]
        if (generation := database.service.generation) != self._generation:
            if self._generation and self.leader and not self.is_paused:  # a leader hands over when it stops
                self._hosts.remove(self.leader)
                self.leader = self._hosts[0]
                self.commit()
            self._start_from_seed(hosts, generation)
        for number, host in enumerate(hosts if generation else (), 1):
            if host not in self._hosts:
                shutil.copytree(self.volume(self.leader), self.volume(host))  # this fails on a leftover
            (self.volume(host) / "member").write_text(f"{generation} db-{number}\n")
        self._hosts = hosts

    def _start_from_seed(self, hosts: Iterable[str], generation: int) -> None:
        seeds = {host: self.volume(host) / ".nexus-seed" for host in hosts}
        (self.leader,) = (
            h for h, seed in seeds.items() if seed.exists() and seed.read_text() == f"{generation or 'single'}\n"
        )
        seeds[self.leader].unlink()
        if self._generation:
            (self.volume(self.leader) / "member").unlink()
            (self.volume(self.leader) / "left").write_text(f"{self._generation}\n")
        self._generation, self._hosts, self.is_paused = generation, [self.leader], False
