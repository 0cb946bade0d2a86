"""Call Consul's HTTP API with py-consul over SSH.

Requests go through an SSH channel to the agent's Unix socket, so no port is opened on the operator's machine. Unlike plain
py-consul 1.8, this client sends its token with every call and ignores CONSUL_HTTP_TOKEN in the operator's environment.
"""

from __future__ import annotations

import http.client
import json
import urllib.parse
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from typing import Any

from consul import ConsulException
from consul.base import Consul as BaseConsul
from consul.base import HTTPClient as BaseClient
from consul.base import Response

from ...common.errors import HostError, parsing_host_data
from ...common.polling import Attempts
from ..ssh.remote import Remote

_ELECTION_TIMEOUT = 6.0  # seconds; less than the 7 s for which a server that knows of no leader holds a request itself
_ELECTION_INTERVAL = 0.25  # seconds
_STATUS_ALIVE, STATUS_LEFT = 1, 3  # Serf member status


class ConsulApiError(HostError, ConsulException):  # type: ignore[misc]
    """Consul returned a status other than 200, for example because there is no leader or the token is unknown."""

    def __init__(self, host: str, path: str, code: int, body: str) -> None:
        super().__init__(host, f"Consul rejected {path.partition('?')[0]}: {code} {body.strip()}".rstrip(), "inv status")
        self.code = code
        self.body = body


class _SshHttpClient(BaseClient):  # type: ignore[misc]
    """An HTTP client for py-consul that uses the host's SSH connection."""

    def __init__(self, remote: Remote, token: str | None) -> None:
        super().__init__()
        self._remote = remote
        self._token = token

    def _request(
        self, method: str, path: str, params: Any, data: str | bytes, headers: Mapping[str, str] | None
    ) -> Response:
        # The path may contain a key name from a host, so a `?` in it must not start the query.
        query = urllib.parse.quote(params, safe="/:&=") if isinstance(params, str) else urllib.parse.urlencode(params or ())
        target = urllib.parse.quote(path, safe="/:") + (f"?{query}" if query else "")
        all_headers = {**(headers or {}), **({"X-Consul-Token": self._token} if self._token else {})}
        try:
            response = self._remote.http.request(method, target, data or None, all_headers)
        except (OSError, http.client.HTTPException) as error:
            raise HostError(
                self._remote.host.name,
                f"Consul's API is unreachable ({str(error) or type(error).__name__})",
                "inv status; on the host: systemctl status consul",
            ) from error
        return Response(response.status, dict(response.headers), response.body.decode("utf-8", "replace"))

    def _call(self, callback: Any, path: str, response: Response) -> Any:
        """Decode the response. py-consul's errors have no host or hint, so convert them to HostError."""
        try:
            with parsing_host_data(self._remote.host.name, f"Consul's response to {path}"):
                return callback(response)
        except ConsulApiError:
            raise
        except ConsulException as error:
            host = self._remote.host.name
            if response.code in (200, 404):
                raise HostError(host, f"Consul's response to {path} cannot be read: {error}", "inv status") from None
            raise ConsulApiError(host, path, response.code, response.body) from None

    # py-consul passes `raw` only for snapshots, which do not use this client.
    def get(self, callback: Any, path: str, params: Any = None, headers: Any = None, raw: bool = False) -> Any:  # noqa: ARG002
        return self._call(callback, path, self._request("GET", path, params, b"", headers))

    def put(self, callback: Any, path: str, params: Any = None, data: Any = "", headers: Any = None) -> Any:
        return self._call(callback, path, self._request("PUT", path, params, data, headers))

    def post(self, callback: Any, path: str, params: Any = None, data: Any = "", headers: Any = None) -> Any:
        return self._call(callback, path, self._request("POST", path, params, data, headers))

    def delete(self, callback: Any, path: str, params: Any = None, data: Any = "", headers: Any = None) -> Any:
        return self._call(callback, path, self._request("DELETE", path, params, data, headers))

    def close(self) -> None:
        """Do nothing: the Remote owns the connections."""


