"""Many replicas are replaced in batches without a failed request, and a version that fails late is still reverted."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from fabfile.chaos.runner.load import LoadTarget
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.workloads import is_serving, python_command, set_services

SITE = LoadTarget("127.0.7.6", "many.lab.test")
REPLICAS = 12
# It takes 3 s to start. With CRASH_AFTER, it exits that many seconds after it has opened its port.
SERVER = """
import os, socket, threading, time
time.sleep(3)
server = socket.create_server(("", int(os.environ["PORT"])))
if seconds := os.environ.get("CRASH_AFTER"):
    threading.Timer(float(seconds), os._exit, [1]).start()
def respond(client):
    with client:
        if client.recv(65536):
            client.sendall(b"HTTP/1.1 200 OK\\r\\nContent-Length: 0\\r\\nConnection: close\\r\\n\\r\\n")
while True:
    threading.Thread(target=respond, args=[server.accept()[0]]).start()
"""


def configure(lab: Lab, **env: str) -> None:
    entry = {"command": python_command(SERVER), "port": 8000, "replicas": REPLICAS, "domain": SITE.domain, "env": env}
    set_services(lab, {"many": entry})


@contextmanager
def requests() -> Iterator[list[bool]]:
    """Send requests during the block, and collect whether each has succeeded."""
    results, stopped = list[bool](), threading.Event()

    def send() -> None:
        while not stopped.wait(0.05):
            results.append(is_serving(SITE))

    (thread := threading.Thread(target=send)).start()
    try:
        yield results
    finally:
        stopped.set()
        thread.join()


@pytest.fixture(scope="module")
def many(services_lab: Lab) -> Lab:
    configure(services_lab, VERSION="1")
    services_lab.inv_ok("service.deploy", "--yes")
    eventually(lambda: is_serving(SITE))
    return services_lab


def test_no_request_fails(many: Lab) -> None:
    configure(many, VERSION="2")
    with requests() as results:
        many.inv_ok("service.deploy", "--yes")
    assert (set(results), len(service_hosts(many, "many"))) == ({True}, REPLICAS)


def test_crash_during_a_batch_reverts_all_replicas(many: Lab) -> None:
    configure(many, CRASH_AFTER="7")
    result = many.inv("service.deploy", "--yes")
    assert (result.returncode, "failed and was reverted" in result.stderr) == (1, True), result.stderr
    assert (is_serving(SITE), len(service_hosts(many, "many"))) == (True, REPLICAS)
    configure(many, VERSION="2")
    many.inv_ok("service.deploy", "--yes")
