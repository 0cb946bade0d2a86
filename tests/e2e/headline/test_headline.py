"""The README's first claim: power off one of three servers, even the database's, and lose no write. CI runs this."""

from __future__ import annotations

import json
import platform
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPException
from itertools import count
from pathlib import Path

import pytest
import yaml

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from fabfile.lab import compose
from tests.e2e.support.catalogs import EXTENSIONS, SCHEMA, describe, run_sql, without_pgvector
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.postgres import CLIENT, DB, SECONDS, WORKERS, Postgres
from tests.e2e.support.postgres_image import IS_OFFICIAL, VERSION
from tests.e2e.support.recovery_points import as_option, next_second, wait_for_open_range
from tests.e2e.support.standby import VOLUMES, Site, upload_service, uploading

pytestmark = pytest.mark.skipif(
    platform.machine() != "x86_64" and not IS_OFFICIAL, reason="the substitute for the image is tested only on amd64"
)

HAS_BTRFS = "btrfs" in Path("/proc/filesystems").read_text()  # the nodes share this kernel, and cannot load modules
DOMAIN = "shop.lab.test"
ADDRESSES = {node.name: node.ssh for node in compose.NODES if node.name in WORKERS}
# Perl is the only interpreter with sockets in the database's image. A load balancer may repeat a GET.
SERVER = r"""
use IO::Socket::INET;
$SIG{PIPE} = "IGNORE";
my $server = IO::Socket::INET->new(LocalPort => 8080, Listen => 128, ReuseAddr => 1) or die;
while (my $client = $server->accept) {
    my $request = do { local $/ = "\r\n\r\n"; <$client> } or next;
    my $failed = $request =~ m{^GET /order/(\d+) }
        && system "psql", $ENV{DATABASE_URL}, "-qc", "INSERT INTO public.orders VALUES ($1)";
    print $client "HTTP/1.0 ", $failed ? "500 Error" : "200 OK", "\r\nContent-Length: 0\r\n\r\n";
}
"""
WEB = {
    **CLIENT,
    "command": ["perl", "/server.pl"],
    "files": ["server.pl:/server.pl"],
    "env": {"PGCONNECT_TIMEOUT": "3"},
    "port": 8080,
    "domain": DOMAIN,
}


@pytest.fixture(scope="module")
def shop(fresh_lab: Lab) -> Postgres:
    """Three servers with all roles, two repositories, a web service and a database with three members."""
    lab, database = fresh_lab, Postgres(fresh_lab)
    inventory = yaml.safe_load(lab.inventory.read_text())
    hosts = {name: inventory["hosts"][name] | {"roles": ["manager", "worker", "loadbalancer"]} for name in WORKERS}
    lab.inventory.write_text(json.dumps(inventory | {"hosts": hosts, "backups": {h: {"host": h} for h in WORKERS[:2]}}))
    lab.inventory.with_name("server.pl").write_text(SERVER)
    database.provide_images()
    extensions, schema = without_pgvector() if IS_OFFICIAL else (EXTENSIONS, SCHEMA)
    database.configure(
        db={**DB, "postgres": {"version": VERSION, "extensions": extensions}},
        web=WEB,
        gallery=upload_service() if HAS_BTRFS else None,
        client=None,
    )
    lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=4 * SECONDS)
    run_sql(lab, "db-1", f"{schema} SET ROLE app; CREATE TABLE public.orders (number int)")
    return database


@contextmanager
def placing_orders() -> Iterator[list[int]]:
    """Send numbered orders to every load balancer. Yields the numbers that have been acknowledged."""
    acknowledged: list[int] = []
    stopped = threading.Event()

    def send(first: int, address: str) -> None:
        for number in count(first, len(ADDRESSES)):
            target = LoadTarget(address, DOMAIN, f"/order/{number}")
            with suppress(OSError, HTTPException):
                if fetch(target, make_tls_context(target))[0] == 200:
                    acknowledged.append(number)
            if stopped.wait(0.2):
                return

    with ThreadPoolExecutor(len(ADDRESSES)) as pool:
        clients = pool.map(send, count(), ADDRESSES.values())
        try:
            yield acknowledged
        finally:
            stopped.set()
        list(clients)


@contextmanager
def uploads_on(lab: Lab, host: str) -> Iterator[Callable[[], None]]:
    """Keep storing uploads on the host. Yields a function that waits until its standby has taken over, and has them all."""
    if not HAS_BTRFS:
        yield lambda: None
        return
    site = Site(lab)
    with uploading() as uploads:
        lab.inv_ok("volume.move", VOLUMES[0], host, "--yes")
        _, standby, _ = site.hosts_in_sync()

        def check() -> None:
            lab.eventually(standby, "systemctl is-active nexus-svc-gallery", SECONDS)
            uploads.wait_for_more()
            acknowledged = set(uploads.acknowledged)
            assert acknowledged - site.stored(standby, *VOLUMES) == set()

        yield check


def wait_for_more(orders: list[int], database: Postgres) -> None:
    goal = len(orders) + 30
    eventually(lambda: len(orders) >= goal, SECONDS, database.members)


def test_no_write_is_lost_with_the_leaders_host_and_a_backup_undoes_a_mistake(shop: Postgres) -> None:
    lab = shop.lab
    shop.wait_ready()
    assert shop.admin_sql("SHOW wal_keep_size") != "128MB"  # Patroni's default; a lab needs a disk on which 5 % is more
    assert shop.admin_sql("SHOW wal_compression") == "lz4"
    with placing_orders() as orders:
        wait_for_more(orders, shop)
        with uploads_on(lab, leader := shop.leader()) as check_uploads, shop.powered_off(leader):
            check_uploads()
            wait_for_more(orders, shop)
        shop.wait_ready()
        wait_for_more(orders, shop)
    stored = set(map(int, shop.admin_sql("TABLE public.orders").split()))
    print(f"{len(orders)} orders were acknowledged, and {len(stored)} are stored")
    assert set(orders) - stored == set()

    eventually(lambda: all(len(service_hosts(lab, name)) == len(WORKERS) for name in ("db", "web")), SECONDS, lab.status)
    shop.admin_sql("CREATE RULE closed AS ON INSERT TO public.orders DO INSTEAD NOTHING")  # a request may still be queued
    result = lab.inv("volume.backup", "db-data", "--json", timeout=SECONDS)
    assert result.returncode == 0, result.stderr
    backup = json.loads(result.stdout)
    saved = describe(lab, "db-1")
    shop.admin_sql("CREATE TABLE public.late_order AS SELECT 7")
    extended = describe(lab, "db-1")
    wait_for_open_range(shop, "db-data")
    before_mistake = next_second()
    shop.admin_sql("DELETE FROM public.orders")
    assert describe(lab, "db-1") != saved
    lab.inv_ok("volume.restore", "db-data", "--at", backup["backups"][0]["id"], "--yes", timeout=2 * SECONDS)
    assert describe(lab, "db-1") == saved

    # The dump lacks this order, and the time precedes a restore.
    lab.inv_ok("volume.restore", "db-data", "--at", as_option(before_mistake), "--yes", timeout=2 * SECONDS)
    assert describe(lab, "db-1") == extended
    shop.admin_sql("DROP RULE closed ON public.orders")
    with placing_orders() as orders:
        wait_for_more(orders, shop)
