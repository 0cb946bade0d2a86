"""Run the proxy's configuration in the members' image, without a database."""

from __future__ import annotations

import shlex

from fabfile.common.resources import TEMPLATES_DIR
from tests.e2e.support.postgres import Postgres

# Two members refuse connections, and the third never responds. Prints the statuses until its first check has timed out.
_PROGRAM = """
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


def test_proxy_is_not_ready_while_its_first_check_of_a_member_is_pending(database: Postgres) -> None:
    image = database.lab.run("w1", "docker images -q nexus.invalid/nexus-postgres").split()[0]
    options = [f"--add-host=db-{n}:127.0.0.{n}" for n in (1, 2, 3)] + ["-eNEXUS_PG_NAME=db", "-eNEXUS_PG_GENERATION=1"]
    program = ["python3", "-c", _PROGRAM, (TEMPLATES_DIR / "postgres/haproxy.cfg").read_text()]
    command = ["docker", "run", "--rm", "--network=none", "--dns=127.0.0.1", *options, image, *program]
    statuses = database.lab.run("w1", shlex.join(command)).split()
    assert statuses
    assert "200" not in statuses
