"""An application in its own repository, whose site writes a row to PostgreSQL for each request."""

from __future__ import annotations

import json
from pathlib import Path

from fabfile.chaos.runner.load import LoadTarget
from tests.e2e.support.backups import PSQL
from tests.e2e.support.baseline import log
from tests.e2e.support.database_image import ensure_database_image
from tests.e2e.support.repositories import ENTRY_POINTS, Repository

ORDER = LoadTarget("127.0.7.6", "shop.lab.test", "/order")
SQL = ("service.exec", "db", "--", *PSQL, "-c")

# Perl is the only interpreter with sockets in the database's image.
SERVER = r"""
use IO::Socket::INET;
my $server = IO::Socket::INET->new(LocalPort => 8080, Listen => 128, ReuseAddr => 1) or die;
my $url = $ENV{DATABASE_URL} // "postgresql://postgres\@db";
while (my $client = $server->accept) {
    my $request = do { local $/ = "\r\n\r\n"; <$client> } or next;
    my $failed = $request =~ m{^GET /order } && system "psql", $url, "-qc", "INSERT INTO orders DEFAULT VALUES";
    print $client "HTTP/1.0 ", $failed ? "500 Error" : "200 OK", "\r\nContent-Length: 0\r\n\r\n";
}
"""


def create_shop(directory: Path) -> Repository:
    """Commit the application `shop`, which needs the secret PGPASSWORD. Its database is backed up every minute."""
    image = ensure_database_image(log)
    web = {
        "image": image,
        "command": ["perl", "/server.pl"],
        "files": ["server.pl:/server.pl"],
        "port": 8080,
        "check": "/",
        "replicas": 2,
        "domain": ORDER.domain,
        "secrets": ["PGPASSWORD"],
        "stop_timeout": "1s",
    }
    db = {
        "image": image,
        "port": 5432,
        "volumes": [{"source": "ledger", "target": "/var/lib/postgresql", "backup": {"every": "1m", "keep": "1d"}}],
        "secret_files": ["PGPASSWORD"],
        "env": {"PASSWORD_FILE": "/run/secrets/PGPASSWORD"},
        "check": {"exec": ["pg_isready", "-h", "127.0.0.1", "-U", "postgres"]},
        "stop_signal": "SIGINT",
        "backup": ["pg_dump", "-U", "postgres", "postgres"],
        "restore": list(PSQL),
    }
    shop = Repository.create(directory)
    document = {"app": "shop", "cluster": ENTRY_POINTS, "services": {"web": web, "db": db}}
    shop.commit({"services.yml": document, "server.pl": SERVER})
    return shop


def order_count(shop: Repository) -> int:
    return int(shop.inv(*SQL, "SELECT count(*) FROM orders").stdout)


def backup_ids(shop: Repository) -> set[str]:
    return {backup["id"] for backup in json.loads(shop.inv("volume.backups", "ledger", "--json").stdout)["backups"]}
