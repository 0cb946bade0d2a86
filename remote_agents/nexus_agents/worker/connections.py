"""Read the inbound TCP connections in the network namespace of a process."""

from __future__ import annotations

import contextlib
import re
import struct
import subprocess
from collections.abc import Collection
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from pathlib import Path

SS_COMMAND = ("ss", "--tcp", "--info", "--numeric", "--no-header", "--oneline", "state", "established")
SS_TIMEOUT = 3  # seconds
_ESTABLISHED, _SYN_RECV, _FIN_WAIT1, _LISTEN = 1, 3, 4, 10  # from the kernel's tcp_states.h
ConnectionId = tuple[int, str, int]  # local port, peer address, peer port


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """A connection on which the client may still wait for data."""

    port: int
    peer: str
    peer_port: int
    unaccepted: bool = False  # it is in the listener's queue
    unread: int = 0  # bytes that the program has not read
    undelivered: int = 0  # bytes that the client has not acknowledged
    # The kernel's `pingpong` flag. A prompt reply sets it, and an acknowledgement that is sent without a reply clears it.
    replied_promptly: bool = False

    @property
    def id(self) -> ConnectionId:
        return self.port, self.peer, self.peer_port


@dataclass(frozen=True, slots=True, kw_only=True)
class Activity:
    """The seconds since data was last sent and received, or else since the connection opened. Accurate to 10 ms."""

    sent_ago: float
    received_ago: float
    has_received: bool = True


def read_connections(pid: int, ports: Collection[int] | None) -> list[Connection]:
    """Return the connections to `ports`, or to all listening ports for None. Empty if the process has exited."""
    rows = []
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/net/{table}") as file:
            lines = (line.split() for line in file)
            rows += [row for row in lines if row[3] not in ("st", "06")]  # the header, and TIME_WAIT
    if ports is None:
        ports = {_port(row[1]) for row in rows if int(row[3], 16) == _LISTEN}
    connections = []
    for row in rows:
        state, (undelivered, unread) = int(row[3], 16), (int(size, 16) for size in row[4].split(":"))
        # After the program has closed a connection, the kernel still delivers its data. The FIN counts as one byte.
        if _port(row[1]) in ports and (state in (_ESTABLISHED, _SYN_RECV) or (state == _FIN_WAIT1 and undelivered > 1)):
            connections.append(
                Connection(
                    port=_port(row[1]),
                    peer=_address(row[2]),
                    peer_port=_port(row[2]),
                    unaccepted=state == _ESTABLISHED and row[9] == "0",  # it has no inode yet
                    unread=unread,
                    undelivered=undelivered,
                    replied_promptly=len(row) > 14 and bool(int(row[14]) & 1),
                )
            )
    return connections


def _port(endpoint: str) -> int:
    return int(endpoint.partition(":")[2], 16)


def _address(endpoint: str) -> str:
    """The kernel prints an address as 32-bit words in the host's byte order."""
    words = re.findall(".{8}", endpoint.partition(":")[0])
    return _normalize(b"".join(struct.pack("=I", int(word, 16)) for word in words))


def _normalize(value: str | bytes) -> str:
    address = ip_address(value)
    return str(address.ipv4_mapped or address) if isinstance(address, IPv6Address) else str(address)


def read_activity(pid: int, output: Path) -> dict[ConnectionId, Activity]:
    """Return the activity of the established connections. `output` is a temporary file. Raises OSError.

    The agent's sandbox permits neither netlink nor other namespaces, so systemd runs `ss`.
    """
    settings = (
        "Type=oneshot",
        f"TimeoutStartSec={SS_TIMEOUT}",
        f"NetworkNamespacePath=/proc/{pid}/ns/net",
        f"StandardOutput=file:{output}",
        "CapabilityBoundingSet=CAP_AUDIT_WRITE",  # unused; keeps services with `user: root` out of /proc/PID/root
        "LogLevelMax=warning",
    )
    argv = ["systemd-run", "--quiet", "--collect", *(f"--property={setting}" for setting in settings), *SS_COMMAND]
    output.unlink(missing_ok=True)
    try:
        subprocess.run(argv, capture_output=True, check=True, timeout=SS_TIMEOUT)
        return parse_activity(output.read_text(encoding="utf-8"))
    except (subprocess.SubprocessError, ValueError) as error:
        raise OSError(str(error)) from error


def parse_activity(output: str) -> dict[ConnectionId, Activity]:
    """Parse the output of SS_COMMAND, which omits values that are 0. Raises ValueError."""
    activity = {}
    for line in filter(str.strip, output.splitlines()):
        _, _, local, remote, *details = line.split()
        peer, _, peer_port = remote.rpartition(":")
        values = dict(detail.partition(":")[::2] for detail in details)
        activity[int(local.rpartition(":")[2]), _normalize(peer.partition("%")[0].strip("[]")), int(peer_port)] = Activity(
            sent_ago=int(values.get("lastsnd", 0)) / 1000,
            received_ago=int(values.get("lastrcv", 0)) / 1000,
            has_received="bytes_received" in values,
        )
    return activity
