"""Open SSH connections through jump hosts, with throttling and retries.

`new_connection` builds an unopened Fabric connection that enforces pinned host keys on every hop. `Connector` opens it,
jump hosts first, and retries if sshd is busy. Concurrent logins to one address are limited, because sshd drops connections
when too many are unauthenticated.
"""

from __future__ import annotations

import logging
import random
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from threading import Lock, Semaphore
from typing import Any

from fabric import Config, Connection
from paramiko import AuthenticationException, Channel, ChannelException, SSHConfig, SSHException, Transport

from ...common.errors import HostError, InputError
from ...config.inventory.ssh import split_gateway
from ...config.model.cluster import Cluster, Host
from .auth import KeyAuthStrategy
from .errors import SessionTimeoutError, translate_ssh_error
from .host_keys.known_hosts import enforce_pinned_keys
from .openssh import SshConfigError, resolve_ssh_settings
from .settings import SshSettings, parse_jump_host
from .transport import OrderedTransport

# Seconds for each of: the TCP connection and the banner (unless ssh_config sets ConnectTimeout), and opening a channel.
CONNECT_TIMEOUT = 10.0
# Seconds for each of: authentication, and sshd's setup before the first session. A longer ConnectTimeout overrides it.
LOGIN_TIMEOUT = 60.0
# With the default MaxStartups (10:30:100), sshd loses some of 40 simultaneous logins. Dropped logins are retried.
MAX_CONCURRENT_LOGINS = 24
_MAX_JUMP_DEPTH = 8  # nesting limit for jump hosts that have their own jump hosts
_CONNECT_ATTEMPTS = 3

_login_semaphores: dict[str, Semaphore] = {}
_login_semaphores_lock = Lock()


class _ThreadSafeConnection(Connection):  # type: ignore[misc]
    # Declare this as a class attribute, as Fabric does for its others. Otherwise each new connection writes the value
    # into the shared configuration, which is briefly empty for other threads while it re-merges.
    inline_ssh_env = None
    settings = None  # the host's SshSettings


def new_fabric_connection(host: str, **settings: Any) -> Any:
    """Create an unopened Fabric connection. Thread-safe. `settings` are the arguments of `fabric.Connection`."""
    return _ThreadSafeConnection(host, **settings)


def new_connection(cluster: Cluster, host: Host) -> Any:
    """Create an unopened connection to the host that accepts only pinned host keys on every hop.

    Raises:
        HostError: The host's ssh_config settings are invalid.
    """
    logging.getLogger("paramiko").addHandler(logging.NullHandler())  # suppress tracebacks for errors that are handled
    try:
        settings = resolve_ssh_settings(cluster.ssh, host.ssh, host.user, host.port)
        # Fabric would parse [fd00::1]:22 as a host name.
        gateway_address = split_gateway(host.gateway) if host.gateway else None
        gateway = _build_hop(cluster, gateway_address, host.key) if gateway_address else _build_jump_chain(cluster, settings)
        connection = _build_connection(settings, host.key, gateway)
    except (SshConfigError, ValueError) as error:
        hint = getattr(error, "hint", f"fix its ProxyJump; `ssh -G {host.ssh}` shows the effective settings")
        raise HostError(host.name, str(error), hint) from error
    for hop in iter_hops(connection):
        enforce_pinned_keys(hop, cluster.ssh.known_hosts, cluster.ssh.fallback_known_hosts)
    return connection


def _build_jump_chain(cluster: Cluster, target: SshSettings, depth: int = 0) -> Any:
    """Build the chain of jump hosts for `target`, and return its last connection, or None if there are no jump hosts.

    Like ssh, this visits them in the order listed. The first may have its own jump hosts. A host that is its own jump host
    is reached directly.
    """
    if depth > _MAX_JUMP_DEPTH:
        raise ValueError(f"ProxyJump of {target.hostname} forms a loop")
    gateway = None
    for jump in target.jumps:
        hop = _build_hop(cluster, parse_jump_host(jump), None, gateway, target, depth)
        if hop.host == target.hostname:
            return None
        gateway = hop
    return gateway


def _build_hop(
    cluster: Cluster,
    address: tuple[str | None, str, int | None],
    key: Path | None,
    gateway: Any = None,
    target: SshSettings | None = None,
    depth: int = 0,
) -> Any:
    """Build the connection to one jump host. `address` is its user, name and port, and `gateway` is the previous hop."""
    user, name, port = address
    settings = resolve_ssh_settings(cluster.ssh, name, user, port)
    is_target = target is not None and settings.hostname == target.hostname
    if gateway is None and not is_target:
        gateway = _build_jump_chain(cluster, settings, depth + 1)
    return _build_connection(settings, key, gateway)


def _proxy_command(settings: SshSettings) -> str | None:
    """Wrap the ProxyCommand in a shell, as ssh does. Fabric would split it into arguments."""
    return f"sh -c {shlex.quote(f'exec {settings.proxy_command}')}" if settings.proxy_command else None


def _build_connection(settings: SshSettings, key: Path | None, gateway: Any) -> Any:
    if gateway is None:
        gateway = _proxy_command(settings) or False  # False stops Fabric from choosing a gateway itself
    timeout = settings.connect_timeout or int(CONNECT_TIMEOUT)
    connection = new_fabric_connection(
        settings.hostname,
        user=settings.user or None,
        port=settings.port,
        config=fabric_config(),
        gateway=gateway,
        connect_timeout=timeout,
        connect_kwargs=_timeout_options(timeout),
    )
    connection.settings = settings
    connection.connect_kwargs.update(
        auth_strategy=KeyAuthStrategy(connection.user, key, settings.keys, settings.identities_only, settings.agent),
        transport_factory=OrderedTransport,
    )
    return connection


