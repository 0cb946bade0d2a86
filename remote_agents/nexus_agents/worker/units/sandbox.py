"""Hide host paths from command services.

systemd resolves the source of a bind mount on the host, so a service still gets its own source, files, secrets and volumes
from directories that are hidden here.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import PurePosixPath

DATABASE_SOCKET_DIRS = ("/run/postgresql", "/run/mysqld")  # the defaults of their clients
# /run is replaced as a whole. InaccessiblePaths= would miss a socket that is created, or created again, after the service
# has started: those of systemd, D-Bus, Docker, containerd, Consul and Caddy. It also hides nscd and systemd-resolved,
# which would bypass the cluster's DNS server.
_VISIBLE_IN_RUN = (
    # Name lookup for dynamic users
    "/run/systemd/userdb",
    # Logging
    "/run/systemd/journal/dev-log",
    "/run/systemd/journal/socket",
    "/run/systemd/journal/stdout",
    *DATABASE_SOCKET_DIRS,
)
_HIDDEN = ("/etc/nexus", "/etc/consul.d", "/etc/caddy", "/usr/local/lib/nexus", "/var/log/caddy")
_STATE = "/var/lib"
_HIDDEN_STATE = (
    "nexus",
    "nexus-alerts",
    "nexus-balancer",
    "nexus-displaced",
    "nexus-orchestrator",
    "nexus-releases",
    "nexus-router",
    "nexus-snapshots",
    "nexus-static",
    "nexus-volumes",
    "nexus-worker",
    "caddy",
    "consul",
)


def sandbox_lines(user: str, targets: Collection[str]) -> list[str]:
    """Return the [Service] settings that hide the toolkit's directories and the host's control sockets.

    `user` is empty for a dynamic user. `targets` are the paths at which the service has mounts of its own.
    """
    lines = ["TemporaryFileSystem=/run:ro"]
    lines += [f"BindReadOnlyPaths=-{path}" for path in _VISIBLE_IN_RUN if path not in targets]
    hidden = list(_HIDDEN)
    if user not in ("root", "0"):
        hidden += [f"{_STATE}/{name}" for name in _HIDDEN_STATE]
    elif _STATE not in targets:
        # File permissions do not keep root out of a directory that is created later, such as that of the first volume.
        lines.append(f"TemporaryFileSystem={_STATE}:ro")
    for path in hidden:
        if path in targets:
            continue
        # systemd drops every mount below an inaccessible path.
        has_mounts = any(PurePosixPath(target).is_relative_to(path) for target in targets)
        lines.append(f"TemporaryFileSystem={path}:ro" if has_mounts else f"InaccessiblePaths=-{path}")
    return lines
