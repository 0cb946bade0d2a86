"""Load balancer routes and their options."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from nexus_agents.protocol.routes import Route

from ...common.errors import KeyPath

ACCESS_KEYS = ("allow_from", "basic_auth", "forward_auth")
EVERYONE = ("0.0.0.0/0", "::/0")  # as a value of `allow_from`
ANY_ADDRESS = 'allow_from: [0.0.0.0/0, "::/0"]'  # the same, for messages
_UNKNOWN_DIGEST = "unknown"  # of a certificate, until a deploy has read its key


@dataclass(frozen=True, slots=True)
class CustomCertificate:
    """A TLS certificate supplied by the operator.

    Attributes:
        file: The certificate file, relative to services.yml.
        key: The name of the secret with the private key.
        chain: The PEM content of `file`.
    """

    file: str
    key: str
    chain: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class MaintenancePage:
    """Maintenance mode: the load balancers respond with 503 while the instances keep running.

    Attributes:
        file: The HTML page, relative to services.yml. Empty for the default page.
        page: The content of `file`.
    """

    file: str = ""
    page: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceRoute(Route):
    """A route as services.yml declares it. `Service.route_entries` adds the settings that belong to the whole service.

    Attributes:
        opened: The `ACCESS_KEYS` that it explicitly opens.
        inherited: For each of the `ACCESS_KEYS` whose value is another route's, the domain and path of that route.
        derived_from: For a route that `access.resolve_access` has added, the key path of the one that it is a part of.
    """

    service: str = ""
    basic_auth: Mapping[str, str] = field(default_factory=dict)  # user -> the name of the secret with the password
    tls: CustomCertificate | None = None
    opened: tuple[str, ...] = ()
    inherited: Mapping[str, str] = field(default_factory=dict)
    derived_from: KeyPath | None = None

    def __post_init__(self) -> None:
        # Only a deploy knows the hashes. An account without one makes the load balancer reject the route, whereas a
        # missing account could open the route to everyone.
        object.__setattr__(self, "accounts", {user: self.accounts.get(user, "") for user in self.basic_auth})
        object.__setattr__(self, "custom_certificate", (self.custom_certificate or _UNKNOWN_DIGEST) if self.tls else "")


def restrictions(route: Route) -> list[str]:
    """Return the keys of services.yml that restrict access to the route."""
    settings = {"allow_from": route.networks, "basic_auth": route.accounts, "forward_auth": route.forward_auth}
    return [key for key, value in settings.items() if value]
