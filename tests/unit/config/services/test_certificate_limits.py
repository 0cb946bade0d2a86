"""Tests of the warnings about Let's Encrypt's limit of certificates per name."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.config.model.cluster import Cluster
from fabfile.config.model.service import Published
from fabfile.config.services.certificate_limits import new_balancer_warnings, new_name_warnings, recovery_warnings
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.routes import Route
from tests.support.samples.cluster import CLUSTER

SITE = Route(service="web", domain="example.org", aliases=("www.example.org",))


def with_balancers(count: int, **settings: Any) -> Cluster:
    balancer = CLUSTER.hosts_with_role("loadbalancer")[0]
    hosts = tuple(replace(balancer, name=f"lb{n}") for n in range(count))
    return replace(CLUSTER, hosts=hosts, **{"internal_ca": None, **settings})


def test_new_name_needs_a_certificate_for_each_load_balancer() -> None:
    (warning,) = new_name_warnings(with_balancers(6), [replace(SITE, aliases=())], [SITE])
    assert warning.startswith("6 load balancers each order a certificate for www.example.org.")
    assert not [*new_name_warnings(with_balancers(5), [], [SITE]), *new_name_warnings(with_balancers(6), [SITE], [SITE])]


@pytest.mark.parametrize(
    ("settings", "route", "count"),
    [
        ({"acme_authority": "https://acme-v02.api.letsencrypt.org/directory"}, {}, 1),
        ({"acme_authority": "https://acme-staging-v02.api.letsencrypt.org/directory"}, {}, 0),
        ({"acme_authority": "https://ca.example.org/directory"}, {}, 0),
        ({"internal_ca": True}, {}, 0),
        ({}, {"custom_certificate": "abc"}, 0),
        ({}, {"owner": "shop"}, 0),
        ({}, {"domain": "a.internal", "aliases": ("*", "192.0.2.1")}, 0),
    ],
)
def test_only_certificates_from_lets_encrypt_count(settings: dict[str, Any], route: dict[str, Any], count: int) -> None:
    assert len([*new_name_warnings(with_balancers(6, **settings), [], [replace(SITE, **route)])]) == count


@pytest.mark.parametrize(("existing", "total", "count"), [(4, 5, 0), (5, 6, 1), (6, 6, 0), (0, 6, 1)])
def test_new_load_balancers_add_to_the_existing_ones(existing: int, total: int, count: int) -> None:
    hosts = {f"lb{n}": ClusterHost(address=f"10.77.{n}.1", roles=("loadbalancer",)) for n in range(existing)}
    published = Published(routes=(SITE,), hosts=DesiredHosts(range="10.77.0.0/16", hosts=hosts))
    assert len([*new_balancer_warnings(with_balancers(total), published, [f"lb{n}" for n in range(total)])]) == count


def test_recovery_adds_to_the_lost_cluster() -> None:
    assert [len([*recovery_warnings(with_balancers(count), [SITE])]) for count in (2, 3)] == [0, 1]
