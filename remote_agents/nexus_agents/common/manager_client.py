"""Request a secret from a `ManagerServer`. The mesh encrypts the request and authenticates the manager."""

from __future__ import annotations

import http.client
import socket
import urllib.parse
from collections.abc import Callable, Iterable
from contextlib import closing
from http import HTTPStatus
from typing import TypeVar

from ..protocol.codec import ProtocolError, short_text
from .packet_mark import connect_as_agent

T = TypeVar("T")

CONNECT_TIMEOUT = 2.0  # seconds that each dead manager adds to a request
RESPONSE_TIMEOUT = 15.0  # seconds; includes a Raft election


class ManagerError(Exception):
    """No manager provided the secret."""


class RequestRefused(ManagerError):
    """A manager has confirmed with a quorum that this host may not have the secret."""


def request_from_managers(
    managers: Iterable[str], port: int, path: str, *, token: str, parse: Callable[[bytes], T], subject: str
) -> T:
    """Return the first valid response, trying the managers' mesh addresses in turn.

    Args:
        parse: Converts a response's body. Raises ProtocolError if it is invalid.
        subject: What is requested, for the error message.

    Raises:
        RequestRefused: This host may not have it.
        ManagerError: No manager could decide.
    """
    problems = []
    for address in managers:
        try:
            with closing(http.client.HTTPConnection(address, port)) as connection:
                connection.sock = socket.socket()
                connect_as_agent(connection.sock, (address, port), CONNECT_TIMEOUT)
                connection.request("GET", urllib.parse.quote(path), headers={"Authorization": f"Bearer {token}"})
                connection.sock.settimeout(RESPONSE_TIMEOUT)
                response = connection.getresponse()
                body = response.read()
            if response.status == HTTPStatus.OK:
                return parse(body)
            reason = short_text(body.decode("utf-8", "replace"))
            if response.status == HTTPStatus.FORBIDDEN:
                raise RequestRefused(reason)
            problems.append(f"{address}: {reason}")  # during a deploy, another manager may know the token
        except (OSError, http.client.HTTPException, ProtocolError) as error:
            problems.append(f"{address}: {error}")
    raise ManagerError(f"no manager provided {subject} ({'; '.join(problems)})")
