"""The life of a cluster on one server with Oracle Cloud's firewall rules. support/stock_host.py describes that server."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from fabfile.session.artifacts.binaries import load_pins
from tests.e2e.support.lab import eventually
from tests.e2e.support.postgres import CLIENT, DB, lab_docker
from tests.e2e.support.postgres_image import provide_substitute
from tests.e2e.support.stock_host import IS_THIS_MACHINE, Project, StockHost, lab_host, this_machine

# It responds with $GREETING, as the database returns it. Perl is the only interpreter with sockets in that image.
SERVER = r"""
use IO::Socket::INET;
$SIG{PIPE} = "IGNORE";
my $server = IO::Socket::INET->new(LocalPort => 8080, Listen => 128, ReuseAddr => 1) or die;
while (my $client = $server->accept) {
    do { local $/ = "\r\n\r\n"; <$client> } or next;
    my $page = `psql "$ENV{DATABASE_URL}" -Atc "SELECT upper('$ENV{GREETING}')"`;
    print $client "HTTP/1.0 ", $? ? "500 Error" : "200 OK", "\r\n\r\n", $page;
}
"""


@pytest.fixture
def host(request: pytest.FixtureRequest, tmp_path: Path) -> StockHost:
    if IS_THIS_MACHINE:
        return this_machine(tmp_path)
    request.getfixturevalue("fresh_lab")
    created = lab_host("lb1")
    provide_substitute(lab_docker(), "lb1")
    return created


def deploy(project: Project, greeting: str) -> None:
    web = {**CLIENT, "replicas": 1, "command": ["perl", "/server.pl"], "files": ["server.pl:/server.pl"], "port": 8080}
    services = {"db": {"postgres": DB["postgres"]}, "web": {**web, "domain": "*", "env": {"GREETING": greeting}}}
    (project.directory / "server.pl").write_text(SERVER)
    (project.directory / "services.yml").write_text(json.dumps({"services": services}))
    project.run("deploy", "--yes")


def test_init_deploy_restore_and_destroy(host: StockHost, tmp_path: Path) -> None:
    project = Project(tmp_path, host.key)
    assert "firewall_coexist" in project.init(host)
    deploy(project, "first")
    assert host.visit() == "FIRST"
    if os.environ.get("NEXUS_TEST_RELEASED"):  # instead of the fallback to Debian's packages
        assert all(load_pins(program).default in host.run(f"{program} version") for program in ("consul", "caddy"))

    project.run("snapshot.save", "first.snap")
    deploy(project, "second")
    assert host.visit() == "SECOND"
    project.run("snapshot.restore", "first.snap", "--yes")
    eventually(lambda: host.visit() == "FIRST", 120, host.visit)

    project.run("destroy", "--volumes", "--yes", "--cluster", "shop")
    rules = host.run("iptables -S")
    assert ("nexus" in rules, "-A INPUT -j REJECT" in rules) == (False, True)
