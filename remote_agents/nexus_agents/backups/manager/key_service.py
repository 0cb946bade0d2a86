"""Give a worker the credentials of a volume's repositories, but only while it holds or drills the volume.

Every manager serves `GET /v1/keys/VOLUME` on its mesh address. A request must have a worker's token and come from that
worker's mesh address. Each decision uses a consistent read, so a host that has lost a volume cannot back up its stale copy.
"""

from __future__ import annotations

import hmac
import socket
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any

from ...common.consul import Consul, ConsulError
from ...common.notify import log
from ...common.runtime import wall_time
from ...protocol import keys
from ...protocol.backups import ManagerSecrets
from ...protocol.codec import encode
from ...protocol.volumes import VOLUME_NAME
from ..key_client import KeyRefused
from ..tcp_server import LimitedServer
from .store import State, read_values
from .takeovers import TakeoverCheck

MAX_CONNECTIONS = 8  # per client address, so that one host cannot lock out the others
_IP_FREEBIND = 15  # from linux/in.h


def granted_destinations(state: State, host: str, volume: str, now: float) -> tuple[str, ...]:
    """Return the destinations in which `host` may open the volume's repository. Raises KeyRefused if there are none."""
    if not (ownership := state.values.ownership()).is_owner:
        raise KeyRefused(ownership.describe())
    policy = state.policies.volumes.get(volume)
    if policy is None:
        raise KeyRefused(f"volume {volume} has no backup policy")
    if state.placement(volume).host == host:
        return policy.destinations
    drill = state.drills.get((host, volume))
    if drill and now < drill.deadline:
        return (drill.destination,)
    raise KeyRefused(f"{host} neither holds volume {volume} nor is assigned to drill it")


class KeyServer(LimitedServer):
    """The key service. Creating it raises OSError if the port is in use."""

    def __init__(self, address: str, port: int, consul: Consul, secrets: ManagerSecrets, takeovers: TakeoverCheck) -> None:
        self._consul, self._secrets, self._takeovers = consul, secrets, takeovers
        super().__init__((address, port), _Handler, MAX_CONNECTIONS)

    def server_bind(self) -> None:
        """Bind even if the mesh's interface does not exist yet, as early in a boot."""
        self.socket.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        super().server_bind()

    def answer(self, token: str, address: str, volume: str) -> tuple[HTTPStatus, str]:
        """Return the status and the body of the response to a request from `address`."""
        tokens = self._secrets.worker_tokens
        host = next((name for name in tokens if hmac.compare_digest(tokens[name].encode(), token.encode())), None)
        if host is None:
            return HTTPStatus.UNAUTHORIZED, "unknown token; run inv deploy --hosts all"
        if not VOLUME_NAME.fullmatch(volume):
            return HTTPStatus.FORBIDDEN, "invalid volume name"
        self._takeovers.refresh(self._secrets.keyring.destinations)
        inputs = (keys.BACKUP_POLICIES, keys.DESIRED_HOSTS, keys.volume_key(volume), keys.drill_assignments_prefix(host))
        try:
            state = State(read_values(self._consul.clone(), keys.OWNERSHIP, *inputs))
            if host not in state.hosts or state.hosts[host].address != address:
                raise KeyRefused(f"{address} is not the mesh address of {host}")
            destinations = granted_destinations(state, host, volume, wall_time())
        except ConsulError as error:
            return HTTPStatus.SERVICE_UNAVAILABLE, f"Consul is unavailable: {error}"
        except KeyRefused as error:
            log(f"Refused the key of {volume}: {error}")
            return HTTPStatus.FORBIDDEN, str(error)
        keyring = self._secrets.keyring
        credentials = [keyring.credentials(name, volume) for name in destinations if name in keyring.destinations]
        if not credentials:
            return (
                HTTPStatus.SERVICE_UNAVAILABLE,
                f"unknown destination {', '.join(destinations)}; run inv deploy --hosts all",
            )
        log(f"Sent the key of {volume} to {host}")
        return HTTPStatus.OK, encode(credentials).decode()


class _Handler(BaseHTTPRequestHandler):
    timeout = 5  # seconds for each read and write
    server: KeyServer

    def do_GET(self) -> None:
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        status, text = self.server.answer(token, self.client_address[0], self.path.removeprefix("/v1/keys/"))
        body = text.encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing here, because `answer` logs each decision."""
