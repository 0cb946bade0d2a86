"""Fetch the key that a server offers and add it to a known_hosts file."""

from __future__ import annotations

import codecs
import hmac
import socket
from base64 import b64decode
from pathlib import Path
from typing import Any

from paramiko import Transport

from ....common.atomic_write import reject_special_file, rewrite_atomically
from ....common.errors import HostError, InputError
from ....common.file_lock import lock_file
from ....common.paths import display_path
from ....config.model.cluster import Cluster, Host
from ..connect import CONNECT_TIMEOUT, close_hops, iter_hops, new_connection, open_hop, wait_for_session
from ..errors import missing_lab_error, translate_ssh_error
from .known_hosts import fingerprint, known_hosts_files, load_pinned_keys, read_known_hosts


def fetch_host_key(cluster: Cluster, host: Host, hop: int = 0) -> tuple[str, Any, Path]:
    """Fetch the key that a server offers. Only the jump hosts before it are authenticated, and their keys must be pinned.

    Args:
        hop: 0 for the host itself, 1 for the jump host before it, and so on.

    Returns:
        The server's name in known_hosts files, its key, and the file to pin the key in.

    Raises:
        HostError: The server or a jump host is unreachable or untrusted, or the known_hosts file is unusable.
    """
    hops = list(iter_hops(new_connection(cluster, host)))
    current = connection = hops[hop]
    files = known_hosts_files(cluster.ssh.known_hosts, connection)
    if not files:
        raise HostError(host.name, "ssh_config specifies no known_hosts file", "set known_hosts under defaults in hosts.yml")
    try:
        check_known_hosts_writable(files[0])
    except InputError as error:  # report it for this host only: ssh_config may specify a different file for each
        raise HostError(host.name, error.message, error.hint) from None
    try:
        for current in reversed(hops[hop + 1 :]):
            open_hop(current)
            wait_for_session(current)
        current = connection
        name, port = connection.host, connection.port
        sock: Any
        gateway = connection.gateway
        sock = connection.open_gateway() if gateway else socket.create_connection((name, port), timeout=CONNECT_TIMEOUT)
        transport = Transport(sock)
        transport.banner_timeout = CONNECT_TIMEOUT
        try:
            transport.start_client(timeout=CONNECT_TIMEOUT)
            key = transport.get_remote_server_key()
        finally:
            transport.close()
        pinned = load_pinned_keys(connection, files)
        pinned.check_not_revoked(key)
    except Exception as error:
        raise translate_ssh_error(host, error, current, current is not hops[0]) from error
    finally:
        close_hops(connection)
    if problem := missing_lab_error(host, key):
        raise problem
    return pinned.name, key, files[0]


def hop_count(cluster: Cluster, host: Host) -> int:
    """Return the number of SSH servers on the route to the host, including the host itself."""
    return len(list(iter_hops(new_connection(cluster, host))))


def pinned_fingerprints(file: Path, name: str) -> list[str]:
    """Return the fingerprints of the keys that the file pins for `name`."""
    return [fingerprint(entry.blob) for entry in read_known_hosts(file).lookup(name) if not entry.marker and entry.blob]


def pin_key(file: Path, name: str, key: Any, replace: bool = False) -> None:
    """Add the key to a known_hosts file, preserving the other lines byte for byte.

    Args:
        replace: Remove the name from its existing entries first.

    Raises:
        InputError: The path is not a regular file, for example /dev/null or a directory.
    """
    check_known_hosts_writable(file)
    file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with lock_file(file):  # ssh or another run may be adding lines too
        old = file.read_bytes().removeprefix(codecs.BOM_UTF8)  # it would hide the first entry's name
        lines = old.splitlines(keepends=True)
        if lines and not lines[-1].endswith((b"\n", b"\r")):
            lines[-1] += b"\n"
        if replace:
            lines = [updated for line in lines if (updated := _remove_name(line, name)) is not None]
        new = b"".join([*lines, f"{name} {key.get_name()} {key.get_base64()}\n".encode()])
        rewrite_atomically(file, new)


def check_known_hosts_writable(file: Path) -> None:
    """Raise InputError if the path exists but is not a regular file."""
    try:
        reject_special_file(file)
    except OSError as error:
        hint = "set UserKnownHostsFile in ssh_config, or `known_hosts: FILE` under defaults in hosts.yml, to a regular file"
        reason = (error.strerror or str(error)).lower()
        raise InputError([f"{display_path(file)}: cannot pin a key in this file: {reason}"], hint) from None


def _remove_name(line: bytes, name: str) -> bytes | None:
    """Remove the name from a line, and return None if no names remain. Comments and lines with markers are unchanged."""
    fields = line.split(None, 1)
    if len(fields) < 2 or line.lstrip().startswith((b"#", b"@")):
        return line
    names = fields[0].split(b",")
    remaining = [other for other in names if not _name_matches(other, name)]
    if len(remaining) == len(names):
        return line
    return b",".join(remaining) + b" " + fields[1] if remaining else None


def _name_matches(entry_name: bytes, name: str) -> bool:
    """Return whether a plain or hashed name from a known_hosts file equals `name`."""
    plain = name.lower().encode()
    if not entry_name.startswith(b"|1|"):
        return entry_name.lower() == plain
    try:
        _, _, salt, hashed = entry_name.split(b"|")
        return hmac.digest(b64decode(salt), plain, "sha1") == b64decode(hashed)  # OpenSSH's name hashing
    except ValueError:
        return False
