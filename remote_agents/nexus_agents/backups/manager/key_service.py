"""Give a worker the credentials of a volume's repositories, but only while it holds or drills the volume.

Every manager serves `GET /v1/keys/VOLUME` on its mesh address.
A host that has lost a volume cannot back up its stale copy.
"""

from __future__ import annotations

import socket

from ...common.consul import Consul
from ...common.manager_client import ManagerError, RequestRefused
from ...common.manager_server import ManagerServer
from ...common.runtime import wall_time
from ...protocol import keys
from ...protocol.backups import ManagerSecrets, volume_of
from ...protocol.codec import encode
from ...protocol.volumes import VOLUME_NAME
from .store import State
from .takeovers import TakeoverCheck

_IP_FREEBIND = 15  # from linux/in.h


def granted_destinations(state: State, host: str, volume: str, now: float) -> tuple[str, ...]:
    """Return the destinations in which `host` may open the volume's repository. Raises RequestRefused if there are none."""
    if not (ownership := state.values.ownership()).is_owner:
        raise RequestRefused(ownership.describe())
    policy = state.policies.volumes.get(volume)
    if policy is None:
        raise RequestRefused(f"volume {volume} has no backup policy")
    if state.placement(volume).host == host:
        return policy.destinations
    drill = state.drills.get((host, volume))
    if drill and now < drill.deadline:
        return (drill.destination,)
    raise RequestRefused(f"{host} neither holds volume {volume} nor is assigned to drill it")


class KeyServer(ManagerServer):
    """The key service. Creating it raises OSError if the port is in use."""

    path_prefix = "/v1/keys/"

    def __init__(self, address: str, port: int, consul: Consul, secrets: ManagerSecrets, takeovers: TakeoverCheck) -> None:
        self._secrets, self._takeovers = secrets, takeovers
        super().__init__((address, port), consul, secrets.worker_tokens)

    def server_bind(self) -> None:
        """Bind even if the mesh's interface does not exist yet, as early in a boot."""
        self.socket.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        super().server_bind()

    def provide(self, host: str, name: str) -> bytes:
        """Return the credentials of the volume or the archive `name` as JSON."""
        if not VOLUME_NAME.fullmatch(volume := volume_of(name)):
            raise RequestRefused("invalid volume name")
        keyring = self._secrets.keyring
        self._takeovers.refresh(keyring.destinations)
        inputs = (keys.BACKUP_POLICIES, keys.DESIRED_HOSTS, keys.VOLUMES.of(volume), keys.DRILL_ASSIGNMENTS.prefix(host))
        granted = granted_destinations(State(self.read(keys.OWNERSHIP, *inputs)), host, volume, wall_time())
        known = [destination for destination in granted if destination in keyring.destinations]
        if not known:
            raise ManagerError(f"unknown destination {', '.join(granted)}; run inv deploy --hosts all")
        return encode([keyring.credentials(destination, name) for destination in known])
