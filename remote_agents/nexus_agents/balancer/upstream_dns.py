"""Publish the upstreams in DNS, so that instances change without a reload of Caddy.

nexus-upstreams is a dnsmasq on the loopback interface that serves a hosts file. It keeps working while this agent is down.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import socket
from collections.abc import Collection, Mapping
from pathlib import Path

from ..common.notify import log
from ..common.runtime import SIGKILL, Lock, sleep
from .upstreams import Instance, Upstreams, preferred_group

RUNTIME_DIR = "/run/nexus-balancer"
RESOLVER = ("127.0.0.1", 8305)  # as in nexus-upstreams.service
DOWN_DIRECTORY = "down"  # has an empty file for each group that gets 503 responses
SELF_NAME = "self.upstreams.internal"  # resolves to the load balancer, whatever the state of the services
_MAX_RECORDS = 64  # per name; 70 fit in the 1,232 bytes that Go accepts over UDP
_QUERY = b"\0\1\1\0\0\1\0\0\0\0\0\0\x09upstreams\x08internal\0\0\1\0\1"  # RFC 1035, 4.1: the A records of the domain
_QUERY_TIMEOUT = 2.0  # seconds


def upstream_name(group: str, port: int) -> str:
    """Return the DNS name of the group's instances that listen on `port`, such as `8080.web-4b5e57f6.upstreams.internal`."""
    label = re.sub("[^a-z0-9]", "-", group.lower())[:50]
    return f"{port}.{label}-{hashlib.sha256(group.encode()).hexdigest()[:8]}.upstreams.internal"


def render_hosts(groups: Mapping[str, Upstreams], failing: Collection[Instance]) -> str:
    """Render the hosts file without the `failing` instances. A group keeps them if it has no others: they may be busy."""
    records = {}
    for group, upstreams in sorted(groups.items()):
        passing = [instance for instance in upstreams.instances if instance not in failing]
        records[group] = passing or list(upstreams.instances)
        if upstreams.preferred is not None:
            records[preferred_group(group)] = [i for i in passing if i in upstreams.preferred] or records[group]
    return "".join(
        f"{address} {upstream_name(group, port)}\n"
        for group, instances in records.items()
        for address, port in instances[:_MAX_RECORDS]
    )


class UpstreamRecords:
    """The owner of the hosts files and of `DOWN_DIRECTORY` in `directory`. Thread-safe.

    Args:
        own_address: The address of `SELF_NAME`.

    Attributes:
        groups: What was last written.
    """

    def __init__(self, directory: Path, own_address: str) -> None:
        self._own_record = f"{own_address} {SELF_NAME}\n"
        self.groups: Mapping[str, Upstreams] = {}
        self._directory, self._lock = directory, Lock()
        self._failing: Collection[Instance] = ()

    def write(self, groups: Mapping[str, Upstreams]) -> None:
        """Replace all records and markers. Raises OSError, and is safe to repeat."""
        with self._lock:
            self.groups = groups
            self._write_file("self", self._own_record)
            self._write_hosts()
        markers, down = self._directory / DOWN_DIRECTORY, {group for group in groups if groups[group].is_down}
        markers.mkdir(exist_ok=True)
        marked = set(os.listdir(markers))
        for group in down - marked:
            (markers / group).touch()
        for group in marked - down:
            (markers / group).unlink()

    def withdraw(self, failing: Collection[Instance]) -> None:
        """Omit exactly these instances from now on."""
        with self._lock, contextlib.suppress(OSError):  # the next `write` tries again, and reports the error
            self._failing = failing
            self._write_hosts()

    def _write_hosts(self) -> None:
        self._write_file("upstreams", render_hosts(self.groups, self._failing))

    def _write_file(self, name: str, text: str) -> None:
        file = self._directory / "hosts" / name
        if not file.exists() or file.read_text(encoding="ascii", errors="replace") != text:
            file.parent.mkdir(exist_ok=True)
            temporary = file.with_name(".new")  # dnsmasq ignores names that start with a dot
            temporary.write_text(text, encoding="ascii")
            temporary.replace(file)


def kill_if_hung(pid_file: Path, resolver: tuple[str, int] = RESOLVER) -> None:
    """Kill the DNS server if it listens but does not answer, so that systemd restarts it. dnsmasq has no watchdog."""
    with contextlib.suppress(OSError, ValueError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        pid = int(pid_file.read_text(encoding="ascii"))
        client.settimeout(_QUERY_TIMEOUT)
        client.connect(resolver)
        client.send(_QUERY)
        try:
            client.recv(512)
        except TimeoutError:
            log("nexus-upstreams does not answer; restarting it")
            os.kill(pid, SIGKILL)


def watch_dns_server(directory: Path) -> None:
    """Call `kill_if_hung` forever."""
    while True:
        kill_if_hung(directory / "dnsmasq.pid")
        sleep(1.0)
