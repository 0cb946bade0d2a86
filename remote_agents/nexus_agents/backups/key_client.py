"""Request the credentials of a volume's repositories from the managers' key service.

A worker does so for each run, and never stores them. The mesh encrypts the request and authenticates the manager.
"""

from __future__ import annotations

import http.client
from contextlib import closing
from http import HTTPStatus

from ..protocol.backups import Credentials, WorkerSettings, key_service_token
from ..protocol.codec import ProtocolError, decode, short_text

CONNECT_TIMEOUT = 2.0  # seconds that each dead manager adds to a run
RESPONSE_TIMEOUT = 15.0  # seconds; includes a Raft election


class KeyServiceError(Exception):
    """No manager provided the credentials."""


class KeyRefused(KeyServiceError):
    """A manager has confirmed with a quorum that this host may not have the credentials."""


def fetch_credentials(settings: WorkerSettings, consul_token: str, volume: str) -> tuple[Credentials, ...]:
    """Return the credentials of each repository that this host may use, trying the managers in turn.

    Raises:
        KeyRefused: The host neither holds nor drills the volume, or the volume has no backup policy.
        KeyServiceError: No manager could decide.
    """
    headers = {"Authorization": f"Bearer {key_service_token(consul_token)}"}
    problems = []
    for address in settings.managers:
        try:
            with closing(http.client.HTTPConnection(address, settings.port, CONNECT_TIMEOUT)) as connection:
                connection.request("GET", f"/v1/keys/{volume}", headers=headers)
                connection.sock.settimeout(RESPONSE_TIMEOUT)
                response = connection.getresponse()
                body = response.read().decode("utf-8", "replace")
            if response.status == HTTPStatus.OK:
                return decode(tuple[Credentials, ...], body)
            if response.status == HTTPStatus.FORBIDDEN:
                raise KeyRefused(short_text(body))
            problems.append(f"{address}: {short_text(body)}")  # during a deploy, another manager may know the token
        except (OSError, http.client.HTTPException, ProtocolError) as error:
            problems.append(f"{address}: {error}")
    raise KeyServiceError(f"no manager provided the key of volume {volume} ({'; '.join(problems)})")
