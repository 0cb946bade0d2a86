"""Leader election and log replication among three Consul servers.

The model omits what the agents cannot observe: terms are not counted, and only a server with every committed entry can be
elected. It does include these behaviors:

- A deposed leader serves from memory until it notices.
- An entry that reached only one follower may or may not be committed later.
- A lagging follower serves stale state, and a server that has just started has empty state.

tests/e2e/failover/test_services.py checks the loss of a leader on real servers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tests.sim.scheduler import Scheduler

from .server import Done, Pending, Server
from .store import NODE_CHECK, RejectedError, Store

if TYPE_CHECKING:
    from tests.sim.network import Network


LEADER_LEASE = 0.5  # seconds without a majority after which a leader steps down
ELECTION_TIME = (1.0, 2.5)  # seconds from the loss of a leader to the next
COMMIT_TIME = (0.001, 0.004)  # seconds to replicate an entry to a majority
ENTRY_SURVIVAL_RATE = 0.5  # probability that an entry sent by a failing leader is in its successor's log


class Raft:
    """The replicated log and its leader. `committed` is called with each applied entry, in commit order."""

    def __init__(self, scheduler: Scheduler, network: Network, committed: Callable[[str, Any, Store], None]) -> None:
        self.scheduler, self.network, self._committed = scheduler, network, committed
        self.servers: dict[str, Server] = {}
        self.log: list[tuple[str, Any]] = []
        self.leader: Server | None = None  # the most recently elected
        self.committed_state = Store()  # the state after the whole log
        self.elections = 0
        self._attempt = 0  # sequence number of the scheduled election; a newer one cancels the older
        self.on_leader: Callable[[], None] = lambda: None

    def has_majority(self, server: Server) -> bool:
        reach, name = self.network.can_reach, server.name
        return 2 * sum(reach(name, other) for other in self.servers) > len(self.servers)

    def has_working_leader(self) -> bool:
        leader = self.leader
        return leader is not None and leader.is_leader and self.has_majority(leader)

    def topology_changed(self) -> None:
        """React to a server or link going down or coming up."""
        for server in self.servers.values():
            process = server.agent.process
            if server.is_leader and not process.dead and not (server is self.leader and self.has_majority(server)):
                delay = LEADER_LEASE if server is self.leader else self.scheduler.rng.uniform(0.005, LEADER_LEASE)
                self.scheduler.at(self.scheduler.now + delay, process, self._step_down_if_deposed, server)
        if self.has_working_leader():
            self._flush()
            self._catch_up()
        else:
            self.plan_election()

    def plan_election(self) -> None:
        self._attempt += 1
        attempt = self._attempt
        self.scheduler.after(self.scheduler.rng.uniform(*ELECTION_TIME), lambda: attempt == self._attempt and self._elect())

    def _step_down_if_deposed(self, server: Server) -> None:
        if server.is_leader and not (server is self.leader and self.has_majority(server)):
            self.step_down(server)

    def step_down(self, server: Server) -> None:
        server.is_leader = False
        server.session_expiries.clear()
        lost = server.pending
        if server is not self.leader:
            server.pending = []
        for entry in lost:
            entry.done(500, "leadership lost while committing log")
            entry.done = lambda *_: None
        if not self.has_working_leader():
            self.plan_election()

    def _elect(self) -> None:
        if self.has_working_leader():
            return
        reach = self.network.can_reach
        candidates = [s for s in self.servers.values() if self.has_majority(s) and s.received == len(self.log)]
        if not candidates:
            if any(self.has_majority(s) for s in self.servers.values()):
                self._catch_up()
            self.plan_election()
            return
        previous, leader = self.leader, self.scheduler.rng.choice(candidates)
        self.elections += 1
        self.leader, leader.is_leader, leader.last_commit_at, leader.contacted = leader, True, self.scheduler.now, True
        for server in self.servers.values():
            server.follows = leader if reach(leader.name, server.name) else None
        self._apply(leader)
        if previous is not None:
            pending, previous.pending = previous.pending, []
            for entry in pending:
                if previous is not leader and (not entry.reached or self.scheduler.rng.random() > ENTRY_SURVIVAL_RATE):
                    break
                self._append(entry.kind, entry.arg, entry.done if previous is leader else lambda *_: None)
        now = leader.agent.machine.clock()
        leader.session_expiries = {i: now + s.duration for i, s in leader.store.sessions.items()}  # every TTL restarts
        for session in leader.session_expiries:
            self.watch_session(session)
        self._catch_up()
        self.on_leader()
        self.topology_changed()

    def submit(self, server: Server, kind: str, arg: Any, done: Done) -> None:
        """Propose an entry on a server that considers itself the leader. `done` might never be called."""
        entry = Pending(kind, arg, done, server is self.leader and self.has_majority(server))
        server.pending.append(entry)
        at = max(self.scheduler.now + self.scheduler.rng.uniform(*COMMIT_TIME), server.last_commit_at + 1e-6)
        server.last_commit_at = at
        self.scheduler.at(at, server.agent.process, self._commit, (server, entry))

    def _commit(self, arg: tuple[Server, Pending]) -> None:
        server, entry = arg
        if entry in server.pending and server is self.leader and server.is_leader and self.has_majority(server):
            server.pending.remove(entry)
            self._append(entry.kind, entry.arg, entry.done)

    def _flush(self) -> None:
        """Commit pending entries after the leader regains its majority without an election."""
        leader = self.leader
        for entry in list(leader.pending) if leader else ():
            assert leader is not None
            self.scheduler.at(self.scheduler.now + COMMIT_TIME[1], leader.agent.process, self._commit, (leader, entry))

    def _append(self, kind: str, arg: Any, done: Done) -> None:
        leader = self.leader
        assert leader is not None
        self.log.append((kind, arg))
        rejection = self._apply_committed(kind, arg)
        for server in self.servers.values():
            if server is leader or self.network.can_reach(leader.name, server.name):
                server.received = len(self.log)
        self._apply(leader)
        self.scheduler.after(self.scheduler.rng.uniform(0.001, 0.006), self._apply_all)
        if rejection:
            done(rejection.code, rejection.text)
        else:
            done(200, self._answer(kind, arg))

    def _answer(self, kind: str, arg: Any) -> str:
        if kind == "transaction":
            return str(self.committed_state.highest_index(arg))
        return str(arg[0]) if kind == "create_session" else "true"

    def _apply_committed(self, kind: str, arg: Any) -> RejectedError | None:
        try:
            self.committed_state.apply(kind, arg)
        except RejectedError as rejection:
            return rejection
        self._committed(kind, arg, self.committed_state)
        return None

    def _apply_all(self) -> None:
        for server in self.servers.values():
            if self.network.is_up(server.name) and server.contacted:
                self._apply(server)

    def _apply(self, server: Server, until: int | None = None) -> None:
        until = server.received if until is None else until
        if server.applied >= until:
            return
        changed: set[str] = set()
        now = server.agent.machine.clock()
        for kind, arg in self.log[server.applied : until]:
            try:
                changed |= server.store.apply(kind, arg)
            except RejectedError:
                continue
            if kind == "restore":
                server.lock_delays = {}
            for key, delay in server.store.invalidated_locks:
                server.lock_delays[key] = now + delay
        server.applied = until
        server.agent.reads.wake(changed)

    def _catch_up(self) -> None:
        """Replicate to followers that are reachable again, in two steps so that they briefly serve stale state."""
        leader = self.leader
        if leader is None or not self.has_working_leader():
            return
        for server in self.servers.values():
            if self.network.can_reach(leader.name, server.name):
                if server is not leader and server.is_leader:
                    self.scheduler.after(
                        self.scheduler.rng.uniform(0.005, LEADER_LEASE), lambda s=server: self._step_down_if_deposed(s)
                    )  # type: ignore[misc]
                server.follows, server.contacted = leader, True
                if server.applied < len(self.log):
                    half = (server.applied + len(self.log)) // 2
                    self.scheduler.after(self.scheduler.rng.uniform(0.01, 0.3), lambda s=server, h=half: self._receive(s, h))  # type: ignore[misc]
                    self.scheduler.after(self.scheduler.rng.uniform(0.3, 0.6), lambda s=server: self._receive(s, None))  # type: ignore[misc]

    def _receive(self, server: Server, until: int | None) -> None:
        leader = self.leader
        if leader and self.has_working_leader() and self.network.can_reach(leader.name, server.name):
            server.received = len(self.log)
            self._apply(server, until)

    def watch_session(self, session: str) -> None:
        """Schedule the session's expiry on the leader. The timer is set again if the session was renewed."""
        leader = self.leader
        if leader is not None and session in leader.session_expiries:
            remaining = leader.session_expiries[session] - leader.agent.machine.clock()
            due = self.scheduler.now + leader.agent.machine.to_scheduler_seconds(max(0.0, remaining)) + 1e-3
            self.scheduler.at(due, leader.agent.process, self._expire, (leader, session))

    def _expire(self, arg: tuple[Server, str]) -> None:
        leader, session = arg
        if leader is not self.leader or session not in leader.session_expiries:
            return
        if leader.session_expiries[session] > leader.agent.machine.clock():
            self.watch_session(session)
        elif leader.is_leader:
            del leader.session_expiries[session]
            self.submit(leader, "end_session", session, lambda *_: None)

    def report(self, node: str, alive: bool) -> None:
        """Have the leader write a node's gossip status to the catalog."""
        if (leader := self.leader) is not None and leader.is_leader:
            self.submit(leader, "check", (node, NODE_CHECK, "passing" if alive else "critical", ""), lambda *_: None)
