"""Forward a local port to Consul's API, and run the consul command on a host.

The forwarded port listens on the operator's loopback interface, and each connection uses its own SSH channel.
"""

from __future__ import annotations

import select
import socket
import socketserver
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import chain

from paramiko import Channel, SSHException

from ..common.errors import HostError, InputError, MultipleErrors
from ..config.model.cluster import Cluster
from ..facts.paths import CONSUL_BINARY
from ..ssh.execute import INTERACTIVE_LIMITS, CommandResult
from ..ssh.fleet import Fleet
from ..ssh.remote import Remote

# Each connection is an SSH session, and sshd allows 10 by default (MaxSessions). Browsers open at most 6.
_MAX_CONNECTIONS = 8
_CHUNK_SIZE = 1 << 16
# The token is the first line of stdin. Consul reads it from a separate pipe, or `kv put KEY -` would store it as the value.
_RUN_WITH_TOKEN = f"""IFS= read -r token; exec 4<&0
export CONSUL_HTTP_ADDR=unix:///run/consul/http.sock
printf %s "$token" | CONSUL_HTTP_TOKEN_FILE=/dev/fd/3 {CONSUL_BINARY} "$@" 3<&0 <&4 4<&-
"""


class _ForwardingServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True


@contextmanager
def forward_local_port(port: int, open_stream: Callable[[], Channel]) -> Iterator[int]:
    """Listen on 127.0.0.1:port while the block runs, and connect each client to a new stream. Yields the bound port."""
    slots = threading.BoundedSemaphore(_MAX_CONNECTIONS)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            # A failure closes this client's connection only: the next one may succeed, for example after a Consul restart.
            with slots, suppress(HostError, OSError, EOFError, SSHException), closing(open_stream()) as channel:
                _copy_both_ways(self.request, channel)

    with _ForwardingServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def _copy_both_ways(client: socket.socket, channel: Channel) -> None:
    """Copy data in both directions until either side closes."""
    channel.settimeout(None)
    ends: list[socket.socket | Channel] = [client, channel]
    while True:
        for source in select.select(ends, [], [])[0]:
            if source is channel and channel.recv_stderr_ready():  # stderr also makes a channel readable
                channel.recv_stderr(_CHUNK_SIZE)
                continue
            if not (data := source.recv(_CHUNK_SIZE)):
                return
            (channel if source is client else client).sendall(data)


@contextmanager
def open_manager(cluster: Cluster, name: str = "") -> Iterator[Remote]:
    """Connect to the named host, or to the first reachable manager, for the duration of the block.

    Raises:
        InputError: The host is not in the inventory.
        MultipleErrors: No candidate host is reachable.
    """
    if name and name not in {h.name for h in cluster.hosts}:
        raise InputError([f"--host: {name} is not in {cluster.source.name}"])
    hosts = [cluster.host(name)] if name else list(cluster.hosts_with_role("manager"))
    with Fleet(cluster, hosts) as fleet:
        errors: list[HostError] = []
        for remote in fleet:
            try:
                remote.open()
            except HostError as error:
                errors.append(error)
                continue
            yield remote
            return
        raise MultipleErrors(errors)


@contextmanager
def forward_consul_port(remote: Remote, local: int) -> Iterator[int]:
    """Forward 127.0.0.1:local on this machine to the remote's Consul API while the block runs. Yields the bound port.

    Raises HostError if Consul is unreachable.
    """
    remote.open_consul_tunnel().close()
    with forward_local_port(local, remote.open_consul_tunnel) as port:
        yield port


def run_consul(
    remote: Remote, args: Sequence[str], on_line: Callable[[str], None], stdin: Iterable[bytes] = ()
) -> CommandResult:
    """Run `consul ARGS` on the host. The token is sent ahead of `stdin`, so it never appears in argv or the environment."""
    token = remote.tokens.select("worker") if args[0] == "services" else remote.token
    remote.tokens.check(token)
    token_and_stdin = chain([f"{token or ''}\n".encode()], stdin)
    return remote.run(
        ["sh", "-c", _RUN_WITH_TOKEN, "consul", *args], token_and_stdin, on_line=on_line, limit=INTERACTIVE_LIMITS
    )
