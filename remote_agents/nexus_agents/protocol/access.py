"""Define deploy keys, and the messages of the gate that serves them. See docs/development/deploys.md#deploy-keys."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from types import NoneType

from .call_rows import UNLIMITED, Call, Stream
from .delivery import Artifact
from .network import ClusterHost

ACCOUNT = "nexus-deploy"
ACCOUNT_HOME = "/etc/nexus/gate"
AUTHORIZED_KEYS = f"{ACCOUNT_HOME}/.ssh/authorized_keys"
ACCOUNT_SHELL = "/usr/local/lib/nexus/gate-shell"
CLUSTER_STATE_FILE = "/var/lib/nexus/cluster-state"  # on each manager; only root can read it
GATE_SOCKET, GATE_UNIT = "nexus-gate.socket", "nexus-gate.service"
# An operator sends these programs and shell scripts with each call. A key cannot, so the zipapp has a copy.
GATE_PROGRAMS, GATE_SCRIPTS = ("find_databases", "resolve_tag"), ("images", "lock", "prune-sources", "restart")
EXIT_REFUSED = 77  # EX_NOPERM; the last line of stderr has the reason


class Refused(Exception):
    """A deploy key may not do this. The message is a complete clause for its holder."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeployKey:
    """An SSH key that may ship the code of one application.

    Attributes:
        public_key: Its type and its Base64 text, without options or a comment.
        added_at: In Unix seconds.
        added_by: The operator, as `user@machine`.
    """

    name: str
    app: str
    public_key: str
    added_at: int = 0
    added_by: str = ""

    @property
    def login(self) -> str:
        """The forced command. With the digest, a name that is used again does not revive its earlier key."""
        return f"{self.name} {hashlib.sha256(self.public_key.encode()).hexdigest()[:16]}"

    @property
    def authorized_line(self) -> str:
        return f'restrict,command="{self.login}" {self.public_key}\n'


def key_holder(name: str) -> str:
    """Return what locks and records have in place of an operator's `user@machine`."""
    return f"deploy key {name}"


def session_name(key: DeployKey) -> str:
    """Return the name of the Consul sessions that the gate creates for a key."""
    return f"nexus key {key.login}"


def render_authorized_keys(keys: Iterable[DeployKey]) -> str:
    """Return the content of AUTHORIZED_KEYS."""
    return "".join(sorted(key.authorized_line for key in keys))


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyList:
    """The valid keys. The operator copies them from the managers' state to `keys.DEPLOY_KEYS`.

    Attributes:
        version: Of that state. Consul skips a write of the same value, which would defeat the compare-and-set.
    """

    keys: tuple[DeployKey, ...] = ()
    version: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class OutlinedHost:
    """How a key's holder reaches a host. The other fields are those of hosts.yml."""

    hostname: str
    port: int
    roles: tuple[str, ...]
    advertise: str | None = None
    public: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOutline:
    """The part of hosts.yml that a key's holder may know. The operator writes it to `keys.CLUSTER_OUTLINE`.

    Attributes:
        host_keys: The known_hosts lines of the hosts.
        subnets: The number of each host's subnet in the cluster network.
        has_private_ca: Whether no public CA issues the certificates.
        repositories: The names of the backup destinations.
        text_id: The Git blob ID of hosts.yml.
        settings_digest: Likewise for its settings, without those that only an operator's machine uses.
    """

    name: str
    datacenter: str
    network: str
    hosts: Mapping[str, OutlinedHost]
    host_keys: tuple[str, ...]
    subnets: Mapping[str, int]
    has_private_ca: bool = False
    trusted_proxies: tuple[str, ...] = ()
    repositories: tuple[str, ...] = ()
    text_id: str = ""
    settings_digest: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Greeting:
    """What a manager's gate returns to a key at the start of each command."""

    key: str
    app: str
    host: str
    cluster: ClusterOutline


