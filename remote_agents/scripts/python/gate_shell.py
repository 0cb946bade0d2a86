#!/usr/bin/python3 -IS
"""The login shell of the account of deploy keys. It runs nothing, and passes its standard streams to the gate.

sshd starts it as `gate-shell -c LOGIN`, where LOGIN is the forced command of the key that has authenticated. It uses
_socket, because importing socket would double its start time.
"""

import _socket
import os
import sys

SOCKET = "/run/nexus-gate.sock"
MAX_REQUEST_BYTES = 1 << 17  # the kernel's limit for one variable


def main() -> int:
    """Send the login and the requested command, and return the gate's exit code."""
    login = os.fsencode(sys.argv[2]) if sys.argv[1:2] == ["-c"] and len(sys.argv) == 3 else b""
    request = login + b"\0" + os.environb.get(b"SSH_ORIGINAL_COMMAND", b"")
    streams = b"".join(descriptor.to_bytes(4, sys.byteorder) for descriptor in (0, 1, 2))
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    try:
        connection.connect(SOCKET)
        connection.sendmsg([request[:MAX_REQUEST_BYTES]], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
        return connection.recv(1)[0]
    except (OSError, IndexError):
        sys.stderr.write("the gate for deploy keys does not respond\n")
        return 1


if __name__ == "__main__":
    sys.exit(main())
