"""Inspect and change an application's standby image on a host, over SSH."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import StandbyImage, StandbyUpdate
from nexus_agents.protocol.call_rows import Call
from nexus_agents.protocol.codec import decode
from nexus_agents.protocol.standby import (
    ImageState,
    Progress,
    Snapshot,
    StandbyRecord,
    image_space,
    usable_space,
)

from ....common.errors import HostError, parsing_host_data
from ....common.formatting import Reporter, format_bytes, sanitize_line
from ....common.scripts import load_shell_script
from ....session.ssh.execute import CommandResult
from ....session.ssh.fleet import for_each_host
from ....session.ssh.host_call import CallFailedError, call
from ....session.ssh.remote import Remote

RUNBOOK = "see docs/runbook/standby-errors.md"
PACKAGE = "btrfs-progs"
_SIZE_TIMEOUT = 3600.0  # seconds to measure a volume with millions of files


class Storage(Enum):
    """How a host stores a volume. The values are those of standby.sh."""

    IMAGE = "image"
    PLAIN = "plain"
    OTHER = "other"  # a mount point, or a symlink that an operator has created


class Requirement(Enum):
    """What a host needs for standby volumes. The values are those of standby.sh."""

    BTRFS = "btrfs"
    LOOP = "loop"
    PACKAGE = PACKAGE
    AGENTS = "agents"
    FILESYSTEM = "filesystem"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostImage:
    """The state of an application's standby image and volumes on one host. Sizes are in bytes.

    Attributes:
        usable: The disk space that the host can use for standby volumes.
        reserved: The further space that the host keeps from images, and can use for plain copies.
        lacks: The requirements that the host does not meet.
        exists: Whether the host has an image for the application.
        state: The state of the image. None unless the image is mounted.
        used: The size of the data in the image.
        is_running: Whether the image's agent is active.
        volumes: How the host stores each volume whose data it has. A standby's copy is not listed.
        sizes: The sizes of the volumes that are plain directories, by name.
        copied: The volumes that the snapshot `copy` contains.
    """

    usable: int = 0
    reserved: int = 0
    lacks: frozenset[Requirement] = frozenset()
    exists: bool = False
    state: ImageState | None = None
    used: int = 0
    is_running: bool = False
    volumes: Mapping[str, Storage] = field(default_factory=dict)
    sizes: Mapping[str, int] = field(default_factory=dict)
    copied: frozenset[str] = frozenset()

    @property
    def record(self) -> StandbyRecord:
        """The record that the host has applied, or an empty one."""
        return self.state.record if self.state else StandbyRecord()

    @property
    def copy(self) -> Snapshot | None:
        """The snapshot that the host has received as a standby, or None."""
        return self.state.copy if self.state else None


def parse_image(lines: Iterable[str]) -> HostImage:
    """Parse the output of standby.sh. Raises ValueError or ProtocolError if it is invalid."""
    image = HostImage()
    for kind, _, rest in (line.partition(" ") for line in lines):
        if kind == "space":
            total, free = map(int, rest.split())
            usable = image_space(total, free)
            image = replace(image, usable=usable, reserved=usable_space(total, free) - usable)
        elif kind == "lacks":
            image = replace(image, lacks=image.lacks | {Requirement(rest)})
        elif kind == "image":
            image = replace(image, exists=True)
        elif kind == "state":
            image = replace(image, state=decode(ImageState, rest))
        elif kind == "used":
            image = replace(image, used=int(rest))
        elif kind == "running":
            image = replace(image, is_running=True)
        elif kind == "copied" and image.copy and rest.startswith(f"{image.copy.name} "):
            image = replace(image, copied=image.copied | {rest.partition(" ")[2]})
        elif kind == "volume":
            name, storage, size = rest.split()
            image = replace(image, volumes={**image.volumes, name: Storage(storage)}, sizes={**image.sizes, name: int(size)})
    return image


def fetch_images(remotes: Iterable[Remote], app: str, volumes: Collection[str]) -> dict[str, HostImage]:
    """Return the state of the application's image and of `volumes`, by host name. Hosts that fail are omitted."""

    def fetch(remote: Remote) -> HostImage:
        result = remote.run_script(load_shell_script("standby"), "", app, *volumes, timeout=_SIZE_TIMEOUT, repeat=True)
        with parsing_host_data(remote.host.name, "the state of its standby volumes"):
            return parse_image(result.stdout.decode("utf-8", "replace").splitlines())

    return dict(for_each_host(list(remotes), fetch)[0])


def run_standby[Request](
    remote: Remote, row: Call[Request, Progress], request: Request, report: Reporter, data: Iterable[bytes] = ()
) -> Progress:
    """Run a verb of the agents' `standby` subcommand, report its progress and any old copies, and return its result.

    Raises:
        HostError: The subcommand failed, or the connection was lost.
    """
    host = remote.host.name

    def show(progress: Progress) -> None:
        if progress.sent:
            report(f"{host}: copying to the standby: {format_bytes(progress.sent)}")
        for name in map(sanitize_line, progress.retained):
            report(f"{host}: the old copy is saved as {name}; inv volume.remove {name} deletes it")

    try:
        return call(remote, row, request, data=data, on_event=show)
    except CallFailedError as error:
        raise _standby_error(host, error.ended) from error


def require_success(remote: Remote, result: CommandResult) -> None:
    """Raise HostError if the `standby` subcommand has failed, or if the connection was lost."""
    if result.code or result.connection_lost:
        raise _standby_error(remote.host.name, result)


def _standby_error(host: str, result: CommandResult) -> HostError:
    if result.connection_lost:
        return HostError(host, "the connection was lost", "run the same command again")
    return HostError(host, sanitize_line(result.stderr.strip().rpartition("\n")[2]) or "failed", RUNBOOK)


def apply_on_host(remote: Remote, app: str, record: StandbyRecord, report: Reporter) -> None:
    """Apply the record on the host immediately. The host creates its image if it needs one. Raises HostError."""
    run_standby(remote, calls.STANDBY_APPLY, StandbyUpdate(app, record), report)


def flush(remote: Remote, app: str, report: Reporter) -> Snapshot:
    """Wait until the standby has received all writes so far, and return the standby's copy.

    `remote` must be the active host. Raises HostError.
    """
    if copy := run_standby(remote, calls.STANDBY_FLUSH, StandbyImage(app), report).copy:
        return copy
    raise HostError(remote.host.name, "did not report the standby's copy", RUNBOOK)
