"""Query the name servers in a host's resolv.conf, and print `mute ADDRESS` for each one that does not respond.

Runs on the host and needs only the standard library. An error such as NXDOMAIN or SERVFAIL counts as a response.
"""

import contextlib
import os
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

ATTEMPTS = 2
TIMEOUT = 1.5  # seconds per attempt
MAX_SERVERS = 3  # the system resolver ignores any further servers


def is_unresponsive(address: str) -> bool:
    """Return whether the server ignores every query for the root zone's NS records."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    for _ in range(ATTEMPTS):
        query_id = os.urandom(2)
        query = query_id + b"\1\0\0\1\0\0\0\0\0\0" + b"\0\0\2\0\1"
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
            deadline = time.monotonic() + TIMEOUT
            sock.connect((address, 53))
            sock.send(query)
            while (remaining := deadline - time.monotonic()) > 0:
                sock.settimeout(remaining)
                if sock.recv(4096)[:2] == query_id:
                    return False
    return True


def main(path: str) -> None:
    with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
        rows = [line.split() for line in file]
        servers = [row[1] for row in rows if len(row) > 1 and row[0] == "nameserver"][:MAX_SERVERS]
        with ThreadPoolExecutor(MAX_SERVERS) as pool:
            unresponsive = list(pool.map(is_unresponsive, servers))
        for index, address in enumerate(servers):
            if unresponsive[index]:
                print("mute", address)


main(sys.argv[1])
