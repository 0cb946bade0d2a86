"""Run the proxy's configuration in the members' image, without a database."""

from __future__ import annotations

import shlex

import pytest

from fabfile.common.resources import REMOTE_DIR
from tests.e2e.support.postgres import Postgres

# Two members refuse connections, and the third never responds. Prints the statuses until its first check has timed out.
_FIRST_CHECK = """
import http.client, pathlib, socket, subprocess, sys, time
listeners = [socket.create_server(("127.0.0.3", port)) for port in (8008, 8009)]
pathlib.Path("/tmp/config").write_text(sys.argv[1].replace("bind :8009", "bind :9009"))
log = pathlib.Path("/tmp/log")
proxy = subprocess.Popen(["haproxy", "-db", "-f", "/tmp/config"], stderr=log.open("w"))
while proxy.poll() is None and "no server available" not in log.read_text():
    time.sleep(0.05)
    connection = http.client.HTTPConnection("127.0.0.1", 9009)
    try:
        connection.request("GET", "/ready")
    except ConnectionRefusedError:
        continue
    print(connection.getresponse().status)
"""
# The leader's database is gone while its check still passes. Prints what becomes of the clients that connect until it fails.
_LOST_LEADER = """
import http.server, pathlib, select, socket, subprocess, sys, threading, time
clients, checked = [], threading.Event()
class Patroni(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(503 if clients else 200)
        self.end_headers()
        self.wfile.write(b'"role": "primary", generation-1')
        checked.set()
threading.Thread(target=http.server.HTTPServer(("127.0.0.1", 8008), Patroni).serve_forever, daemon=True).start()
if sys.argv[2] == "silent":  # a full queue drops new connections
    full = socket.create_server(("127.0.0.1", 5432), backlog=0), socket.create_connection(("127.0.0.1", 5432))
pathlib.Path("/tmp/config").write_text(sys.argv[1].replace("bind :8009", "bind :9009").replace("bind :5432", "bind :6432"))
log = pathlib.Path("/tmp/log")
subprocess.Popen(["haproxy", "-db", "-f", "/tmp/config"], stderr=log.open("w"))
assert checked.wait(60), log.read_text()
while "leader/1 is DOWN" not in log.read_text():
    clients.append(socket.create_connection(("127.0.0.1", 6432)))
    clients[-1].send(b"startup")
    time.sleep(0.1)
deadline = time.monotonic() + 20
for client in clients:
    print("closed" if select.select([client], [], [], max(0, deadline - time.monotonic()))[0] else "waiting")
"""


def run_with_proxy_config(database: Postgres, program: str, *arguments: str) -> list[str]:
    """Run a Python program whose first argument is the configuration, and return the words that it prints."""
    image = database.lab.run("w1", "docker images -q nexus.invalid/nexus-postgres").split()[0]
    options = [f"--add-host=db-{n}:127.0.0.{n}" for n in (1, 2, 3)] + ["-eNEXUS_PG_NAME=db", "-eNEXUS_PG_GENERATION=1"]
    python = ["python3", "-c", program, (REMOTE_DIR / "postgres/haproxy.cfg").read_text(), *arguments]
    command = ["docker", "run", "--rm", "--network=none", "--dns=127.0.0.1", *options, image, *python]
    return database.lab.run("w1", shlex.join(command)).split()


def test_proxy_is_not_ready_while_its_first_check_of_a_member_is_pending(database: Postgres) -> None:
    statuses = run_with_proxy_config(database, _FIRST_CHECK)
    assert statuses
    assert "200" not in statuses


@pytest.mark.parametrize("leader", ["refusing", "silent"])
def test_client_that_connects_while_the_leader_is_lost_does_not_hang(database: Postgres, leader: str) -> None:
    assert set(run_with_proxy_config(database, _LOST_LEADER, leader)) == {"closed"}
