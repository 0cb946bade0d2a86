"""Give each instance of a command service a /tmp on disk.

systemd's PrivateTmp= uses the host's /tmp. Where that is a tmpfs, as on Debian 13, a spooled upload counts as the service's
memory. If its directory cannot be created, for example on a full disk, an instance falls back to PrivateTmp=.
"""

from __future__ import annotations

import contextlib
import os
import shutil

from ...protocol.spec import ServiceSpec

_PARENT = "/var/lib/nexus-worker/tmp"
_TARGET = "/tmp"  # noqa: S108
_SECOND_TARGET = "/run/.tmp"  # a second mount of the directory, without any volumes that are mounted below /tmp
EMPTY_COMMAND = f'-/bin/sh -c "find {_SECOND_TARGET} -mindepth 1 -delete 2>/dev/null"'  # for an Exec setting


def unit_lines(spec: ServiceSpec) -> list[str]:
    """Return the [Service] settings that mount the directory, and empty it after each stop.

    The service's own user empties the directory, because the agent may not delete that user's files. Call `create` first.
    """
    # BindPaths= overrides PrivateTmp= even if its source is missing, which would leave the host's /tmp visible.
    if not (is_needed(spec) and os.path.isdir(directory := f"{_PARENT}/{spec.instance}")):
        return []
    mounts = (f"BindPaths={directory}:{target}" for target in (_TARGET, _SECOND_TARGET))
    # A power loss leaves files. The command is omitted otherwise, because setting up its sandbox would delay each start.
    before = [] if _is_empty(directory) else [f"ExecStartPre={EMPTY_COMMAND}"]
    return [*mounts, *before, f"ExecStopPost={EMPTY_COMMAND}"]


def _is_empty(directory: str) -> bool:
    try:
        with os.scandir(directory) as entries:
            return not any(entries)
    except OSError:  # the service may have changed its mode
        return False


def is_needed(spec: ServiceSpec) -> bool:
    """Return whether the spec is a command service that mounts nothing else at /tmp."""
    targets = (*(volume.target for volume in spec.volumes), *(file.target for file in spec.files))
    return spec.image is None and _TARGET not in targets


def create(spec: ServiceSpec, instance: str) -> None:
    """Create the directory of an instance or a one-off run, if it needs one."""
    if not is_needed(spec):
        return
    with contextlib.suppress(OSError):
        os.mkdir(_PARENT, 0o700)
    with contextlib.suppress(OSError):
        os.mkdir(f"{_PARENT}/{instance}")
    with contextlib.suppress(OSError):
        os.chmod(f"{_PARENT}/{instance}", 0o1777)  # noqa: S103  the parent directory is private


def remove(instance: str) -> None:
    """Remove the directory of an instance or a one-off run."""
    shutil.rmtree(f"{_PARENT}/{instance}", ignore_errors=True)
