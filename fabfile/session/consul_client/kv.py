"""Read and write Consul's KV store. No other module on the operator's side does.

Values are written from protocol messages. Hosts can write keys too, so names and values that are read are untrusted.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from nexus_agents.protocol.codec import encode, to_data
from nexus_agents.protocol.rows import Key
from nexus_agents.protocol.view import KvEntry, KvView

from ...common.errors import HostError, parsing_host_data
from ..ssh.remote import Remote
from .api import Consul, ConsulApiError, query_first_server

_WATCH_WAIT = "5s"  # shorter than the READ_TIMEOUT of the connection


class KvConflictError(HostError):
    """Consul rolled back a transaction, normally because a key has changed since it was read."""


@dataclass(frozen=True, slots=True)
class Put:
    """A write in a transaction. `index` has the same meaning as in `KvStore.put`."""

    key: str
    message: object
    index: int | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    """A deletion in a transaction. The key does not have to exist."""

    key: str


@dataclass(frozen=True, slots=True)
class CheckSession:
    """A condition in a transaction: the session still holds the key as a lock."""

    key: str
    session: str


class KvStore:
    """Typed operations on the KV store. Each raises HostError if no server completes it.

    An operation that fails is repeated on the next server. If only its response was lost, a compare-and-set therefore
    reports a conflict although it was applied.

    Args:
        managers: The managers to try in turn, starting with the last one that responded; or the only client to use.
        stale: Read a server's local copy, which needs no Raft leader. By default, reads are consistent.
    """

    def __init__(self, managers: Iterable[Remote] | Consul, *, stale: bool = False) -> None:
        self._managers = managers if isinstance(managers, Consul) else list(managers)
        self._consistency = "stale" if stale else "consistent"

    def read[T](self, key: Key[T]) -> T | None:
        """Return a key's value, as `KvView.get` does."""
        return self.view(key).get(key)

    def view(self, key: str) -> KvView:
        """Return a view of one key, for a caller that needs more than `read` returns, such as the index."""
        entry = self.get(key)
        return KvView([entry] if entry.exists else [])

    def get(self, key: str) -> KvEntry:
        """Return the entry of a key, which is empty if the key does not exist."""
        return self._get(key, lambda found: _parse_entry(found) if found else KvEntry(key))[1]

    def get_prefix(self, prefix: str) -> KvView:
        """Return a view of the entries whose keys start with `prefix`."""
        return self._get(prefix, _parse_entries, recurse=True)[1]

    def get_prefixes(self, prefixes: Iterable[str]) -> KvView:
        """Return a view of the entries under up to 64 prefixes, as of one moment."""
        operations = [{"KV": {"Verb": "get-tree", "Key": prefix}} for prefix in prefixes]

        def request(consul: Consul) -> KvView:
            # py-consul's `txn.put` has no consistency mode.
            results = consul.request("PUT", f"/v1/txn?{self._consistency}", operations)["Results"] or ()
            return _parse_entries({**r["KV"], "Value": base64.b64decode(r["KV"]["Value"] or "")} for r in results)

        return self._call(request, waits_for_election=True)

    def list_keys(self, prefix: str) -> list[str]:
        """Return the keys that start with `prefix`, without reading their values."""
        return next(self.watch_keys(prefix))

    def watch_prefix(self, prefix: str) -> Iterator[KvView]:
        """Yield the result of `get_prefix` immediately, after every change, and at least every few seconds."""
        return self._watch(prefix, _parse_entries, recurse=True)

    def watch_keys(self, prefix: str) -> Iterator[list[str]]:
        """Yield the result of `list_keys` immediately, after every change, and at least every few seconds."""
        return self._watch(prefix, lambda found: [key for key in found or () if key.startswith(prefix)], keys=True)

    def put(self, key: str, message: object, *, index: int | None = None) -> bool:
        """Store a message or a JSON value, and return whether it was stored.

        Args:
            index: Compare-and-set: write only if this is still the entry's index. 0 only creates the key.
        """
        value = json.dumps(to_data(message))  # unsorted, because a rolling operation resumes in the order of its hosts
        return self._call(lambda consul: _expect(bool, consul.kv.put(key, value, cas=index)))

    def acquire(self, key: str, message: object, session: str) -> bool:
        """Store a message and lock its key, unless another session holds it. Return whether `session` holds it now."""
        return self._call(lambda consul: _expect(bool, consul.kv.put(key, encode(message), acquire=session)))

    def delete(self, key: str, *, index: int | None = None) -> None:
        """Delete a key if it exists. With `index`, an entry that has changed since it was read is kept."""
        self._call(lambda consul: _expect(bool, consul.kv.delete(key, cas=index)))

    def delete_prefix(self, prefix: str) -> None:
        """Delete all keys that start with `prefix`."""
        self._call(lambda consul: _expect(bool, consul.kv.delete(prefix, recurse=True)))

    def transact(self, operations: Iterable[Put | Delete | CheckSession]) -> None:
        """Apply all operations or none. Consul allows 64 of them, and 512 KiB in total.

        Raises:
            KvConflictError: The index of a `Put` does not match, or a `CheckSession` fails.
        """
        payload = [{"KV": _encode_operation(operation)} for operation in operations]

        def request(consul: Consul) -> ConsulApiError | None:
            try:
                _expect(dict, consul.txn.put(payload))  # py-consul passes no token here, but our HTTP client adds it
            except ConsulApiError as error:
                if error.code != HTTPStatus.CONFLICT:
                    raise
                return error  # every other server would reject it too
            return None

        if conflict := self._call(request):
            raise KvConflictError(conflict.host, conflict.reason, conflict.hint)

    def _get[T](self, key: str, parse: Callable[[Any], T], **options: Any) -> tuple[str, T]:
        """Return the index for a blocking query, and the parsed result of py-consul's `kv.get`."""

        def request(consul: Consul) -> tuple[str, T]:
            index, found = consul.kv.get(key, consistency=self._consistency, **options)
            return index, parse(found)

        return self._call(request, waits_for_election=True)

    def _watch[T](self, prefix: str, parse: Callable[[Any], T], **options: Any) -> Iterator[T]:
        index = None
        while True:
            index, result = self._get(prefix, parse, index=index, wait=_WATCH_WAIT, **options)
            yield result

    def _call[T](self, request: Callable[[Consul], T], *, waits_for_election: bool = False) -> T:
        if isinstance(self._managers, Consul):
            with parsing_host_data(self._managers.host, "Consul's state"):
                return request(self._managers)
        host, result = query_first_server(
            self._managers, lambda consul: (consul.host, request(consul)), waits_for_election=waits_for_election
        )
        self._managers = sorted(self._managers, key=lambda remote: remote.host.name != host)
        return result


def _parse_entry(fields: Mapping[str, Any]) -> KvEntry:
    return KvEntry(
        key=str(fields["Key"]),
        value=fields["Value"] or b"",
        index=int(fields["ModifyIndex"]),
        create_index=int(fields["CreateIndex"]),
        session=str(fields.get("Session") or ""),
    )


def _parse_entries(found: Iterable[Mapping[str, Any]] | None) -> KvView:
    return KvView(map(_parse_entry, found or ()))


def _encode_operation(operation: Put | Delete | CheckSession) -> dict[str, object]:
    if isinstance(operation, CheckSession):
        return {"Verb": "check-session", "Key": operation.key, "Session": operation.session}
    if isinstance(operation, Delete):
        return {"Verb": "delete", "Key": operation.key}
    fields = {"Key": operation.key, "Value": base64.b64encode(encode(operation.message)).decode()}
    return {"Verb": "set", **fields} if operation.index is None else {"Verb": "cas", "Index": operation.index, **fields}


def _expect[T](result_type: type[T], result: object) -> T:
    """Check the response to a write, because py-consul returns None for status 404 instead of raising."""
    if not isinstance(result, result_type):
        raise TypeError("the write was not acknowledged")
    return result
