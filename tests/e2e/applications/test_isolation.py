"""Three applications on one worker have their own `db`, and reach each other only on a shared network."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from fabfile.lab import demo_services
from tests.e2e.support.instances import RESOLVER, instance, run_in_network, service_address
from tests.e2e.support.lab import Lab, eventually, extra_services, service_lines
from tests.e2e.support.repositories import Repository, application
from tests.e2e.support.security_checks import ADDRESS

HOST = "w1"
SHOP = "shop-with-a-name-of-forty-characters-abc"
LONG = "long-name-of-22-chars1"  # with SHOP, the longest qualified name
_SERVER = "cd /tmp; echo $NEXUS_APP $NEXUS_SERVICE >index.html; exec busybox httpd -f -p $PORT"
_GET_OWN_DB = ["sh", "-c", f"busybox wget -qO- http://db/ | grep -x '{SHOP} db'"]
_BUS = {"bus": {"shared": True}}


def command(**keys: Any) -> dict[str, Any]:
    return {"command": ["sh", "-c", _SERVER], "port": 80, "labels": {"host": HOST}, **keys}


def container(**keys: Any) -> dict[str, Any]:
    return {"image": demo_services.DEMO_IMAGE, "port": 8081, "labels": {"host": HOST}, **keys}


SHOP_SERVICES = {
    "db": command(aliases=["pg"]),
    "web": container(networks=["default", "bus"]),
    "onhost": container(network="host", dns=[ADDRESS["spare"]]),
    "agent": command(network="host", port=7004, depends_on=["db"], release=_GET_OWN_DB),
    LONG: command(depends_on=["db"], release=[*_GET_OWN_DB, "again"]),
}
BLOG_SERVICES = {"web": command(), "feed": command(networks=["default", "bus"])}


@pytest.fixture(scope="module")
def shop(services_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Repository]:
    """The shop's project. Its release commands succeed only if they reach its own `db`."""
    lab, root = services_lab, tmp_path_factory.mktemp("projects")
    with (
        extra_services(lab, service_lines({"db": command()})),
        application(root / "blog", {"networks": _BUS, "services": BLOG_SERVICES}),
        application(root / SHOP, {"networks": _BUS, "services": SHOP_SERVICES}) as project,
    ):
        yield project


def get(lab: Lab, client: str, target: str) -> str:
    """Return the page at `target` as an instance gets it, or "" if it gets none."""
    return run_in_network(lab, instance(lab, client), f"curl -fsS -m 3 http://{target}/", check=False).strip()


def test_db_is_the_callers_own(shop: Repository, services_lab: Lab) -> None:
    lab = services_lab
    for client in ("web", "onhost", "agent", LONG):
        for name in ("db", "pg", "db.nexus.internal"):
            assert get(lab, f"{SHOP}_{client}", name) == f"{SHOP} db", (client, name)
    for service in ("web", "onhost", LONG):
        assert f"{SHOP} db" in shop.inv_ok("service.run", service, "--", "/bin/busybox", "wget", "-qO-", "http://db/")
    web = instance(lab, f"{SHOP}_web")
    for server in (RESOLVER, "127.0.0.11"):  # like nginx's `resolver`, which has no search domain
        assert service_address(lab, f"{SHOP}_db") in run_in_network(lab, web, f"busybox nslookup -type=a db. {server}")
    assert lab.run(HOST, f"docker exec {web.container} /bin/busybox hostname") == f"web-{HOST}\n"
    assert (get(lab, "db", "db"), get(lab, "blog_web", "db")) == ("db", "")


def test_applications_connect_only_on_a_shared_network(shop: Repository, services_lab: Lab) -> None:
    lab = services_lab
    assert get(lab, f"{SHOP}_web", "feed.blog.nexus.internal") == "blog feed"
    assert get(lab, "blog_feed", f"web.{SHOP}.nexus.internal:8081") == "hello from a container"
    assert get(lab, "blog_web", f"web.{SHOP}.nexus.internal:8081") == ""
    for service in (f"{SHOP}_db", f"{SHOP}_agent"):
        target = instance(lab, service)
        for address in (target.address, service_address(lab, service)):
            assert get(lab, f"{SHOP}_web", f"{address}:{target.port}")
            assert [get(lab, client, f"{address}:{target.port}") for client in ("db", "blog_feed")] == ["", ""]


def test_names_survive_a_restart_of_the_router_and_the_dns_server(shop: Repository, services_lab: Lab) -> None:
    lab = services_lab
    lab.run(HOST, "systemctl restart nexus-router nexus-dns")
    eventually(lambda: [get(lab, f"{SHOP}_{client}", "db") for client in ("web", "agent")] == [f"{SHOP} db"] * 2)
    assert "DNS " not in lab.inv("verify").stdout
