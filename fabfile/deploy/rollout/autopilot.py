"""Apply the timing profile to Consul's autopilot, which reads its configuration file only when a cluster bootstraps."""

from __future__ import annotations

from collections.abc import Iterable

from nexus_agents.protocol.timing import TimingProfile

from ...common.errors import HostError
from ...consul_client.api import Consul, query_first_server
from ...ssh.remote import Remote

_PATH = "/v1/operator/autopilot/configuration"


def configure_autopilot(servers: Iterable[Remote], profile: TimingProfile) -> bool:
    """Set the profile's contact threshold and keep all other settings. Returns False if no server accepts it."""

    def update(consul: Consul) -> bool | None:
        if not consul.status.leader():  # the request would wait for one
            return None
        settings = {**consul.request("GET", _PATH), "LastContactThreshold": f"{profile.last_contact:g}s"}
        consul.request("PUT", _PATH, settings)
        return True

    try:
        return query_first_server(servers, update)
    except HostError:
        return False
