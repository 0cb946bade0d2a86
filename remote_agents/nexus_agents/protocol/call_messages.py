"""The requests and results of the host calls in `calls`, except for those that the module of their subject has.

Only the operator imports this module. A handler gets its request's fields as arguments.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from .standby import StandbyRecord


class LocalSocket(NamedTuple):
    """The Unix socket of an HTTP server on the host."""

    path: str


class KeyLogins(NamedTuple):
    """The Base64 text of an SSH public key, and the accounts as which operators log in."""

    key: str
    users: list[str]


class Options(NamedTuple):
    """The options of a host's own program."""

    options: Sequence[str]


class Container(NamedTuple):
    """The name of a container in Docker."""

    container: str


class Instance(NamedTuple):
    """The name of an instance on its host."""

    instance: str


class PortTargets(NamedTuple):
    """The addresses and TCP ports to connect to, and the seconds to wait for a connection that has failed once."""

    targets: Sequence[tuple[str, int]]
    retry_timeout: float


class LocalRoute(NamedTuple):
    """A URL to request from the host's own load balancer."""

    host: str
    port: int
    uses_tls: bool
    path: str


class MeshPeers(NamedTuple):
    """The mesh addresses whose links a host tests.

    Attributes:
        timeout: Seconds to wait for a link to come up.
        near: Round trips of more seconds are measured again.
    """

    device: str
    addresses: Sequence[str]
    timeout: float
    near: float


class LinkState(Enum):
    """The result of a link test, from one end."""

    UP = "up"
    NO_INTERFACE = "no-interface"
    NO_HANDSHAKE = "no-handshake"
    NO_REPLY = "no-reply"  # there was a recent handshake, but no packet returns
    LARGE_PACKETS_LOST = "large-packets-lost"
    FILTERED = "filtered"  # pings return, but a firewall on the peer blocks Consul's port


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkTest:
    """The test of the link to one peer."""

    state: LinkState
    endpoint: str = ""  # the ADDRESS:PORT to which the host currently sends
    round_trip: float | None = None  # the shortest time of a full-size ping in seconds, if one returned


class RoutingTargets(NamedTuple):
    """What a host inspects of the cluster network.

    Attributes:
        resolver: The address of the default DNS server.
        apps: The application whose server must answer each DNS name.
        addresses: The addresses of the instances on the host.
    """

    resolver: str
    apps: Mapping[str, str]
    addresses: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Listeners:
    """The listening TCP ports of a network namespace, on loopback addresses and on others."""

    loopback: tuple[int, ...] = ()
    reachable: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingProbe:
    """The state of one host's part of the cluster network."""

    missing_tables: tuple[str, ...] = ()  # of nftables
    answers: Mapping[str, str] = field(default_factory=dict)  # DNS name -> address, or ""
    dns_error: str = ""  # why the DNS server did not respond
    listeners: Mapping[str, Listeners] = field(default_factory=dict)  # by the address of a local endpoint


class ContainerScan(NamedTuple):
    """The directories to skip in each container to scan, by the container's name without a slot."""

    skipped: Mapping[str, Sequence[str]]


@dataclass(frozen=True, slots=True)
class ContainerData:
    """The paths of the data that a container has outside its volumes. The lists may be truncated."""

    databases: tuple[str, ...] = ()
    uploads: tuple[str, ...] = ()
    errors: tuple[str, ...] = ()  # why it could not be scanned


class RegistryImage(NamedTuple):
    """An image to look up, with its X-Registry-Auth value, or "" for an anonymous request."""

    image: str
    login: str


@dataclass(frozen=True, slots=True)
class Lookup:
    """A registry's answer. Either `digest` or `error` is empty."""

    digest: str = ""
    error: str = ""
    architectures: tuple[str, ...] = ()


class ImageName(NamedTuple):
    """An image in the host's Docker."""

    image: str


class ImageNames(NamedTuple):
    """Images that the host's Docker may have."""

    images: Sequence[str]


class ImageLoad(NamedTuple):
    """The name and the manifest of the image whose archive follows on stdin."""

    image: str
    manifest: str


class ImagePull(NamedTuple):
    """An image to pull, and the `docker_auth_key` of its registry."""

    image: str
    registry: str


class Retained(NamedTuple):
    """The application that prunes, and the images or versions that must stay."""

    app: str
    retained: Sequence[str]


class NewFiles(NamedTuple):
    """The files of services to install: the path, the mode in octal, the group and the content in Base64 of each."""

    files: Sequence[tuple[str, str, str, str]]


class OldFiles(NamedTuple):
    """The files of services to remove."""

    paths: Sequence[str]


class SourceVersion(NamedTuple):
    """A version of a service's source. `directory` has all of its versions."""

    directory: str
    version: str


class SourceInstall(NamedTuple):
    """A version of a source to install. `delivery.install_source` explains the fields."""

    directory: str
    version: str
    checksum: str
    active: str
    group: str
    app: str


class AssetsSource(NamedTuple):
    """The directory of an image that has a service's assets."""

    service: str
    image: str
    directory: str


class InstanceRevision(NamedTuple):
    """A version of an instance. `instance` is `NAME.release` for a release command."""

    instance: str
    revision: str


class InstanceCommand(NamedTuple):
    """An operator's command for an instance.

    Attributes:
        instance: Its name, or `-` if the first frame on stdin has the spec to run.
        size: The terminal's ROWSxCOLUMNS, or `-` without a terminal.
        term: The terminal's type, or "".
    """

    instance: str
    size: str
    term: str
    command: Sequence[str]


class HostCommand(NamedTuple):
    """An operator's command for a host, with the terminal as in `InstanceCommand`. An empty one starts a login shell."""

    size: str
    term: str
    user: str
    command: Sequence[str]


class SnapshotTransfer(NamedTuple):
    """An HTTP request to Consul's socket. `message` has its headers, and `size` bytes of body follow on stdin."""

    socket: str
    method: str
    path: str
    size: int
    message: Mapping[str, str]


class OnVolume(NamedTuple):
    """The request of a `BackupRun`, and the volume or repository that it is for."""

    volume: str
    message: object


class StandbyImage(NamedTuple):
    """The image that has an application's standby volumes."""

    app: str


class StandbyUpdate(NamedTuple):
    """The record to apply to an application's image."""

    app: str
    message: StandbyRecord


class StandbyVolume(NamedTuple):
    """A volume or an old copy in an application's image."""

    app: str
    name: str


class StandbyImport(NamedTuple):
    """A new copy of a standby volume. It is empty, or has the content of `directory` in the volumes' directory."""

    app: str
    name: str
    directory: str = ""


class SalvageStream(NamedTuple):
    """The stranded files that follow on stdin, and their total bytes."""

    app: str
    size: int
