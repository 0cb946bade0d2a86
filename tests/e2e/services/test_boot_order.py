"""After a boot, an application that connects only once starts after the database on its host."""

from __future__ import annotations

from tests.e2e.support.drills import power_off
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.workloads import python_command, set_services

SLOW_SERVER = """
import os, socket, time
time.sleep(8)
server = socket.create_server(("", int(os.environ["PORT"])))
while True:
    server.accept()[0].close()
"""
CLIENT = """
import socket, time
with open("/data/attempts", "a") as file:
    try:
        socket.create_connection(("slowdb", 5432), timeout=2)
        print("connected", file=file)
    except OSError as error:
        print(error, file=file)
time.sleep(9999)
"""


def test_application_waits_for_its_database_after_a_boot(services_lab: Lab) -> None:
    lab, on_w1 = services_lab, {"labels": {"host": "w1"}}
    entries = {
        "slowdb": {"command": python_command(SLOW_SERVER), "port": 5432, "volumes": ["slowdb:/data"], **on_w1},
        "once": {"command": python_command(CLIENT), "depends_on": ["slowdb"], "volumes": ["once:/data"], **on_w1},
    }
    set_services(lab, entries)
    lab.inv_ok("service.deploy", "--yes")
    power_off(lab, "w1")()
    attempts = "cat /var/lib/nexus-volumes/once/attempts"
    eventually(lambda: len(lab.run("w1", attempts, check=False).splitlines()) == 2, 180)
    assert lab.run("w1", attempts).splitlines() == ["connected", "connected"]
    eventually(lambda: service_hosts(lab, "once") == ["w1"])
    lab.wait_healthy()
