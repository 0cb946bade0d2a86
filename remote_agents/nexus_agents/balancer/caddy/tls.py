"""Build Caddy's `tls` app: which CA signs each name, and when its certificate is obtained."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from ..routes import CATCH_ALL, format_ip_address, is_wildcard
from .acme import HTTP_CHALLENGE_ONLY
from .proxy import Json

# No public CA signs certificates for these.
PRIVATE_SUFFIXES = (".test", ".internal", ".local", ".lan", ".localhost", ".home.arpa", ".example", ".invalid")
_PRIVATE_WILDCARDS = ["*." * labels + suffix[1:] for suffix in PRIVATE_SUFFIXES for labels in (1, 2, 3)]
_INTERNAL: Json = {"issuers": [{"module": "internal"}]}


def is_private(domain: str, custom_ca: bool = False) -> bool:
    """Return whether `domain` needs Caddy's internal CA. A custom ACME CA signs private names, but not IP addresses."""
    return format_ip_address(domain) is not None or (
        not custom_ca and ("." not in domain or domain.endswith(PRIVATE_SUFFIXES))
    )


def tls_app(domains: list[str], custom: Mapping[str, Json], asked: Collection[str], settings: Mapping[str, Any]) -> Json:
    """Return the `tls` app, configured so that certificates are available as soon as a reload opens the new listener.

    The listener opens before Caddy starts managing its domains. `on_demand` reads the storage during the handshake, and is
    restricted to its subjects, so clients cannot request other names. `automate` obtains certificates at startup, which
    may be too late. It is still used for ACME, because Caddy then retries a failed order without waiting for a client.
    It is also the only option for IP addresses, which a handshake never contains.

    A wildcard gets a single certificate from Caddy's internal CA, because other CAs require a DNS challenge.

    Args:
        asked: The wildcards, and perhaps `*`, for which each name that `on_demand.ask_server` allows gets its own.
    """
    wildcards = [d for d in domains if d not in custom and d not in asked and is_wildcard(d)]
    domains = [d for d in domains if d not in custom and not is_wildcard(d)]
    custom_ca = "ca" in (settings.get("acme") or {})
    private = {d for d in (*domains, *asked) if settings.get("internal") or (d != CATCH_ALL and is_private(d, custom_ca))}
    issuer = {
        "module": "acme",
        **({"email": settings["email"]} if settings.get("email") else {}),
        **(HTTP_CHALLENGE_ONLY if settings.get("peers") or settings.get("trusted_proxies") else {}),
        **(settings.get("acme") or {}),
    }
    acme, named = {"issuers": [issuer]}, sorted({*asked} - {CATCH_ALL})
    policies: list[Json] = [  # the first match applies
        {"subjects": [d for d in domains if d in private and not format_ip_address(d)], **_INTERNAL, "on_demand": True},
        {"subjects": [d for d in domains if d in private and format_ip_address(d)], **_INTERNAL},
        {"subjects": [d for d in domains if d not in private], **acme},
        {"subjects": wildcards, **_INTERNAL},
        {"subjects": [d for d in named if d in private], **_INTERNAL, "on_demand": True},
        {"subjects": [d for d in named if d not in private], **acme, "on_demand": True},
    ]
    policies = [policy for policy in policies if policy["subjects"]]
    managed = sorted(d for policy in policies if "on_demand" not in policy for d in policy["subjects"])
    if CATCH_ALL in asked:
        rest = [name for name in _PRIVATE_WILDCARDS if name not in (*wildcards, *named)]  # Caddy rejects a duplicate
        policies += [] if custom_ca else [{"subjects": rest, **_INTERNAL, "on_demand": True}]
        policies.append({**(_INTERNAL if CATCH_ALL in private else acme), "on_demand": True})
    files = sorted({c["certificate"]: c for c in custom.values()}.items())
    custom_files = {"load_files": [certificate for _, certificate in files]} if files else {}
    return {"automation": {"policies": policies}, "certificates": {"automate": managed, **custom_files}}