def iter_hops(connection: Any) -> Iterator[Any]:
    """Yield the connection, then the connections to its jump hosts, ending with the one closest to the operator."""
    while connection is not None and not isinstance(connection, str):
        yield connection
        connection = connection.gateway or None


def open_hop(connection: Any) -> None:
    """Connect and authenticate. The first channel gets the same timeout as authentication (see `open_channel`)."""
    connection.open()
    connection.transport.channel_timeout = connection.transport.auth_timeout


def wait_for_session(connection: Any) -> None:
    """Wait until a jump host's sshd has finished its login setup. It does not forward connections before that.

    Raises:
        SessionTimeoutError: The setup timed out.
    """
    with suppress(ChannelException):  # a rejection also shows that it is ready: jump users may not be allowed sessions
        open_channel(connection.transport, lambda transport: transport.open_session()).close()


def open_channel(transport: Transport, opener: Callable[[Transport], Channel]) -> Channel:
    """Open a channel by calling `opener`.

    The first channel of a connection gets the login timeout, because it may wait for PAM, a MOTD script or an NFS home
    directory. Later channels get CONNECT_TIMEOUT.

    Raises:
        SessionTimeoutError: The first channel timed out.
    """
    timeout: float = transport.channel_timeout
    try:
        channel = opener(transport)
    except ChannelException:  # the server responded, so its login setup is finished
        transport.channel_timeout = CONNECT_TIMEOUT
        raise
    except SSHException as error:
        if timeout > CONNECT_TIMEOUT and "Timeout" in str(error):
            raise SessionTimeoutError(timeout) from error
        raise
    transport.channel_timeout = CONNECT_TIMEOUT
    return channel


def close_hops(connection: Any) -> None:
    """Close the connection and the connections to its jump hosts, ignoring errors."""
    for hop in list(iter_hops(connection)):
        with suppress(Exception):
            hop.close()


@cache
def fabric_config() -> Any:
    """Load Fabric's configuration without any ssh_config. All connections share it read-only.

    Raises:
        InputError: The configuration is invalid.
    """
    try:
        return Config(ssh_config=SSHConfig())
    except Exception as error:  # Fabric loads its own configuration files, which can raise anything
        raise InputError([f"Fabric's configuration cannot be read: {error}"], "check ~/.fabric.*") from error


def _timeout_options(connect_timeout: int) -> dict[str, object]:
    """Return paramiko's timeouts. The banner timeout expires first, because the connect timeout's error gives no cause."""
    return {
        "banner_timeout": max(connect_timeout - 2.0, connect_timeout / 2),
        "auth_timeout": max(LOGIN_TIMEOUT, connect_timeout),
    }


def login_throttle(connection: Any) -> Semaphore:
    """Return the semaphore to hold while this connection logs in. There is one per server address.

    The destination of a ProxyCommand is unknown, so all such connections share one semaphore.
    """
    address = "ProxyCommand" if isinstance(connection.gateway, str) else str(connection.host)
    with _login_semaphores_lock:
        return _login_semaphores.setdefault(address, Semaphore(MAX_CONCURRENT_LOGINS))


class Connector:
    """The connection attempts for one host. One thread calls `open`, and any thread may call `close` to abort it."""

    def __init__(self, cluster: Cluster, host: Host) -> None:
        self._cluster, self._host = cluster, host
        self._current: Any = None  # the most recent connection, which may still be opening
        self._closed = False

    def open(self) -> Any:
        """Return an open Fabric connection, retrying transient failures. Raises HostError if it cannot connect."""
        for attempt in range(1, _CONNECT_ATTEMPTS + 1):
            hop = connection = self._current = new_connection(self._cluster, self._host)
            if self._closed:
                raise HostError(self._host.name, "the connection was closed", "the command is exiting")
            started_at = time.monotonic()
            try:
                for hop in reversed(list(iter_hops(connection))):  # open each hop separately, to know which one failed
                    with login_throttle(hop):
                        started_at = time.monotonic()
                        open_hop(hop)
                    if hop is not connection:
                        wait_for_session(hop)
            except Exception as error:
                close_hops(connection)
                transient = _is_transient(error) and time.monotonic() - started_at < CONNECT_TIMEOUT / 2
                if attempt == _CONNECT_ATTEMPTS or not transient or self._closed:
                    raise translate_ssh_error(self._host, error, hop, hop is not connection) from error
                time.sleep(random.uniform(0.2, 0.6) * attempt)  # noqa: S311  jitter, not a secret
            else:
                connection.transport.set_keepalive(15)
                return connection
        raise AssertionError("unreachable: the last attempt returns or raises")

    def close(self) -> None:
        """Close the current connection, even if it is still opening, and prevent new ones."""
        self._closed = True
        if self._current is not None:
            close_hops(self._current)


def _is_transient(error: Exception) -> bool:
    if isinstance(error, AuthenticationException):
        return False
    no_banner = isinstance(error, SSHException) and "banner" in str(error)
    return no_banner or isinstance(error, EOFError | ConnectionResetError)
