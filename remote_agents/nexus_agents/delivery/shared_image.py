"""Hold one archive of an image during a deploy, so that the origin does not run `docker save` for each receiver.

The archive is a file without a name, whose descriptor `peer_server` gets through a Unix socket. The kernel frees it when the
deploy's SSH session ends, so that not even a power loss leaves it behind.
"""

from __future__ import annotations

import select
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import IO

from ..protocol.codec import decode
from ..protocol.peers import Share
from .images import ImageFiles, save_image, share_socket, spool
from .peer_client import CHUNK_SIZE
from .store import ROOT


def share(stdin: IO[bytes], stdout: IO[bytes], root: Path = ROOT) -> None:
    """Read a `Share` and its archive, write one line, and provide the files until `stdin` ends. Raises OSError."""
    provide(decode(Share, stdin.readline()), stdin, stdout, root)


def provide(request: Share, stdin: IO[bytes], stdout: IO[bytes], root: Path = ROOT) -> None:
    """Like `share`, for a request that has been read."""
    with ExitStack() as cleanup, socket.socket(socket.AF_UNIX) as listener:
        uploaded = None
        if request.size:
            archive = spool(_read_exactly(stdin, request.size), root, cleanup)
            uploaded = ImageFiles(spool([request.index.encode()], root, cleanup), archive, request.skip)
        # A receiver that has the same image under another name needs no archive.
        files = cache(lambda: uploaded or save_image(request.name, root, cleanup))
        path = share_socket(request.name, root)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        listener.bind(str(path))
        cleanup.callback(path.unlink, missing_ok=True)
        listener.listen()
        stdout.write(b"ready\n")
        stdout.flush()
        while stdin.fileno() not in select.select([stdin.fileno(), listener.fileno()], [], [])[0]:
            with listener.accept()[0] as connection, suppress(ConnectionError):
                index, archive, skip = files()
                socket.send_fds(connection, [b"%d" % skip], [int(index.name), int(archive.name)])


def _read_exactly(stream: IO[bytes], size: int) -> Iterator[bytes]:
    while size:
        if not (chunk := stream.read(min(size, CHUNK_SIZE))):
            raise ConnectionError("the upload was interrupted")
        size -= len(chunk)
        yield chunk


def main() -> int:
    """Share the image on stdin, and return the exit code."""
    try:
        share(sys.stdin.buffer, sys.stdout.buffer)
    except OSError as error:
        print(error.strerror or error, file=sys.stderr)
        return 1
    return 0
