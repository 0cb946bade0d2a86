"""The `consul-ui` and `consul` commands: access Consul through an SSH tunnel."""

from __future__ import annotations

import socket
import sys
import time

from invoke.context import Context
from invoke.exceptions import Exit

from ...common.errors import InputError, RefusedError
from ...common.refusals import Refusal
from ...console.command import command
from ...console.inputs import load_inventory
from ...console.output import print_message
from ...consul_client.tunnels import forward_consul_port, open_manager, run_consul
from ...workspace.state import SECRETS_FILE


@command(help={"port": "local port (default: 8500, or the next free one)", "host": "manager to connect to (default: any)"})
def consul_ui(c: Context, host: str = "", port: int = 0, inventory_: str = "", debug: bool = False) -> None:
    """Forward Consul's UI and API to a local port over SSH, until Ctrl-C."""
    cluster = load_inventory(inventory_)
    if any(h.name == host and not h.has_role("manager") for h in cluster.hosts):
        problem = f"--host: {host} is not a manager, and would see the token that you log in with"
        raise InputError([problem], "specify a manager, or omit --host")
    local_port = _find_free_port(port)
    with open_manager(cluster, host) as remote, forward_consul_port(remote, local_port):
        print_message(f"Consul for {cluster.name}, via {remote.host.name}:  http://127.0.0.1:{local_port}/ui/")
        print_message(f'Log in (top right) with the token named "management" in {cluster.state / SECRETS_FILE}')
        print_message("Builds without a web UI (Debian's 1.8.7) serve only /v1/. Press Ctrl-C to close the tunnel.")
        try:
            while not remote.is_disconnected:
                time.sleep(0.5)
        except KeyboardInterrupt:
            print_message("closed")
            return
    raise RefusedError(Refusal.HOST_UNREACHABLE, "the connection was lost", "run inv consul-ui again")


def _find_free_port(requested: int) -> int:
    """Return the requested port or, if it is 0, the first free one from 8500. Raises InputError if invalid or in use."""
    if requested > 65535:
        raise InputError([f"--port {requested} is out of range (1-65535)"], "omit it to use 8500, or the next free port")
    for port in [requested] if requested else range(8500, 8520):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
    raise InputError([f"--port: {requested or '8500-8519'} is in use on this machine"], "choose a free port: --port 18500")


@command(help={"host": "host to run it on (default: any manager)"})
def consul(c: Context, host: str = "", inventory_: str = "", debug: bool = False) -> None:
    """Run a Consul CLI command with the cluster's token."""
    arguments = sys.argv[sys.argv.index("--") + 1 :] if "--" in sys.argv else []
    if not arguments:
        raise InputError(["consul: a command is required"], "inv consul -- members")
    # Read stdin only for `-`, as in `kv import -`. Otherwise it may belong to a shell loop around this command.
    reads_stdin = any(argument.rpartition("=")[2] == "-" for argument in arguments)
    stdin = [sys.stdin.buffer.read()] if reads_stdin and sys.stdin else []
    with open_manager(load_inventory(inventory_), host) as remote:
        result = run_consul(remote, arguments, print, stdin)
    if result.stderr:
        print(result.stderr, end="", file=sys.stderr)
    if result.code:
        raise Exit(code=result.code)
