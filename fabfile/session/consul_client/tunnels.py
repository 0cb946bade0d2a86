"""Forward a local port to Consul's API, and run the consul command on a host."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain

from ...common.errors import HostError, InputError, MultipleErrors
from ...config.model.cluster import Cluster
from ..facts.paths import CONSUL_BINARY
from ..ssh.execute import INTERACTIVE_LIMITS, CommandResult
from ..ssh.fleet import Fleet
from ..ssh.forwarding import forward_local_port
from ..ssh.remote import Remote

# Each connection is an SSH session, and sshd allows 10 by default (MaxSessions). Browsers open at most 6.
_MAX_CONNECTIONS = 8
# The token is the first line of stdin. Consul reads it from a separate pipe, or `kv put KEY -` would store it as the value.
_RUN_WITH_TOKEN = f"""IFS= read -r token; exec 4<&0
export CONSUL_HTTP_ADDR=unix:///run/consul/http.sock
printf %s "$token" | CONSUL_HTTP_TOKEN_FILE=/dev/fd/3 {CONSUL_BINARY} "$@" 3<&0 <&4 4<&-
"""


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
    with forward_local_port(local, remote.open_consul_tunnel, _MAX_CONNECTIONS) as port:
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