class Consul(BaseConsul):  # type: ignore[misc]
    """The py-consul API (`health`, `agent`, …) for the agent on one host. Use `KvStore` for keys and transactions.

    Reads use consistent mode, because a newly started leader serves other reads while it is still replaying its log.
    """

    def __init__(self, remote: Remote, token: str | None = "") -> None:
        """Create a client. `token` defaults to the token of `remote`; pass None to send no token."""
        token = remote.token if token == "" else token
        self._remote = remote
        self._token = token
        # Pass every argument: py-consul fills in missing ones from the CONSUL_HTTP_* environment variables.
        super().__init__("localhost", 80, token, "http", consistency="consistent", verify=True)
        self.token = token

    @property
    def host(self) -> str:
        """The name of the host that receives the requests."""
        return str(self._remote.host.name)

    def http_connect(self, *_: Any, **__: Any) -> _SshHttpClient:
        return _SshHttpClient(self._remote, self._token)

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Call an endpoint that py-consul does not support correctly.

        Returns:
            The decoded JSON response, or None if the body is empty.

        Raises:
            ConsulApiError: The status is not 200.
            HostError: Consul is unreachable.
        """

        def decode(response: Response) -> Any:
            if response.code != 200:
                raise ConsulApiError(self.host, path, response.code, response.body)
            return json.loads(response.body) if response.body.strip() else None

        kwargs = {} if method == "GET" else {"data": json.dumps(body) if body is not None else ""}
        endpoint, _, query = path.partition("?")
        return getattr(self.http, method.lower())(decode, endpoint, params=query, **kwargs)

    def version(self) -> str:
        """Return the agent's Consul version."""
        with parsing_host_data(self.host, "Consul's version"):
            return str(self.request("GET", "/v1/agent/self")["Config"]["Version"])


def query_first_server[T](
    managers: Iterable[Remote], query: Callable[[Consul], T | None], *, waits_for_election: bool = False
) -> T:
    """Run `query` on each server in turn, and return the first result that is not None.

    Connected servers come first. Otherwise, while the first one is powered off, each query would wait for its timeout.

    Args:
        waits_for_election: Try again for a few seconds while a server answers with status 500. It does so until it notices
            that the leader to which it forwards requests has stopped.

    Raises:
        HostError: No server returned a result. The message has one line per failed server.
    """
    remotes = sorted(managers, key=lambda remote: bool(remote.is_disconnected))
    for _ in Attempts(_ELECTION_TIMEOUT if waits_for_election else 0, _ELECTION_INTERVAL):
        errors: list[HostError] = []
        for remote in remotes:
            try:
                with parsing_host_data(remote.host.name, "Consul's state"):
                    result = query(Consul(remote))
                if result is not None:
                    return result
            except HostError as error:
                errors.append(error)
        if not any(isinstance(e, ConsulApiError) and e.code == HTTPStatus.INTERNAL_SERVER_ERROR for e in errors):
            break
    raise _combine_errors(errors)


def _combine_errors(errors: list[HostError]) -> HostError:
    """Merge the errors into one, keeping their hint if they all have the same one."""
    if not errors:
        return HostError("cluster", "no manager is reachable", "inv status")
    lines = [errors[0].reason, *(error.message for error in errors[1:])]
    hints = {error.hint for error in errors}
    return HostError(
        errors[0].host, "\n".join(lines), hints.pop() if len(hints) == 1 else "run inv detect for a hint on each host"
    )


def member_liveness(consul: Consul) -> dict[str, bool]:
    """Return whether each node is alive, by name, according to this agent's view of the gossip pool."""
    with parsing_host_data(consul.host, "Consul's list of members"):
        return parse_member_liveness(consul.agent.members())


def member_addresses(consul: Consul) -> dict[str, str]:
    """Return the gossip address of each live node, by name."""
    with parsing_host_data(consul.host, "Consul's list of members"):
        return {str(m["Name"]): str(m["Addr"]) for m in consul.agent.members() if m["Status"] == _STATUS_ALIVE}


def live_members(consul: Consul) -> dict[str, bool]:
    """Return whether each live node is a server, by name."""
    with parsing_host_data(consul.host, "Consul's list of members"):
        return {
            str(m["Name"]): m["Tags"].get("role") == "consul" for m in consul.agent.members() if m["Status"] == _STATUS_ALIVE
        }


def parse_member_liveness(members: Iterable[Mapping[str, Any]]) -> dict[str, bool]:
    """Return whether each node is alive, by name, given the API's member list."""
    return {str(m["Name"]): m["Status"] == _STATUS_ALIVE for m in members}
