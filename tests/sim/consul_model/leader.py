"""Requests that the Raft leader handles."""

from __future__ import annotations

import base64
import json
from typing import TYPE_CHECKING, Any

from .request import REMOTE_LATENCY, Request
from .server import Server
from .store import Session

if TYPE_CHECKING:
    from .agent import ConsulAgent


class LeaderHandler:
    """The part of a Consul server that serves consistent reads, renews sessions and turns writes into log entries."""

    def __init__(self, agent: ConsulAgent) -> None:
        self._agent = agent

    def serve(self, request: Request, server: Server) -> None:
        raft = self._agent.raft
        if request.method == "GET" or "consistent" in request.query:
            if "consistent" in request.query and not (server is raft.leader and raft.has_majority(server)):
                request.answer(500, 0, "leadership lost")
            elif request.path == "/v1/txn":
                self._agent.reads.serve_trees(request)
            else:
                self._agent.reads.serve(request)
        elif request.path.startswith("/v1/session/renew/"):
            self._renew(request, server)
        elif (entry := self._entry(request, server)) is not None:
            raft.submit(server, *entry, lambda code, text: self._written(request, entry, code, text))

    def _renew(self, request: Request, server: Server) -> None:
        """Renew a session in memory, without a quorum. This follows Consul's source; no test verifies it."""
        session = request.path.rsplit("/", 1)[1]
        if session not in server.store.sessions:
            request.answer(404, 0, "")
            return
        server.session_expiries[session] = self._agent.machine.clock() + server.store.sessions[session].duration
        request.answer(200, 0, "[]")

    def _entry(self, request: Request, server: Server) -> tuple[str, Any] | None:
        """Convert a write to a log entry. Return None if the leader rejects it immediately."""
        path, body = request.path, request.body
        if request.method == "OWN":
            return None if request.answered else (path, body)  # an internal write is canceled when it times out
        if path == "/v1/txn":
            operations = [o["KV"] for o in json.loads(body or "[]")]
            if any(o["Verb"] == "lock" and server.is_lock_delayed(o["Key"]) for o in operations):
                request.answer(409, 0, "due to lock delay")
                return None
            return "transaction", operations
        if path == "/v1/session/create":
            definition = json.loads(body or "{}")
            checks = (*definition["NodeChecks"], *(c["ID"] for c in definition["ServiceChecks"]))
            lock_delay, ttl = (float(definition[key].rstrip("s")) for key in ("LockDelay", "TTL"))
            session = Session(request.agent.name, checks, lock_delay, 2 * ttl)
            return "create_session", (f"{self._agent.scheduler.rng.getrandbits(48):012x}", session)
        if path.startswith("/v1/session/destroy/"):
            return "end_session", path.rsplit("/", 1)[1]
        key = path.removeprefix("/v1/kv/")
        if "release" in request.query:
            return "release", (key, request.query["release"])
        return "put", (key, _base64(body or ""))

    def _written(self, request: Request, entry: tuple[str, Any], code: int, text: str) -> None:
        kind, arg = entry
        server = self._agent.server
        if kind == "create_session" and code == 200 and server:
            server.session_expiries[arg[0]] = self._agent.machine.clock() + arg[1].duration
            self._agent.raft.watch_session(arg[0])
            text = json.dumps({"ID": arg[0]})
        elif kind == "transaction" and code == 200:
            text = f'{{"Results": [{{"KV": {{"ModifyIndex": {text}}}}}]}}'
        agent, scheduler = self._agent, self._agent.scheduler
        if (
            not agent.network.can_reach(agent.name, request.agent.name)
            or scheduler.rng.random() < agent.network.response_loss_rate
        ):
            return
        latency = scheduler.rng.uniform(*REMOTE_LATENCY) if request.agent is not agent else 0.0
        scheduler.at(scheduler.now + latency, request.agent.process, lambda _: request.answer(code, 0, text))


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
