"""Give each application on this host its own DNS servers, so that `db` means a different service in each.

dnsmasq cannot answer by source address. So each named application gets a numbered pair of servers, and the router's rules
send its queries there. nexus-dns starts a pair for each directory in `SERVERS_DIR`. A pair is never stopped: the next
application takes it over, so there are as many pairs as the host has had applications at one time.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path

from ..common.router_files import APPS_DIR, ROUTER_DIR
from ..common.runtime import sleep

SERVERS_DIR = Path(ROUTER_DIR, "app-dns")
_WAKE_FIFO = Path(ROUTER_DIR, "app-dns.wake")  # nexus-dns looks for new directories after each line
_START_TIMEOUT, _START_POLL_INTERVAL = 2.0, 0.02  # seconds


def assign_numbers(known: Mapping[str, int], apps: Collection[str]) -> dict[str, int]:
    """Return the number of each of `apps`: its `known` one, or the lowest that none of the others has."""
    numbers = {app: known[app] for app in apps if app in known}
    taken = set(numbers.values())
    free = (number for number in itertools.count() if number not in taken)
    return numbers | {app: next(free) for app in sorted(apps) if app not in numbers}


class AppResolvers:
    """The numbers of the applications' DNS servers. They are stored in /run, so they survive a restart of the router."""

    def __init__(self) -> None:
        for directory in (APPS_DIR, SERVERS_DIR):
            os.makedirs(directory, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            os.mkfifo(_WAKE_FIFO)
        _WAKE_FIFO.chmod(0o666)  # nexus-dns has a dynamic user; instances cannot see this directory
        self._known = {path.parent.name: int(path.readlink().name) for path in Path(APPS_DIR).glob("*/servers")}

    def assign(self, apps: Collection[str]) -> dict[str, int]:
        """Return the number of each application, whose directory then exists. Raises OSError."""
        numbers = assign_numbers(self._known, apps)
        for app in [app for app, number in self._known.items() if app not in numbers and number in numbers.values()]:
            shutil.rmtree(Path(APPS_DIR, app))
            del self._known[app]
        for app in numbers.keys() - self._known.keys():
            servers = SERVERS_DIR / str(numbers[app])
            servers.mkdir(exist_ok=True)
            Path(APPS_DIR, app).mkdir(exist_ok=True)
            Path(APPS_DIR, app, "servers").symlink_to(servers)
            self._known[app] = numbers[app]
        return numbers


def start_servers(ports: Collection[int]) -> None:
    """Make nexus-dns start the missing servers, and wait briefly for their UDP ports. Does nothing while it is down."""
    if _are_bound(ports):
        return
    with contextlib.suppress(OSError), open(os.open(_WAKE_FIFO, os.O_WRONLY | os.O_NONBLOCK), "wb", buffering=0) as fifo:
        fifo.write(b"\n")
        for _ in range(round(_START_TIMEOUT / _START_POLL_INTERVAL)):
            if _are_bound(ports):
                return
            sleep(_START_POLL_INTERVAL)


def _are_bound(ports: Collection[int]) -> bool:
    sockets = Path("/proc/net/udp").read_text(encoding="ascii") if ports else ""
    return all(f":{port:04X} 00000000:0000" in sockets for port in ports)
