"""The replicated state of a Consul server (keys, sessions and checks), and how log entries change it.

Every server applies the same entries in the same order, so applying one never uses a clock or randomness. Each rule is
also tested against a real Consul server, in test_consul_model.py unless its docstring names another source.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

NODE_CHECK = "serfHealth"


class Entry(NamedTuple):
    """A KV entry. `value` is base64, and `session` is the lock holder, if any."""

    value: str
    session: str | None
    created: int
    modified: int

    def decoded(self) -> Any:
        return json.loads(base64.b64decode(self.value)) if self.value else None


class Check(NamedTuple):
    status: str
    service: str
    modified: int


@dataclass(frozen=True, slots=True)
class Session:
    node: str
    checks: tuple[str, ...]
    lock_delay: float  # seconds
    duration: float  # seconds until it expires without a renewal: twice its TTL


class RejectedError(Exception):
    """A precondition of a log entry failed. `code` is the HTTP status."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code, self.text = code, text

    def for_operation(self, number: int) -> RejectedError:
        """Return this error in the format of a transaction response, which identifies the failed operation."""
        return RejectedError(self.code, json.dumps({"Results": None, "Errors": [{"OpIndex": number, "What": self.text}]}))


def key_prefix(key: str) -> str:
    """Return the prefix that agents watch for a key, for example `nexus/report/` for `nexus/report/w1/state`."""
    return "/".join(key.split("/")[:2]) + "/"


