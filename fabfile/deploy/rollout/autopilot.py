"""Configure Consul's autopilot, which reads its configuration file only when a cluster bootstraps."""

from __future__ import annotations

from collections.abc import Iterable

from nexus_agents.protocol.timing import TimingProfile

from ...common.errors import HostError
from ...consul_client.api import Consul, query_first_server
from ...ssh.remote import Remote

_PATH = "/v1/operator/autopilot/configuration"


def configure_autopilot(servers: Iterable[Remote], profile: TimingProfile, managers: int) -> bool:
    """Set the contact threshold, and the number of `managers` below which dead servers are not removed.

    All other settings are kept. Returns False if no server accepts the change.
    """
    settings = {"LastContactThreshold": f"{profile.last_contact:g}s", "MinQuorum": managers}

    def update(consul: Consul) -> bool | None:
        if not consul.status.leader():  # the request would wait for one
            return None
        consul.request("PUT", _PATH, consul.request("GET", _PATH) | settings)
        return True

    try:
        return query_first_server(servers, update)
    except HostError:
        return False
