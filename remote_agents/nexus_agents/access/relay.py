"""Serve Consul's HTTP API to a deploy key, as if its application were the only one.

No request is forwarded. Each is parsed, checked against the current list of keys, and answered from the gate's own
requests: `visibility` decides what a read returns, and `writes` what a write stores.
"""

from __future__ import annotations

import base64
import json
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qsl, unquote

from ..common import runtime
from ..common.consul import ConsulError
from ..protocol import keys
from ..protocol.access import Greeting, Refused, key_holder, session_name
from ..protocol.codec import ProtocolError, encode, from_data, parse_json, short_text, to_data
from ..protocol.locks import LockHolder
from ..protocol.view import KvEntry, KvView
from . import journal, limits, writes
from .caller import Caller, find_key, read_with_keys
from .scope import SCOPE_INPUTS, build_scope
from .services import read_cluster_lock
from .visibility import OWNERSHIP_INPUTS, find_own, visible_entries
from .writes import Conflict, Write

_MAX_BODY_BYTES = 1 << 20
_MAX_OPERATIONS = 56  # Consul allows 64, of which the gate needs some
_SESSION_ID = re.compile("[0-9a-f-]{36}")
_KEY = re.compile(r"[\w./-]{0,300}", re.ASCII)
_SESSION = {"TTL": "25s", "Behavior": "delete", "LockDelay": "1ms", "Checks": [], "NodeChecks": []}  # like an operator's
_WATCH_SECONDS = 5
_MALFORMED = (ProtocolError, AttributeError, LookupError, TypeError, ValueError)


@dataclass(frozen=True, slots=True)
class Response:
    """A response whose body is `data` as JSON. `index` is its X-Consul-Index."""

    data: Any = None
    status: int = HTTPStatus.OK
    index: int = 1


def greet(caller: Caller, _: None) -> int:
    """Bring the application's scope up to date, and print the `Greeting`. Only a manager's token allows this."""
    values = read_with_keys(caller.consul, keys.CLUSTER_OUTLINE, *SCOPE_INPUTS)
    if (outline := values.get(keys.CLUSTER_OUTLINE)) is None:
        raise Refused("this host is not a manager, or an operator has yet to run inv deploy --hosts all")
    scope = build_scope(KvView(visible_entries(values, find_own(caller.app, values))), values)
    if encode(scope) != encode(replace(caller.scope, at=0.0)):
        caller.consul.put(f"/v1/kv/{keys.KEY_SCOPES.of(caller.app)}", to_data(replace(scope, at=runtime.wall_time())))
    print(encode(Greeting(key=caller.key.name, app=caller.app, host=caller.host, cluster=outline)).decode())
    return 0


def serve(caller: Caller, _: None) -> int:
    """Answer the HTTP requests on stdin until it ends."""
    sys.stdout.buffer.write(b"+")  # like the operator's relay, once it has connected
    sys.stdout.buffer.flush()
    _Handler(Relay(caller))
    return 0


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def __init__(self, relay: Relay) -> None:
        self._relay, self.rfile, self.wfile = relay, sys.stdin.buffer, sys.stdout.buffer  # type: ignore[assignment]
        self.handle()

    def log_message(self, *_: object) -> None:
        """Log nothing, because stderr belongs to the key."""

    def _respond(self) -> None:
        size = self.headers.get("Content-Length", "0")
        is_valid = (
            re.fullmatch("[0-9]{1,9}", size) and int(size) <= _MAX_BODY_BYTES and "Transfer-Encoding" not in self.headers
        )
        if is_valid and len(body := self.rfile.read(int(size))) == int(size):
            response = self._relay.respond(self.command, self.path, body)
        else:
            response, self.close_connection = Response("the request is truncated or too large", HTTPStatus.BAD_REQUEST), True
        is_text = isinstance(response.data, str) and response.status != HTTPStatus.OK
        content = (short_text(response.data) if is_text else json.dumps(response.data)).encode()
        self.send_response_only(response.status)
        self.send_header("X-Consul-Index", str(response.index))
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_DELETE = _respond  # noqa: N815