@dataclass(frozen=True, slots=True, kw_only=True)
class HostSummary:
    """The facts of a host that a key may know.

    Attributes:
        identity: The content of its identity file.
        agents: The checksum of the zipapp.
        addresses: Pairs of network device and IPv4 address.
        sources: The application's sources and static files, as `SERVICE/VERSION`.
        has_failing_pull: Whether the application waits for an image whose pull has failed.
    """

    identity: str
    agents: str
    machine: str
    bits: int
    memory_kb: int
    has_docker: bool
    addresses: tuple[tuple[str, str], ...] = ()
    ipv6_addresses: tuple[str, ...] = ()
    sources: tuple[str, ...] = ()
    has_failing_pull: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceScope:
    """What the hosts' gates know about a service.

    Attributes:
        is_changeable: Whether a key may change its code.
        repositories: Those of its images, with their registries.
        assets: The directory of its image that has its assets.
    """

    is_changeable: bool = False
    is_member: bool = False
    repositories: tuple[str, ...] = ()
    assets: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """An application as the gates of workers and load balancers see it, whose tokens cannot read the specs.

    A manager's gate updates it in `keys.KEY_SCOPES` at the start of each command. A client can skip that step.

    Attributes:
        at: The Unix time at which it was written.
        artifacts: Those of its current and earlier versions.
        retained_images: The images in its repositories that any application needs.
        archives: The destinations of each volume with a continuous backup.
    """

    at: float = 0.0
    services: Mapping[str, ServiceScope] = field(default_factory=dict)
    artifacts: tuple[Artifact, ...] = ()
    retained_images: tuple[str, ...] = ()
    archives: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    hosts: Mapping[str, ClusterHost] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """The artifacts that a key may upload. The key proposes specs, and a manager's gate writes this to `keys.KEY_OFFERS`.

    Attributes:
        times: The Unix times of the application's recent offers, which limit their rate.
    """

    artifacts: tuple[Artifact, ...] = ()
    times: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class Receipt:
    """The offered artifacts that a host has verified, as pairs of name and build. It is in `keys.KEY_RECEIPTS`."""

    builds: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretsQuery:
    """The request for a `SecretsReport`. `chains` has the certificate of each route with `tls`, by domain and path."""

    chains: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteSecrets:
    """The names of the secrets whose current values a published route has. One with an earlier value is omitted.

    Attributes:
        passwords: For each user in `basic_auth`.
        tls_keys: For its private key, provided that the certificate in the query is the published one.
    """

    service: str
    passwords: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    tls_keys: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretsReport:
    """How an application's published secrets compare with one manager's copy of the cluster's state.

    Attributes:
        serial: The number of that copy's `version`. A majority of its `managers` stores each change.
        digests: For each published spec, the `secrets_digest` that an operator's deploy would give it.
        routes: By domain and path.
        kept_passwords: The services whose earlier versions keep a `basic_auth` password that has been replaced.
        outdated_logins: The registries whose password has changed since the application got it.
        are_hosts_outdated: Whether another secret of hosts.yml has changed since the hosts were deployed.
    """

    serial: int
    version: str
    managers: tuple[str, ...]
    digests: Mapping[str, str] = field(default_factory=dict)
    routes: Mapping[str, RouteSecrets] = field(default_factory=dict)
    kept_passwords: tuple[str, ...] = ()
    outdated_logins: tuple[str, ...] = ()
    are_hosts_outdated: bool = False


# The calls that only the gate serves. They have no handler in the zipapp.
GREET = Call("greet", "", lambda: NoneType, lambda: Greeting, subject="the gate's greeting", repeat=True)
SUMMARIZE = Call("summarize", "", lambda: NoneType, lambda: HostSummary, subject="the host's summary", repeat=True)
CHECK_SECRETS = Call(
    "check-secrets", "", lambda: SecretsQuery, lambda: SecretsReport, subject="the state of the secrets", repeat=True
)
CONFIRM_UPLOADS = Call("confirm-uploads", "", lambda: NoneType, lambda: NoneType, repeat=True, timeout=180)
RELAY = Stream("consul", "", lambda: NoneType, total_timeout=UNLIMITED)  # HTTP requests to Consul, and their responses
