"""Define the settings and the status of the agent that points public DNS records at the healthy load balancers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address

from .codec import LENIENT, OPTIONAL, TIMESTAMP, StrEnum, wire

DEFAULT_TTL = 30  # seconds
CLOUDFLARE_MIN_TTL = 60  # seconds, except on its Enterprise plan
RESYNC_INTERVAL = 60.0  # seconds between reads of unchanged records, and between writes of an unchanged status
TSIG_ALGORITHMS = ("hmac-sha256", "hmac-sha384", "hmac-sha512")


class DnsProvider(StrEnum):
    """How the records are changed."""

    RFC2136 = "rfc2136"
    CLOUDFLARE = "cloudflare"
    HOOK = "hook"


@dataclass(frozen=True, slots=True, kw_only=True)
class DnsSettings:
    """The `dns` entry of the agent's settings file. It contains a credential, so it is never stored in Consul."""

    provider: DnsProvider
    owner: str  # identifies the cluster in ownership records; no spaces, commas or quotes
    zones: tuple[str, ...] = ()  # lowercase, without a final dot; a hook without zones gets all domains
    ttl: int = DEFAULT_TTL
    adopt: tuple[str, ...] = ()  # the domains whose existing A and AAAA records may be replaced
    adopt_from: str = ""  # `OWNER/EPOCH` of a former cluster, whose records may be replaced
    secret: str = field(default="", repr=False)  # the TSIG key in base64, the API token, or any text for the hook
    server: str = ""  # RFC 2136: the name or address of the zones' primary server
    port: int = 53
    key_name: str = ""
    key_algorithm: str = TSIG_ALGORITHMS[0]
    command: tuple[str, ...] = ()  # the hook


def zone_of(domain: str, zones: Iterable[str]) -> str | None:
    """Return the most specific zone that contains the domain."""
    return max((zone for zone in zones if f".{domain}".endswith(f".{zone}")), key=len, default=None)


def managed_domains(domains: Iterable[str], zones: Collection[str]) -> list[str]:
    """Return the routes' domains that get records, sorted. Without `zones`, all except `*` and IP addresses do."""
    names = {domain.lower() for domain in domains if domain != "*" and not _is_address(domain)}
    return sorted(name for name in names if not zones or zone_of(name, zones))


def _is_address(domain: str) -> bool:
    try:
        ip_address(domain.strip("[]"))
    except ValueError:
        return False
    return True


def ownership_name(domain: str) -> str:
    """Return the name of the TXT record that holds a domain's owner and epoch."""
    return f"_nexus-wildcard{domain[1:]}" if domain.startswith("*.") else f"_nexus.{domain}"


class BalancerState(StrEnum):
    """A load balancer, as observed from the primary's host."""

    HEALTHY = "healthy"
    RECOVERING = "recovering"  # responds again, but not for long enough; published only if none is healthy
    DRAINING = "draining"  # published only if no other responds
    UNRESPONSIVE = "unresponsive"  # its host is alive, but Caddy does not respond
    HOST_DOWN = "host-down"


class RecordState(StrEnum):
    """The outcome of the last attempt to update a domain's records."""

    SYNCED = "synced"  # read back from the provider, or the hook succeeded
    ALIAS = "alias"  # a CNAME to another managed domain, which needs no update
    PENDING = "pending"
    NO_BALANCER = "no-balancer"  # none responds, so the records are left as they are
    NOT_ADOPTED = "not-adopted"  # it has records that the cluster did not create
    CNAME = "cname"  # a CNAME to the unmanaged name in `detail`; never replaced
    OTHER_OWNER = "other-owner"  # the ownership record has the `OWNER/EPOCH` in `detail`, or is unreadable
    FENCED = "fenced"  # the ownership record has a later epoch; `detail` is `OWNER/EPOCH`
    FAILED = "failed"  # `detail` has the provider's error

    @property
    def is_ok(self) -> bool:
        return self in (RecordState.SYNCED, RecordState.ALIAS)

    @property
    def is_foreign(self) -> bool:
        """Whether someone else created the records, so that the agent does not change them."""
        return self in (RecordState.NOT_ADOPTED, RecordState.CNAME, RecordState.OTHER_OWNER)


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainStatus:
    """The records of one domain."""

    state: RecordState = field(default=RecordState.PENDING, metadata=LENIENT)
    addresses: tuple[str, ...] = ()  # the last known A and AAAA records, sorted
    detail: str = field(default="", metadata=OPTIONAL)  # for display only
    # The load balancers that respond, but present no unexpired certificate for the domain.
    without_certificate: tuple[str, ...] = field(default=(), metadata=OPTIONAL)

    def describe_problem(self, domain: str) -> str:
        """Return why the records are not maintained, or "" if they are. The text may contain the provider's output."""
        marker = f"the TXT record {ownership_name(domain)}"
        remedy = f"set dns.adopt_from to {self.detail}" if self.detail else f"delete {marker}"
        return {
            RecordState.PENDING: "the update is pending",
            RecordState.NO_BALANCER: "no load balancer responds",
            RecordState.NOT_ADOPTED: "it has records that the cluster did not create; add it to dns.adopt in hosts.yml",
            RecordState.CNAME: f"it is a CNAME to {self.detail}; delete that record",
            RecordState.OTHER_OWNER: f"it belongs to another cluster; to take it over, {remedy}",
            RecordState.FENCED: f"it has a later epoch; if you reinstalled all hosts, {remedy}",
            RecordState.FAILED: f"the update failed: {self.detail}",
        }.get(self.state, "")


@dataclass(frozen=True, slots=True, kw_only=True)
class DnsStatus:
    """The agent on the primary's host writes it to `keys.DNS_STATUS`, on changes and every RESYNC_INTERVAL."""

    host: str
    epoch: int
    at: float = field(metadata=TIMESTAMP)  # Unix seconds
    balancers: Mapping[str, BalancerState] = field(default_factory=dict, metadata=wire(skip_invalid=True))
    # A removed domain stays until its records are deleted. A hook without domains reports its result under `*`.
    domains: Mapping[str, DomainStatus] = field(default_factory=dict, metadata=wire(skip_invalid=True))
    active: str = field(default="", metadata=OPTIONAL)  # the load balancer to which a hook should move a floating IP

    def domains_at(self, addresses: Collection[str]) -> list[str]:
        """Return the domains whose records contain one of the addresses."""
        return sorted(name for name, domain in self.domains.items() if set(domain.addresses) & set(addresses))
