"""Pass a snapshot between Consul and the operator through a file, so that Consul never waits for the operator's uplink.

Arguments: SOCKET METHOD PATH BYTES. stdin has a line with the request's headers as JSON, and then BYTES of its body. Prints
a line with the response's status, and then its body. Nothing is sent to Consul unless the whole body has arrived.
"""

from __future__ import annotations

import json
import shutil
import sys
from contextlib import closing
from tempfile import SpooledTemporaryFile

from nexus_agents.common.unix_http import REQUEST_ERRORS, UnixConnection

TIMEOUT = 50.0  # seconds for each read or write; the operator waits 60
# A snapshot has all tokens, so its file has no name. A small one stays in memory, and can be restored on a full disk.
MAX_IN_MEMORY = 8 << 20
DIRECTORY = "/var/tmp"  # noqa: S108


def main(arguments: list[str]) -> int | str:
    """Return the exit code, or an error message."""
    socket_path, method, path, size = arguments
    headers = json.loads(sys.stdin.buffer.readline())
    with (
        SpooledTemporaryFile(MAX_IN_MEMORY, dir=DIRECTORY) as sent,
        SpooledTemporaryFile(MAX_IN_MEMORY, dir=DIRECTORY) as received,
    ):
        try:
            shutil.copyfileobj(sys.stdin.buffer, sent)
            if sent.tell() != int(size):
                return "the upload is incomplete"
            sent.seek(0)
            with closing(UnixConnection(socket_path, TIMEOUT)) as connection:
                connection.request(method, path, sent, {**headers, "Content-Length": size})
                response = connection.getresponse()
                shutil.copyfileobj(response, received)
        except REQUEST_ERRORS as error:
            return str(error) or type(error).__name__
        received.seek(0)
        sys.stdout.buffer.write(b"%d\n" % response.status)
        shutil.copyfileobj(received, sys.stdout.buffer)
    return 0
