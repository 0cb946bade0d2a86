"""Tests that a load balancer on the internet serves a private name to everyone only if the file says so."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Published
from fabfile.config.services.warnings import find_service_warnings
from fabfile.deploy.plan.application import check_application
from tests.support.samples.access import EVERYONE, STAFF, VPN, site
from tests.support.samples.cluster import CLUSTER


@pytest.mark.parametrize("ssh", ["lb.example.org", "1.2.3.4"])
def test_open_private_name_is_refused_on_a_public_load_balancer(ssh: str) -> None:
    cluster = replace(CLUSTER, hosts=tuple(replace(host, ssh=ssh) for host in CLUSTER.hosts))
    with pytest.raises(InputError, match=r"web\.domain: a\.internal looks private"):
        check_application(cluster, site(web={"domain": "a.internal"}), {}, Published())
    for keys in ({"allow_from": VPN}, {"allow_from": EVERYONE}, {"basic_auth": STAFF}):
        services = site(web={"domain": "a.internal", **keys})
        check_application(cluster, services, {}, Published())
        assert not any("looks private" in line for line in find_service_warnings(services, cluster))


@pytest.mark.parametrize("ssh", ["192.168.1.2", "nas", "nas.lan"])
def test_open_private_name_is_only_a_warning_on_a_local_network(ssh: str) -> None:
    cluster = replace(CLUSTER, hosts=tuple(replace(host, ssh=ssh) for host in CLUSTER.hosts))
    services = site(web={"domain": "a.internal"})
    check_application(cluster, services, {}, Published())
    assert any("looks private" in line for line in find_service_warnings(services, cluster))
