"""Messages with which hosts copy images, sources and static files from each other.

`nexus-agents.pyz grant` reads `Grants` on stdin. `nexus-agents.pyz fetch` reads `Fetches`, and prints one `FetchEvent` per
line. `nexus-agents.pyz share` reads a line with a `Share`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from .codec import StrEnum, short_text, wire
from .delivery import PEER_PORT, Artifact

IMAGES_SCRIPT = "/usr/local/lib/nexus/images.sh"
GRANT_SECONDS = 7200  # the lifetime of an operator's grants; a transfer that has started may take longer


@dataclass(frozen=True, slots=True, kw_only=True)
class Grant:
    """Permission to download one artifact, for requests that come from one of the mesh `addresses` and have the ticket."""

    artifact: Artifact
    ticket: str = field(repr=False)
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Grants:
    """The grants that one deploy, or the primary, gives to an origin."""

    grants: tuple[Grant, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """An image that several hosts are about to fetch from this one.

    Attributes:
        size: The bytes of the archive that follows. Without one, the image comes from the host's Docker.
        skip: The number of base layers that the archive omits.
        index: The output of `docker image inspect` for the archive.
    """

    name: str
    size: int = 0
    skip: int = 0
    index: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """A host that may have an artifact, with its mesh address and the ticket that it accepts."""

    host: str
    address: str
    ticket: str = field(repr=False)
    port: int = PEER_PORT


@dataclass(frozen=True, slots=True, kw_only=True)
class Fetch:
    """An artifact to install from the first of `origins` that has a valid copy.

    Attributes:
        active: The published version of a source, whose unchanged files are reused. By default it is the newest.
    """

    artifact: Artifact
    origins: tuple[Origin, ...]
    active: str = ""


@dataclass(frozen=True, slots=True)
class Fetches:
    """The artifacts that a host installs, in order."""

    fetches: tuple[Fetch, ...]


class FetchError(StrEnum):
    """Why an attempt failed."""

    UNREACHABLE = "unreachable"  # no connection, or the transfer stalled or was interrupted
    DENIED = "denied"
    MISSING = "missing"  # the origin does not have it, or cannot read it
    CORRUPT = "corrupt"
    DISK_FULL = "disk_full"  # on the receiver
    LOCAL = "local"  # any other error on the receiver, such as a stopped Docker


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedAttempt:
    """A failure to fetch from one origin. `detail` is a complete reason for display."""

    origin: str
    error: FetchError
    detail: str = field(metadata=wire(clean=short_text))


class FetchState(StrEnum):
    """The state of one fetch. Each ends with exactly one event that is not RECEIVING."""

    RECEIVING = "receiving"
    INSTALLED = "installed"
    FAILED = "failed"


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchEvent:
    """The progress or the result of a fetch.

    Attributes:
        origin: The host that provides the artifact. Empty if it was already present, or if every origin failed.
        received: The bytes received from `origin`.
        is_loading: Whether the download is complete, and Docker is loading the image.
    """

    artifact: Artifact
    state: FetchState
    origin: str = ""
    received: int = 0
    is_loading: bool = False
    failures: tuple[FailedAttempt, ...] = ()
