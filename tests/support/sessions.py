"""Sessions over fake connections."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Self

from fabfile.config.model.cluster import Cluster
from fabfile.session.agent_versions import Versions
from fabfile.session.context import Session


class StubSession(Session):
    """A session with the given connections, by host name. It opens and closes none, and finds no agents to check."""

    def __init__(self, cluster: Cluster, remotes: Mapping[str, Any]) -> None:
        self.cluster, self.remotes = cluster, dict(remotes)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None: ...

    def check_versions(self, *_: object) -> Versions:
        return {}


def session_of(managers: Iterable[Any]) -> Session:
    """Return a session that only reaches Consul, through these connections."""
    managers = list(managers)
    cluster: Any = next((remote.cluster for remote in managers if hasattr(remote, "cluster")), None)
    return StubSession(cluster, {}).via(managers)
