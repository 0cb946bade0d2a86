"""Locate and mount a service's uploaded source.

A source is a directory that a deploy uploads. It is mounted read-only at a fixed path, so the code does not need to know
its version. Only its own service can read it; other users of the host cannot.
"""

from __future__ import annotations

import os

from ...protocol.spec import ServiceSpec

SOURCES_DIR = "/var/lib/nexus-releases"  # root only; written by delivery/install_source.py
DEFAULT_TARGET = "/run/source"  # the mount point, unless the service specifies a directory in its container


def source_dir(spec: ServiceSpec) -> str | None:
    """Return the host path of the service's source, or None if it has no source."""
    sha256 = spec.source_sha256
    service = spec.name.partition(".")[0]  # a one-off run has a suffix, as in `web.release`
    return f"{SOURCES_DIR}/{service}/{sha256}" if sha256 else None


def mounts(spec: ServiceSpec) -> list[tuple[str, str]]:
    """Return the read-only source mount as (host path, instance path), or an empty list if there is no source."""
    source = source_dir(spec)
    return [(source, spec.source_target or DEFAULT_TARGET)] if source else []


def start_blocker(spec: ServiceSpec) -> str:
    """Return a message if the source is missing on this host, or an empty string."""
    source = source_dir(spec)
    return "" if source is None or os.path.isdir(source) else "source not found on this host; if this lasts, run inv deploy"
