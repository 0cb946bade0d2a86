"""`near`, on one host with all roles in each of three clouds."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import yaml

from fabfile.lab.compose import ORACLE_NODE
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.drills import run_drill
from tests.e2e.support.lab import Lab, eventually, services
from tests.e2e.support.postgres import SECONDS, Postgres
from tests.e2e.support.workloads import python_command

NODES = ("m1", "m2", "m3")
DOMAIN = "near.lab.test"
PROGRAM = """
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = os.environ["NEXUS_HOST"].encode() + self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""
WEB: dict[str, Any] = {
    "command": python_command(PROGRAM),
    "port": 8080,
    "check": "/",
    "replicas": "all",
    "domain": DOMAIN,
    "near": "db",
}


@pytest.fixture(scope="module")
def database(baseline: Baseline) -> Postgres:
    database = Postgres(baseline.new_nodes(clouds=True), NODES)
    inventory = yaml.safe_load(database.lab.inventory.read_text())
    roles = ["manager", "worker", "loadbalancer"]
    inventory["hosts"] = {n: inventory["hosts"][n] | {"roles": roles, "firewall_coexist": n == ORACLE_NODE} for n in NODES}
    database.lab.inventory.write_text(yaml.safe_dump(inventory))
    database.provide_images()
    database.configure(client=None, web=WEB)
    database.lab.inv_ok("deploy", "--yes", timeout=4 * SECONDS)
    return database


def request(lab: Lab, balancer: str, options: str = "") -> str:
    """Return the body, or curl's error."""
    target = f"--resolve {DOMAIN}:443:127.0.0.1 https://{DOMAIN}/"
    return lab.run(balancer, f"curl -sS --fail --insecure --max-time 30 {options} {target} 2>&1", check=False)


def wait_until_served_by(lab: Lab, host: str, balancers: Iterable[str] = NODES) -> None:
    def answers() -> set[str]:
        return {request(lab, node, options) for node in balancers for options in ("", "", "", "-d +body")}

    eventually(lambda: answers() == {host, f"{host}+body"}, SECONDS, answers)


def reloads(lab: Lab, node: str) -> int:
    return lab.run(node, "journalctl -q -o cat -u nexus-balancer").count("Caddy loaded a new configuration")


@contextmanager
def no_failed_get(lab: Lab) -> Iterator[None]:
    answers, done = list[str](), threading.Event()

    def load(node: str) -> None:
        while not done.wait(0.05):
            answers.append(request(lab, node))

    threads = [threading.Thread(target=load, args=[node]) for node in NODES]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        done.set()
        for thread in threads:
            thread.join()
    assert answers
    assert set(answers) <= set(NODES)


def test_every_load_balancer_prefers_the_host_of_the_leader(database: Postgres) -> None:
    leader = database.leader()
    wait_until_served_by(database.lab, leader)
    assert [i["host"] for i in services(database.lab)["web"]["instances"] if i.get("preferred")] == [leader]


def test_a_killed_preferred_instance_fails_no_get(database: Postgres) -> None:
    leader = database.leader()
    with no_failed_get(database.lab):
        report = run_drill(database.lab, "kill-service", "--target", "service:web")
    assert f"web on {leader}" in str(report)
    wait_until_served_by(database.lab, leader)


def test_a_rollout_fails_no_get(database: Postgres) -> None:
    with no_failed_get(database.lab):
        database.deploy(client=None, web=WEB | {"env": {"VERSION": "2"}})
    wait_until_served_by(database.lab, database.leader())


def test_requests_follow_a_failover_without_a_reload(database: Postgres) -> None:
    lab, old = database.lab, database.leader()
    survivors = [node for node in NODES if node != old]
    before = [reloads(lab, node) for node in survivors]
    assert all(before)
    with database.powered_off(old):
        assert {request(lab, node) for node in survivors} <= set(survivors)
        wait_until_served_by(lab, database.leader(), survivors)
        assert [reloads(lab, node) for node in survivors] == before
    database.wait_ready()
    wait_until_served_by(lab, database.leader())
