"""Reads and blocking queries."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from .request import REMOTE_LATENCY, Request
from .server import Server

if TYPE_CHECKING:
    from .agent import ConsulAgent


class Reads:
    """The read path of one Consul server."""

    def __init__(self, agent: ConsulAgent) -> None:
        self._agent = agent
        self._waiting: dict[str, list[Request]] = {}  # blocking queries, by watched name

    def drop(self) -> list[Request]:
        """Remove and return all blocking queries, because the server has died."""
        dropped, self._waiting = [r for requests in self._waiting.values() for r in requests], {}
        return dropped

    def serve(self, request: Request) -> None:
        """Respond immediately, or for a blocking query, once the watched value changes or the wait expires."""
        if (server := self._agent.server) is None:
            return
        query = request.query
        watched, index, text = self._value(request.path.removeprefix("/v1/kv/"), query, server)
        min_index = int(query.get("index", 0))
        if not min_index or index > min_index or request.answered:
            self._answer_read(request, index, text)
            return
        self._waiting.setdefault(watched, []).append(request)
        if request.expires is None:
            request.expires = self._agent.scheduler.now + float(
                query["wait"].rstrip("s")
            ) * self._agent.scheduler.rng.uniform(1.0, 1.0625)
            self._agent.scheduler.at(request.expires, self._agent.process, self._expired, (watched, request))

    def serve_trees(self, request: Request) -> None:
        """Respond to a transaction of `get-tree` operations."""
        if server := self._agent.server:
            prefixes = tuple(operation["KV"]["Key"] for operation in json.loads(request.body or "[]"))
            keys = sorted(key for key in server.store.kv if key.startswith(prefixes))
            results = [{"KV": entry} for key in keys for entry in server.store.read_key(key)[1] or ()]
            self._answer_read(request, 0, json.dumps({"Results": results}))

    def _expired(self, arg: tuple[str, Request]) -> None:
        watched, request = arg
        if request in self._waiting.get(watched, ()):
            self._waiting[watched].remove(request)
            if self._agent.server:
                _, index, text = self._value(request.path.removeprefix("/v1/kv/"), request.query, self._agent.server)
                self._answer_read(request, index, text)

    def wake(self, changed: set[str]) -> None:
        for name in list(self._waiting) if "*" in changed else sorted(changed):
            if name in self._waiting:
                for request in self._waiting.pop(name):
                    self._agent.scheduler.at(self._agent.scheduler.now + 1e-4, self._agent.process, self.serve, request)

    def _answer_read(self, request: Request, index: int, text: str | None) -> None:
        if request.agent is self._agent:
            request.answer(200 if text is not None else 404, index, text or "")
        elif self._agent.network.can_reach(self._agent.name, request.agent.name):
            answer = lambda _: request.answer(200 if text is not None else 404, index, text or "")  # noqa: E731  sent later
            self._agent.scheduler.at(
                self._agent.scheduler.now + self._agent.scheduler.rng.uniform(*REMOTE_LATENCY), request.agent.process, answer
            )

    def _value(self, key: str, query: dict[str, str], server: Server) -> tuple[str, int, str | None]:
        """Return (name to watch, index of the value, JSON text or None if not found)."""
        store = server.store
        if key == "/v1/health/state/any":
            return "checks", store.checks_index, self._text("checks", store.checks_index, store.read_checks)
        if "keys" in query:
            keys = sorted(store.prefixes.get(key, ()))
            return key, store.kv_index, json.dumps(keys) if keys else None
        if "recurse" in query:
            index, value = store.read_prefix(key)
            return key, index, json.dumps(value) if value else None
        entry = store.kv.get(key)
        if entry is None:
            return key, store.kv_index, None
        return key, entry.modified, self._text(key, entry.modified, lambda: store.read_key(key))

    def _text(self, name: str, index: int, read: Any) -> str:
        json_cache = self._agent.raft.json_cache  # type: ignore[attr-defined]
        if (name, index) not in json_cache:
            if len(json_cache) > 2000:
                json_cache.clear()
            json_cache[name, index] = json.dumps(read()[1])
        text: str = json_cache[name, index]
        return text
