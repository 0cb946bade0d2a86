"""Three managers that are directories and share a real Consul server, and a second client that takes locks on them.

usage: python -m tests.support.lock_client DIRECTORY PORT MACHINE [APP]

The client takes the lock of APP, or else the cluster lock, prints `held`, and releases it when its stdin closes.
"""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from fabfile.session.consul_client.application_lock import application_lock
from fabfile.session.consul_client.lock import Wait, cluster_lock
from tests.support.consul.real_api import Api
from tests.support.hosts.directory_hosts import DirectoryRemote
from tests.support.samples.cluster import make_cluster

CLUSTER = make_cluster(m1="manager", m2="manager", m3="manager")
# Shortened, so that a dead client's lock expires during a test.
SHORT_TIMES = {"lock.LOCK_TTL": 4, "lock._RENEW_INTERVAL": 0, "application_lock.SESSION_TTL": 2}


def managers(directory: Path, port: int) -> list[Any]:
    """Connect to the managers. With port 0, their Consul is down."""
    roots = {host.name: directory / host.name for host in CLUSTER.hosts}
    remotes: list[Any] = [DirectoryRemote(CLUSTER, host, roots, [], set()) for host in CLUSTER.hosts]
    server: Any = SimpleNamespace(_ports={"http": port})
    for remote in remotes:
        (roots[remote.host.name] / "var/lib/nexus").mkdir(parents=True, exist_ok=True)
        if port:
            remote.http = Api(server)
    return remotes


def main(directory: str, port: str, machine: str, app: str = "") -> None:
    if machine == "remote":
        patch("socket.gethostname", lambda: "elsewhere").start()
        for name, value in {**SHORT_TIMES, "application_lock._RENEW_INTERVAL": 0.2}.items():
            patch(f"fabfile.session.consul_client.{name}", value).start()
    servers = managers(Path(directory), int(port))
    app, _, volume = app.partition("_")  # a volume's name takes the lock as a volume command does
    own = application_lock(servers, app, "other", print, changes_volumes=bool(volume))
    with own if app else cluster_lock(servers, "other", print, wait=Wait.ALWAYS):
        print("held")
        sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
