"""The HTTP server with which a manager gives secrets to other hosts: backup keys, and the files of services.

A request must have a host's token and come from that host's mesh address. The address alone is not enough, because every
process on the host shares it. Each decision uses a consistent read, so a partitioned manager grants nothing.
"""

from __future__ import annotations

import hmac
import urllib.parse
from abc import ABC, abstractmethod
from collections.abc import Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any

from ..protocol import keys
from ..protocol.view import KvView
from .consul import Consul, ConsulError, read_prefixes
from .manager_client import ManagerError, RequestRefused
from .notify import log
from .tcp_server import LimitedServer

MAX_CONNECTIONS = 8  # per client address, so that one host cannot lock out the others


class ManagerServer(LimitedServer, ABC):
    """Serves `GET <path_prefix>NAME` to the hosts in `tokens` (host -> token), and logs each decision."""

    path_prefix: str

    def __init__(self, address: tuple[str, int], consul: Consul, tokens: Mapping[str, str]) -> None:
        self._consul, self._tokens = consul, tokens
        super().__init__(address, _Handler, MAX_CONNECTIONS)

    @abstractmethod
    def provide(self, host: str, name: str) -> bytes:
        """Return the secret `name` for an authenticated host.

        Raises:
            RequestRefused: The host may not have it.
            ManagerError, ConsulError: This manager cannot provide it.
        """

    def read(self, *prefixes: str) -> KvView:
        """Read the prefixes consistently. Thread-safe. Raises ConsulError."""
        return read_prefixes(self._consul.clone(), *prefixes, consistent=True)

    def answer(self, token: str, address: str, name: str) -> tuple[HTTPStatus, bytes]:
        """Return the status and the body of the response to a request from `address`."""
        host = next((host for host, own in self._tokens.items() if hmac.compare_digest(own.encode(), token.encode())), None)
        if host is None:
            return HTTPStatus.UNAUTHORIZED, b"unknown token; run inv deploy --hosts all"
        path = f"{self.path_prefix + name!a:.400}"
        try:
            self._check_address(host, address)
            body = self.provide(host, name)
        except RequestRefused as error:
            log(f"Refused {path} to {host}: {error}")
            return HTTPStatus.FORBIDDEN, str(error).encode()
        except ManagerError as error:
            return HTTPStatus.SERVICE_UNAVAILABLE, str(error).encode()
        except ConsulError as error:
            return HTTPStatus.SERVICE_UNAVAILABLE, f"Consul is unavailable: {error}".encode()
        log(f"Sent {path} to {host}")
        return HTTPStatus.OK, body

    def _check_address(self, host: str, address: str) -> None:
        desired = self.read(keys.DESIRED_HOSTS).get(keys.DESIRED_HOSTS)
        entry = desired.hosts.get(host) if desired else None
        if entry is None or entry.address != address:
            raise RequestRefused(f"{address} is not the mesh address of {host}")


class _Handler(BaseHTTPRequestHandler):
    timeout = 15  # seconds for each read, and for sending the body
    server: ManagerServer

    def do_GET(self) -> None:
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        name = urllib.parse.unquote(self.path).removeprefix(self.server.path_prefix)
        status, body = self.server.answer(token, self.client_address[0], name)
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing here, because `answer` logs each decision."""
