"""Requests that cannot be repeated succeed while a host with all roles returns and the replicas spread again."""

from __future__ import annotations

import http.client
import threading
import time
from contextlib import ExitStack, closing, suppress

from fabfile.lab.power import LabPowerSwitch
from tests.e2e.support.backups import write_project
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import eventually, services
from tests.e2e.support.postgres import lab_docker

HOSTS = {"m1": "127.0.7.1", "m2": "127.0.7.2", "m3": "127.0.7.3"}
SERVER = """
import http.server, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        time.sleep(0.3)
        self.send_response(200)
        self.end_headers()
    do_GET = do_POST
http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""


def test_no_post_fails_while_a_host_returns_repeatedly(baseline: Baseline) -> None:
    """From its third failure, the host is flapping. It must still get a replica, because the others share one host."""
    lab, responses = baseline.new_nodes(), list[tuple[int, str, str]]()
    power, roles = LabPowerSwitch(lab_docker()), ["manager", "loadbalancer", "worker"]
    web = {"source": "./site", "command": ["python3", "server.py"], "port": 8080, "replicas": 2, "domain": "*"}
    write_project(lab, roles={"m1": roles, "m2": roles, "m3": roles[:2]}, backups={}, services={"web": web})
    (lab.inventory.parent / "site").mkdir()
    (lab.inventory.parent / "site/server.py").write_text(SERVER)
    lab.deploy()

    def post(host: str, stopped: threading.Event) -> None:
        while not stopped.wait(0.05):
            with suppress(ConnectionError), closing(http.client.HTTPConnection(HOSTS[host], timeout=90)) as connection:
                connection.request("POST", "/", "a=1")
                response = connection.getresponse()
                if b"published here yet" not in response.read():  # a limit of plain HTTP, until the agent has started
                    responses.append((response.status, host, time.strftime("%X")))

    def serving() -> list[str]:
        return sorted(instance["host"] for instance in services(lab)["web"]["instances"] if instance["passing"])

    for _ in range(3):
        with ExitStack() as stack:
            power.power_off("m2")
            try:
                eventually(lambda: serving() == ["m1", "m1"], 120, serving)
            finally:
                power.power_on("m2")
            stopped = threading.Event()
            for thread in [threading.Thread(target=post, args=(host, stopped)) for host in (*HOSTS, *HOSTS)]:
                thread.start()
                stack.callback(thread.join)
            stack.callback(stopped.set)
            eventually(lambda: serving() == ["m1", "m2"], 180, serving)
            lab.wait_healthy()
    print(f"{len(responses)} requests")
    assert ({host for _, host, _ in responses}, [r for r in responses if r[0] != 200]) == ({*HOSTS}, [])
