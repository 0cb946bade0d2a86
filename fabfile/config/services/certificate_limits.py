"""Warn when the load balancers would order more certificates for a name than Let's Encrypt issues.

Each load balancer orders its own certificate for each name. Let's Encrypt counts the orders of all accounts for the same
set of names: https://letsencrypt.org/docs/rate-limits/#new-certificates-per-exact-set-of-identifiers
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from nexus_agents.protocol.routes import Route

from ..model.cluster import Cluster
from ..model.service import Published
from .keys.certificates import PRIVATE_SUFFIXES

CERTIFICATES_PER_WEEK = 5
_PRODUCTION_URL = "https://acme-v02.api.letsencrypt.org/"  # its staging server has far higher limits
_MAX_LISTED_NAMES = 3


def new_name_warnings(cluster: Cluster, published: Iterable[Route], desired: Iterable[Route]) -> Iterator[str]:
    """Warn about the names that a deploy adds, if not every load balancer can get their certificate."""
    names = _ordered_names(cluster, desired) - _ordered_names(cluster, published)
    yield from _warnings(names, len(cluster.hosts_with_role("loadbalancer")))


def new_balancer_warnings(cluster: Cluster, published: Published, selected: Collection[str]) -> Iterator[str]:
    """Warn if the `selected` hosts include new load balancers, whose orders may exceed the limit for the served names."""
    hosts = published.hosts.hosts if published.hosts else {}
    existing = {name for name, host in hosts.items() if "loadbalancer" in host.roles}
    new = {host.name for host in cluster.hosts_with_role("loadbalancer") if host.name in selected} - existing
    yield from _warnings(_ordered_names(cluster, published.routes), len(new), len(existing), "the other load balancers")


def recovery_warnings(cluster: Cluster, routes: Iterable[Route]) -> Iterator[str]:
    """Warn if a recovery may exceed the limit. The lost cluster is assumed to have had as many load balancers."""
    count = len(cluster.hosts_with_role("loadbalancer"))
    yield from _warnings(_ordered_names(cluster, routes), count, count, "the lost cluster or an earlier recovery")


def _ordered_names(cluster: Cluster, routes: Iterable[Route]) -> set[str]:
    """Return the names whose certificates come from Let's Encrypt."""
    if cluster.internal_ca or not (cluster.acme_authority or _PRODUCTION_URL).startswith(_PRODUCTION_URL):
        return set()
    owned = [route for route in routes if not route.owner]
    custom = {name for route in owned if route.custom_certificate for name in route.domains}
    names = {name for route in owned for name in route.domains} - custom
    return {
        name for name in names if not ("*" in name or name.endswith(PRIVATE_SUFFIXES) or name.replace(".", "").isdigit())
    }


def _warnings(names: Collection[str], orders: int, earlier: int = 0, earlier_by: str = "") -> Iterator[str]:
    """Yield the warning for `orders` new orders per name, after up to `earlier` ones whose dates are unknown."""
    if not (names and orders) or orders + earlier <= CERTIFICATES_PER_WEEK:
        return
    listed = ", ".join(sorted(names)[:_MAX_LISTED_NAMES])
    if len(names) > _MAX_LISTED_NAMES:
        listed += f" and {len(names) - _MAX_LISTED_NAMES} more"
    subject = "1 load balancer orders a certificate" if orders == 1 else f"{orders} load balancers each order a certificate"
    condition = "so" if orders > CERTIFICATES_PER_WEEK else f"so if {earlier_by} got any in the last 7 days,"
    yield (
        f"{subject} for {listed}. Let's Encrypt issues {CERTIFICATES_PER_WEEK} per name and week, {condition} HTTPS can "
        "fail on some until it issues more, one every 34 hours; use fewer load balancers, or your own certificate (tls)"
    )