class Relay:
    """The requests of one key."""

    def __init__(self, caller: Caller) -> None:
        self._key, self._consul = caller.key, caller.consul

    def respond(self, method: str, target: str, body: bytes) -> Response:
        """Return the response to a request."""
        path, _, query = target.partition("?")
        try:
            return self._route(method, unquote(path), dict(parse_qsl(query, keep_blank_values=True)), body)
        except Refused as refusal:
            if isinstance(refusal.__cause__, ConsulError):  # with this status, the client waits for an election
                return Response(str(refusal), HTTPStatus.INTERNAL_SERVER_ERROR)
            journal.write("nexus-gate", f"refused {self._key.name}: {short_text(str(refusal))!r}")
            return Response(str(refusal), HTTPStatus.FORBIDDEN)
        except ConsulError:  # its message could quote any key
            return Response("Consul has no leader or does not respond", HTTPStatus.INTERNAL_SERVER_ERROR)
        except _MALFORMED:
            return Response("the request is invalid", HTTPStatus.BAD_REQUEST)

    def _route(self, method: str, path: str, query: Mapping[str, str], body: bytes) -> Response:
        if (method, path) == ("PUT", "/v1/txn"):
            return self._transact([operation["KV"] for operation in parse_json(body)])
        if (key := path.removeprefix("/v1/kv/")) != path and _KEY.fullmatch(key):
            if method == "GET":
                return self._get(key, query)
            if method == "PUT" and "acquire" in query:
                return Response(self._acquire(key, query["acquire"], body))
            if "recurse" not in query and "release" not in query:
                index = int(query["cas"]) if "cas" in query else None
                return Response(self._write([Write(key, body and parse_json(body), index, method == "DELETE")]))
        self._read()
        if method == "PUT" and path.startswith("/v1/session/"):
            return self._change_session(*path.removeprefix("/v1/session/").partition("/")[::2])
        if method == "GET" and path in _HOST_QUERIES:
            return Response(_HOST_QUERIES[path](self._consul.get(path)[1]))
        raise Refused("an operator is needed for this request")

    def _read(self, *prefixes: str) -> KvView:
        """Read these prefixes as they are stored. Raises Refused if the key has been removed."""
        values = read_with_keys(self._consul, *dict.fromkeys(prefixes))
        if find_key(values, self._key.login).app != self._key.app:
            raise Refused("this deploy key has been removed")
        return values

    def _read_visible(self, prefixes: Sequence[str]) -> list[KvEntry]:
        if not all(_KEY.fullmatch(prefix) and prefix.startswith(keys.ROOT) for prefix in prefixes):
            raise Refused("an operator is needed to read these keys")
        values = self._read(*OWNERSHIP_INPUTS, *prefixes)
        selected = [key for key in values if key.startswith(tuple(prefixes))]
        return visible_entries(values, find_own(self._key.app, values), selected)

    def _get(self, key: str, query: Mapping[str, str]) -> Response:
        index = 1  # that of any other prefix would reveal whether it has hidden keys
        if key == keys.EVENTS:
            wait = f"&index={int(query['index'])}&wait={_WATCH_SECONDS}s" if "index" in query else ""
            index = self._consul.get(f"/v1/kv/{key}?keys{wait}", timeout=2 * _WATCH_SECONDS)[0]
        is_prefix = "recurse" in query or "keys" in query
        entries = [entry for entry in self._read_visible([key]) if is_prefix or entry.key == key]
        found = [entry.key if "keys" in query else _to_api(entry) for entry in entries]
        return Response(found or None, HTTPStatus.OK if found else HTTPStatus.NOT_FOUND, index)

    def _transact(self, operations: Sequence[Mapping[str, Any]]) -> Response:
        if not 0 < len(operations) <= _MAX_OPERATIONS:
            raise ValueError("too many operations")
        if all(operation["Verb"] == "get-tree" for operation in operations):
            entries = self._read_visible([operation["Key"] for operation in operations])
            return Response({"Results": [{"KV": _to_api(entry)} for entry in entries]})
        fences = [operation["Session"] for operation in operations if operation["Verb"] == "check-session"]
        requested = [_parse_write(operation) for operation in operations if operation["Verb"] != "check-session"]
        if self._write(requested, fences):
            return Response({"Results": []})
        return Response("a key has changed, or the lock was lost", HTTPStatus.CONFLICT)

    def _write(self, requested: Sequence[Write], fences: Sequence[str] = ()) -> bool:
        """Store what `writes` decides, with its audit record. Returns False if a key has changed or a fence fails."""
        values = self._read(*writes.WRITE_INPUTS)
        own = KvView(visible_entries(values, find_own(self._key.app, values)))
        state = writes.State(
            key=self._key, everything=values, own=own, lock=self._held_lock(values), now=runtime.wall_time()
        )
        if any(session != state.lock for session in fences):
            return False
        try:
            decision, record = writes.decide(requested, state), None
            if decision.changes:
                existing = self._consul.get(f"/v1/kv/{keys.AUDIT}?keys")[1] or ()
                record = writes.add_audit_record(decision, state, existing)
            self._consul.transact(decision.operations)
        except Conflict:
            return False
        except ConsulError as error:
            if error.code == HTTPStatus.CONFLICT:
                return False
            raise
        if record:
            journal.write(journal.AUDIT_TAG, f"{record['operator']}  {record['command']}")
        return True

    def _held_lock(self, values: KvView) -> str:
        """Return the session with which the key holds its application's lock, or an empty string.

        A deploy must give way if the cluster lock was already held when it took its own. The gate does not rely on that.
        """
        key = keys.APPLICATION_LOCKS.of(self._key.app)
        session, holder = values.entry(key).session, values.get(key)
        if not (holder and self._owns(session)) or (holder.id and holder.id == read_cluster_lock().get("id")):
            return ""
        return session

    def _acquire(self, key: str, session: str, body: bytes) -> bool:
        self._read()
        if key != keys.APPLICATION_LOCKS.of(self._key.app) or not self._owns(session):
            raise Refused(f"a deploy key can take only the lock of application {self._key.app}")
        claimed = from_data(LockHolder, parse_json(body))
        holder = replace(
            claimed,
            id=read_cluster_lock().get("id", ""),  # for `_held_lock`
            owner=key_holder(self._key.name),
            operation=_printable(claimed.operation),
            origin=_printable(claimed.origin),
            changes_volumes=False,
        )
        return bool(self._consul.put(f"/v1/kv/{key}?acquire={session}", to_data(holder)))

    def _owns(self, session: str) -> bool:
        found = self._consul.get(f"/v1/session/info/{session}?consistent")[1] if _SESSION_ID.fullmatch(session) else None
        return any(each["Name"] == session_name(self._key) for each in found or ())

    def _change_session(self, verb: str, session: str) -> Response:
        if verb == "create":
            name = session_name(self._key)
            if sum(each["Name"] == name for each in self._consul.get("/v1/session/list")[1] or ()) >= limits.MAX_SESSIONS:
                raise Refused(f"a deploy key may run {limits.MAX_SESSIONS} deploys at a time")
            return Response(self._consul.put("/v1/session/create", {**_SESSION, "Name": name}))
        if verb not in ("renew", "destroy") or not self._owns(session):
            return Response("the session was not found", HTTPStatus.NOT_FOUND)
        self._consul.put(f"/v1/session/{verb}/{session}")
        return Response([{"ID": session}] if verb == "renew" else True)