class Store:
    """The state machine of one server."""

    def __init__(self) -> None:
        self.index = 10
        self.kv: dict[str, Entry] = {}
        self.sessions: dict[str, Session] = {}
        self.checks: dict[tuple[str, str], Check] = {}
        self.prefixes: dict[str, set[str]] = {}
        self.deleted: dict[str, int] = {}  # prefix -> index of its last deletion
        self.kv_index, self.checks_index = 1, 1
        self.invalidated_locks: list[
            tuple[str, float]
        ] = []  # (key, lock-delay) of the locks that the last entry invalidated

    def copy(self) -> Store:
        other = Store()
        other.__dict__.update({k: dict(v) if isinstance(v, dict) else v for k, v in self.__dict__.items()})
        other.prefixes = {k: set(v) for k, v in self.prefixes.items()}
        return other

    def apply(self, kind: str, arg: Any) -> set[str]:
        """Apply one log entry and return the names of what changed: keys, prefixes, `checks`, or `*` for everything.

        Raises:
            RejectedError: The entry was rejected. Only the index has changed.
        """
        self.index += 1
        self.invalidated_locks = []
        changed: set[str] = getattr(self, f"_{kind}")(arg)
        return changed

    def _set(self, key: str, value: str, session: str | None) -> set[str]:
        """Set a key. Writing an identical value changes nothing, not even the index."""
        old = self.kv.get(key)
        if old is not None and (old.value, old.session) == (value, session):
            return set()
        self.kv[key] = Entry(value, session, old.created if old else self.index, self.index)
        name = key_prefix(key)
        self.prefixes.setdefault(name, set()).add(key)
        self.kv_index = self.index
        return {key, name}

    def _delete(self, key: str) -> set[str]:
        """Delete a key. Per Consul's documentation, the tombstone advances the index of its prefix."""
        if self.kv.pop(key, None) is None:
            return set()
        name = key_prefix(key)
        self.prefixes[name].discard(key)
        self.kv_index = self.deleted[name] = self.index
        return {key, name}

    def _put(self, arg: tuple[str, str]) -> set[str]:
        """Apply a plain PUT, which ignores a lock and leaves it in place."""
        key, value = arg
        old = self.kv.get(key)
        return self._set(key, value, old.session if old else None)

    def _release(self, arg: tuple[str, str]) -> set[str]:
        """Release a lock without a lock-delay. A release by another session has no effect."""
        key, session = arg
        old = self.kv.get(key)
        if old is None or old.session != session:
            return set()
        return self._set(key, old.value, None)

    def _transaction(self, operations: list[Mapping[str, Any]]) -> set[str]:
        """Apply operations atomically. Later operations see the effects of earlier ones."""
        originals, changed = {}, set[str]()
        try:
            for number, operation in enumerate(operations):  # noqa: B007  used in the except clause
                key = operation["Key"]
                originals.setdefault(key, self.kv.get(key))
                changed |= self._operate(key, operation)
        except RejectedError as rejection:
            for key, old in originals.items():
                if old is None:
                    self.kv.pop(key, None)
                    self.prefixes.get(key_prefix(key), set()).discard(key)
                else:
                    self.kv[key] = old
                    self.prefixes[key_prefix(key)].add(key)
            raise rejection.for_operation(number) from None
        return changed

    def highest_index(self, operations: list[Mapping[str, Any]]) -> int:
        """Return the highest modify index of the transaction's keys, as reported in its response."""
        return max((self.kv[o["Key"]].modified for o in operations if o["Key"] in self.kv), default=0)

    def _operate(self, key: str, operation: Mapping[str, Any]) -> set[str]:
        verb, old = operation["Verb"], self.kv.get(key)
        holder = old.session if old else None
        if verb == "check-session":
            if holder != operation["Session"]:
                raise RejectedError(409, "failed session check")
            return set()
        if verb == "lock":
            if operation["Session"] not in self.sessions:
                raise RejectedError(409, "invalid session")
            if holder not in (None, operation["Session"]):
                raise RejectedError(409, "lock is already held")
            return self._set(key, operation["Value"], operation["Session"])
        if verb == "unlock":
            if holder != operation["Session"]:
                raise RejectedError(409, "lock isn't held, or is held by another session")
            return self._set(key, operation["Value"], None)
        if verb in ("cas", "check-index") and (old.modified if old else 0) != operation["Index"]:
            raise RejectedError(409, "index is stale")
        if verb == "check-index":
            return set()
        if verb in ("set", "cas"):
            return self._set(key, operation["Value"], holder)
        if verb == "delete":
            return self._delete(key)
        raise AssertionError(f"no rule for the verb {verb}")

    def _create_session(self, arg: tuple[str, Session]) -> set[str]:
        """Create a session, unless one of its checks is critical or unknown."""
        session_id, session = arg
        for check in session.checks:
            if (known := self.checks.get((session.node, check))) is None or known.status != "passing":
                raise RejectedError(500, f"check {check} is missing or critical")
        self.sessions[session_id] = session
        return set()

    def _end_session(self, session_id: str) -> set[str]:
        """Invalidate a session. Its locks are released and cannot be acquired during the lock-delay."""
        session = self.sessions.pop(session_id, None)
        if session is None:
            return set()
        changed = set[str]()
        for key in [k for k, e in self.kv.items() if e.session == session_id]:
            changed |= self._set(key, self.kv[key].value, None)
            self.invalidated_locks.append((key, session.lock_delay))
        return changed

    def _check(self, arg: tuple[str, str, str, str]) -> set[str]:
        """Update a check. If it becomes critical, the same entry invalidates the sessions that depend on it."""
        node, check, status, service = arg
        old = self.checks.get((node, check))
        if old and (old.status, old.service) == (status, service):
            return set()
        self.checks[node, check] = Check(status, service, self.index)
        self.checks_index = self.index
        changed = {"checks"}
        if status != "passing":
            for session_id in [i for i, s in self.sessions.items() if s.node == node and check in s.checks]:
                changed |= self._end_session(session_id)
        return changed

    def _restore(self, snapshot: Store) -> set[str]:
        """Restore a snapshot. As observed on a real cluster, old locks and indexes return and lock-delays are cleared."""
        index = self.index
        self.__dict__.update(snapshot.copy().__dict__)
        self.index = index
        self.invalidated_locks = []
        return {"*"}

    def read_key(self, key: str) -> tuple[int, list[dict[str, Any]] | None]:
        """Return (index, entries) for a key. A missing key has the index of the latest change to any key."""
        entry = self.kv.get(key)
        return (entry.modified, [_entry_json(key, entry)]) if entry else (self.kv_index, None)

    def read_prefix(self, prefix: str) -> tuple[int, list[dict[str, Any]] | None]:
        matching = sorted(self.prefixes.get(prefix, ()))
        if not matching:
            return self.kv_index, None
        return max(self.deleted.get(prefix, 0), *(self.kv[k].modified for k in matching)), [
            _entry_json(k, self.kv[k]) for k in matching
        ]

    def read_checks(self) -> tuple[int, list[dict[str, Any]]]:
        return self.checks_index, [
            {"Node": node, "CheckID": check, "Status": c.status, "ServiceID": c.service}
            for (node, check), c in self.checks.items()
        ]


def _entry_json(key: str, entry: Entry) -> dict[str, Any]:
    fields = {"Key": key, "Value": entry.value, "ModifyIndex": entry.modified}
    return {**fields, "Session": entry.session} if entry.session else fields
