"""Tests of the names and the isolation of applications, with real nftables and dnsmasq in network namespaces."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from shlex import quote
from typing import Any

import pytest

from fabfile.health.routing import expected_answers
from fabfile.session.ssh.host_call import encode_call
from nexus_agents.protocol import calls
from nexus_agents.protocol.applications import qualified_name
from nexus_agents.protocol.call_messages import RoutingTargets
from nexus_agents.protocol.network import ServiceEntry
from nexus_agents.protocol.spec import PortMapping
from tests.support.polling import wait_for

from .test_real_network import endpoint, pytestmark
from .testbed import INTERNET, RESOLVER, SCRIPT, TCP, UDP, Cluster, network_state

__all__ = ["pytestmark"]
INTERNAL_RESOLVER = ("198.19.0.54", 53)


def service(app: str, name: str, number: int, *shared: str, host: int = 1, **fields: Any) -> dict[str, ServiceEntry]:
    name, networks = qualified_name(app, name), (qualified_name(app, "default"), *shared)
    endpoints = (endpoint(name, f"198.19.{host}.{number}"),)
    return {name: ServiceEntry(address=f"198.19.240.{number}", app=app, networks=networks, endpoints=endpoints, **fields)}


SERVICES = {
    **service("default", "web", 2),
    **service("default", "db", 3, aliases=("pg",)),
    **service("shop", "web", 4, "bus"),
    **service("shop", "db", 5, host=2, aliases=("pg", "outside.test"), internal=True),
    **service("blog", "web", 6),
    **service("blog", "feed", 7, "bus", host=2, aliases=("rss",)),
}


@pytest.fixture(scope="module")
def running_cluster() -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, SERVICES, bridge_netfilter=True)


@pytest.fixture
def cluster(running_cluster: Cluster) -> Cluster:
    running_cluster.apply(SERVICES)
    wait_for(lambda: all(client.resolve("x") for client in running_cluster.instances.values()))
    return running_cluster


@pytest.mark.parametrize("name", ["db", "db.nexus.internal", "db.service.consul", "pg", "pg.nexus.internal"])
def test_short_name_means_the_callers_own_service(cluster: Cluster, name: str) -> None:
    for client, server in (("web", "db"), ("shop_web", "shop_db"), ("shop_db", "shop_db")):
        instance = cluster.instances[client]
        assert instance.call(instance.resolve(name), 80).startswith(f"{server}:80")
    assert cluster.instances["shop_web"].resolve(name, server=INTERNAL_RESOLVER) == SERVICES["shop_db"].address
    assert cluster.instances["shop_web"].resolve(name, record_type=28) == "NODATA"
    assert cluster.instances["blog_web"].resolve(name) == "NXDOMAIN"


def test_alias_does_not_hide_a_public_name_from_other_applications(cluster: Cluster) -> None:
    answers = [cluster.instances[client].resolve("outside.test") for client in ("shop_web", "blog_web", "web")]
    assert answers == [SERVICES["shop_db"].address, INTERNET, INTERNET]


def test_internal_service_resolves_no_outside_name(cluster: Cluster) -> None:
    assert cluster.instances["shop_db"].resolve("www.outside.test") == "REFUSED"
    assert cluster.instances["shop_web"].resolve("www.outside.test") == INTERNET


def test_shared_network_connects_only_its_members(cluster: Cluster) -> None:
    shop, feed = cluster.instances["shop_web"], cluster.instances["blog_feed"]
    for name in ("feed.blog.nexus.internal", "rss.blog.nexus.internal"):
        assert shop.call(shop.resolve(name), 80).startswith("blog_feed:80")
    assert feed.call(feed.resolve("web.shop.nexus.internal"), 80).startswith("shop_web:80")
    for name in ("feed", "blog_feed", "web.blog.nexus.internal", "db.default.nexus.internal"):
        assert shop.resolve(name) == "NXDOMAIN"
    assert cluster.instances["blog_web"].is_blocked(SERVICES["shop_web"].address, 80)


@pytest.mark.parametrize("kind", [TCP, UDP])
def test_other_applications_are_unreachable_by_address(cluster: Cluster, kind: int) -> None:
    for client, server in (("blog_web", "db"), ("blog_feed", "shop_db"), ("web", "shop_web"), ("shop_web", "blog_web")):
        for address in (SERVICES[server].address, SERVICES[server].endpoints[0].address):
            assert cluster.instances[client].is_blocked(address, 80, kind)


@pytest.mark.parametrize("host", ["198.19.1.1", "198.19.2.1"])
def test_service_on_the_host_network_is_closed_to_other_applications_unless_published(cluster: Cluster, host: str) -> None:
    own, other = cluster.instances["shop_web"], cluster.instances["blog_web"]
    endpoints = (endpoint("shop_agent", host, host_network=True, ports=(PortMapping(host=9000, container=9000),)),)
    entry = ServiceEntry(address="198.19.240.9", app="shop", endpoints=endpoints)
    for on_balancers in (True, False):
        port = PortMapping(host=7000 if on_balancers else 9001, container=9001, public=True, on_balancers=on_balancers)
        cluster.apply(SERVICES | {"shop_agent": replace(entry, publish=(port,))})
        assert other.call(cluster.h1.external if on_balancers else host, port.host)
        for address in (entry.address, host):
            assert own.call(address, 9000)
            assert other.is_blocked(address, 9000)


@pytest.mark.slow
def test_instance_cannot_query_the_servers_of_another_application(cluster: Cluster) -> None:
    for number in range(4):
        for server in ((f"198.19.0.{56 + number}", 53), *((h.address, 61056 + number) for h in (cluster.h1, cluster.h2))):
            assert cluster.instances["web"].resolve("web", server=server) == ""


def test_host_network_has_a_resolver_for_each_application_also_after_a_restart(cluster: Cluster) -> None:
    def answers(app: str) -> list[str]:
        directory = cluster.h1.root / "run/nexus-router/apps" / app
        servers = [(directory / "resolv.conf").read_text().split()[1], *(directory / "resolvers").read_text().split()]
        return [cluster.h1.resolve("web", server=(server, 53)) for server in servers]

    cluster.apply(SERVICES | {"a_web": ServiceEntry(address="198.19.240.9", app="a")})  # only its release command runs
    cluster.h1.start_router()
    cluster.h1.tick()
    assert (answers("a"), answers("shop")) == (["198.19.240.9"] * 3, [SERVICES["shop_web"].address] * 3)


def test_verify_queries_the_servers_of_the_applications_on_a_host(cluster: Cluster) -> None:
    expected = expected_answers(network_state(SERVICES).table, "h2")
    apps = {name: app for name, (app, _) in expected.items()}
    command = encode_call(calls.CHECK_ROUTING, RoutingTargets(RESOLVER, apps, [])).as_one_command()
    answers = json.loads(cluster.h2.namespace.run(shlex.join(command)))["answers"]
    assert answers == {name: address for name, (_, address) in expected.items()}
    assert {"db.nexus.internal", "db.shop.nexus.internal", "rss.blog.nexus.internal"} <= answers.keys()


def test_one_off_run_resolves_the_names_of_its_application(cluster: Cluster) -> None:
    host = cluster.h2
    cluster.apply(SERVICES | {"new_db": ServiceEntry(address="198.19.240.9", app="new", networks=("new_default",))})
    (host.root / "run/nexus-worker/new_web.release.network").write_text("external new new_default\n")
    with ThreadPoolExecutor() as pool:
        start = pool.submit(host.attach, "new_web.release")
        wait_for(lambda: host.tick() and start.done())
    assert start.result().resolve("db") == "198.19.240.9"
    host.namespace.run(f"sh {quote(str(SCRIPT))} detach new_web.release")


def test_previews_reuse_servers_and_do_not_disturb_other_applications(cluster: Cluster) -> None:
    shop, directory = cluster.instances["shop_web"], cluster.h1.root / "run/nexus-router"
    with cluster.instances["shop_db"].open() as server, shop.open() as client:
        server.bind(("", 82))
        server.listen()
        client.connect((shop.resolve("db"), 82))
        for number in range(4):
            cluster.apply(SERVICES | service(f"a-pr{number}", "db", 9))
            assert shop.resolve("db") == SERVICES["shop_db"].address
        client.sendall(b"x")
        with server.accept()[0] as connection:
            assert connection.recv(1) == b"x"
    assert len(list((directory / "app-dns").iterdir())) == len(list((directory / "apps").iterdir())) == 3


@pytest.mark.parametrize("app", ["shop", "../x"])
def test_entry_cannot_claim_a_name_in_another_application(cluster: Cluster, app: str) -> None:
    forged = SERVICES | {"db": replace(SERVICES["db"], app=app)}
    cluster.serial += 1
    error, _ = cluster.h1.tick(network_state(forged, cluster.serial))
    assert (error.split()[-1], cluster.instances["shop_web"].resolve("db")) == ("db", SERVICES["shop_db"].address)


def test_mounted_resolv_conf_follows_the_search_domains_of_the_host(cluster: Cluster) -> None:
    host_file, router = cluster.h1.root / "run/resolv.conf", cluster.h1.root / "run/nexus-router"
    original = host_file.read_text()
    with (router / "resolv.conf").open() as default, (router / "apps/shop/resolv.conf").open() as named:  # like mounts
        before = [default.read(), named.read()]
        for line, suffix in (("search vpn.test office.test\n", " vpn.test office.test"), ("", "")):
            host_file.write_text(original + line)
            cluster.h1.tick()
            for file, text in zip((default, named), before, strict=True):
                file.seek(0)
                assert file.read().rstrip() == text.replace("nexus.internal", f"nexus.internal{suffix}").rstrip()