# The queries about the hosts, each with the part of Consul's response that a key gets.
_HOST_QUERIES: Mapping[str, Callable[[Any], Any]] = {
    "/v1/status/leader": lambda leader: leader,
    "/v1/health/state/any": lambda checks: [
        {name: check[name] for name in ("Node", "CheckID", "Status")} for check in checks if check["CheckID"] == "serfHealth"
    ],
    "/v1/agent/members": lambda members: [
        {"Name": member["Name"], "Status": member["Status"], "Tags": {"role": member["Tags"].get("role")}}
        for member in members
    ],
}


def _parse_write(operation: Mapping[str, Any]) -> Write:
    verb, key = operation["Verb"], operation["Key"]
    if verb not in ("set", "cas", "delete") or not _KEY.fullmatch(key):
        raise Refused("an operator is needed for this request")
    if verb == "delete":
        return Write(key, is_deletion=True)
    return Write(key, parse_json(base64.b64decode(operation["Value"])), int(operation["Index"]) if verb == "cas" else None)


def _to_api(entry: KvEntry) -> dict[str, Any]:
    """Return an entry in the format of Consul's API."""
    value = base64.b64encode(entry.value).decode()
    return {
        "Key": entry.key,
        "Value": value,
        "ModifyIndex": entry.index,
        "CreateIndex": entry.create_index,
        "Session": entry.session,
    }


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, text[:200]))
