"""The kernel side of the port handover. test_real_caddy.py tests it with Caddy."""

from __future__ import annotations

import subprocess
import sys

from fabfile.common.resources import RESOURCES_DIR
from nexus_agents.balancer.listener_handover import SHUTDOWN_DELAY
from nexus_agents.common.watch import DEBOUNCE_DELAY
from nexus_agents.worker.lifecycle import DRAIN_TIME

# Runs without privileges, like the agent. Prints how many of 20 connections the new listener accepted.
TWO_LISTENERS = """
import encodings.idna, os, select, socket
from nexus_agents.balancer.listener_handover import prefer_next_listener

if os.geteuid() == 0:
    os.setuid(65534)
old = socket.create_server(("127.0.0.1", 0), reuse_port=True)
address = old.getsockname()
prefer_next_listener(*address)

def accepted_by(*listeners):
    with socket.create_connection(address):
        [ready] = select.select(listeners, [], [], 60)[0]
        ready.accept()[0].close()
    return ready

assert accepted_by(old) is old
new = socket.create_server(address, reuse_port=True)
print(sum(accepted_by(old, new) is new for _ in range(20)))
"""


def test_next_listener_gets_all_connections() -> None:
    result = subprocess.run(
        [sys.executable, "-c", TWO_LISTENERS],
        cwd=RESOURCES_DIR / "remote_agents",
        text=True,
        capture_output=True,
        check=False,
    )
    assert (result.stdout, result.stderr) == ("20\n", "")


def test_a_reload_ends_before_a_deregistered_instance_stops() -> None:
    """A removal can wait for one reload."""
    assert DEBOUNCE_DELAY + SHUTDOWN_DELAY < DRAIN_TIME
