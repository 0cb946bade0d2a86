"""The `consul-ui` and `consul` commands: access Consul through an SSH tunnel."""

from __future__ import annotations

import sys
import time

from invoke.context import Context
from invoke.exceptions import Exit

from ....common.errors import InputError, RefusedError
from ....common.refusals import Refusal
from ....session.console.command import command
from ....session.console.inputs import load_inventory
from ....session.console.output import print_message
from ....session.consul_client.tunnels import forward_consul_port, open_manager, run_consul
from ....session.ssh.forwarding import find_free_port


@command(help={"port": "local port (default: 8500, or the next free one)", "host": "manager to connect to (default: any)"})
def consul_ui(c: Context, host: str = "", port: int = 0, inventory_: str = "", debug: bool = False) -> None:
    """Forward Consul's UI and API to a local port over SSH, until Ctrl-C."""
    cluster = load_inventory(inventory_)
    if any(h.name == host and not h.has_role("manager") for h in cluster.hosts):
        problem = f"--host: {host} is not a manager, and would see the token that you log in with"
        raise InputError([problem], "specify a manager, or omit --host")
    local_port = find_free_port(port, 8500)
    with open_manager(cluster, host) as remote, forward_consul_port(remote, local_port):
        print_message(f"Consul for {cluster.name}, via {remote.host.name}:  http://127.0.0.1:{local_port}/ui/")
        print_message("Log in (top right) with the SecretID from: inv consul -- acl token read -self")
        print_message("Builds without a web UI (Debian's 1.8.7) serve only /v1/. Press Ctrl-C to close the tunnel.")
        try:
            while not remote.is_disconnected:
                time.sleep(0.5)
        except KeyboardInterrupt:
            print_message("closed")
            return
    raise RefusedError(Refusal.HOST_UNREACHABLE, "the connection was lost", "run inv consul-ui again")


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
