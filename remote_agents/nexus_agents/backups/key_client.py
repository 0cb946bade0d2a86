"""Request the credentials of a volume's repositories from the managers' key service.

A worker requests the credentials for each run, and never stores them.
"""

from __future__ import annotations

from ..common.manager_client import request_from_managers
from ..protocol.backups import Credentials, WorkerSettings, key_service_token
from ..protocol.codec import decode


def fetch_credentials(settings: WorkerSettings, consul_token: str, volume: str) -> tuple[Credentials, ...]:
    """Return the credentials of each repository that this host may use, trying the managers in turn.

    Raises:
        RequestRefused: The host neither holds nor drills the volume, or the volume has no backup policy.
        ManagerError: No manager could decide.
    """
    return request_from_managers(
        settings.managers,
        settings.port,
        f"/v1/keys/{volume}",
        token=key_service_token(consul_token),
        parse=lambda body: decode(tuple[Credentials, ...], body),
        subject=f"the key of volume {volume}",
    )
