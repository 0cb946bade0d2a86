"""Serve images, sources and static files to one peer. systemd starts a process for each connection.

A request is `POST /v1/KIND/NAME/PART` with the ticket as a bearer token. Every response is gzip data. The parts are:

- `index`: a source's manifest, or the output of `docker image inspect`.
- `files`: the concatenated files of a source whose checksums the request's body lists.
- `config`, `sha256:DIGEST`: an image's configuration, and one of its layers.

The request only selects a grant. Paths and image names come from that grant and from this host's own manifest.
"""

from __future__ import annotations

import hmac
import socket
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from ..common import runtime
from ..protocol.delivery import Artifact, ArtifactKind
from ..protocol.image_archive import gzip_chunks
from . import images, sources
from .grants import grants_for
from .peer_client import artifact_url
from .store import ROOT, version_path

_IDLE_SECONDS = 600  # between its requests, an authorized peer verifies and loads what it has received


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = 10  # seconds, until the peer is authorized
    disable_nagle_algorithm = True

    def __init__(self, connection: socket.socket, root: Path, cleanup: ExitStack) -> None:
        self._root, self._cleanup = root, cleanup
        self._image_parts: dict[str, Iterator[bytes]] = {}
        self._grants = grants_for(connection.getpeername()[0], runtime.now(), root)
        super().__init__(connection, connection.getpeername(), None)  # type: ignore[arg-type]

    def handle(self) -> None:
        if self._grants:
            super().handle()
        else:  # nothing from such a peer is parsed, and it cannot keep the process alive by sending slowly
            self.wfile.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            self.log_message("denied: this address has no grant")
            self.connection.settimeout(1)
            self.connection.recv(4096)  # closing with unread data would reset the connection

    def do_POST(self) -> None:
        url, _, part = self.path.rpartition("/")
        if (artifact := self._authorize(url)) is None:
            self._refuse(HTTPStatus.FORBIDDEN, "access denied")
            return
        self.connection.settimeout(_IDLE_SECONDS)
        try:
            chunks = self._open(artifact, part)
        except (OSError, ValueError, LookupError, subprocess.SubprocessError) as error:
            self._refuse(HTTPStatus.NOT_FOUND, getattr(error, "strerror", None) or str(error))
            return
        self.send_response(HTTPStatus.OK)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for chunk in filter(None, chunks):
            self.wfile.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))
        self.wfile.write(b"0\r\n\r\n")

    def _authorize(self, url: str) -> Artifact | None:
        credential = str(self.headers["Authorization"]).encode(errors="replace")
        for grant in self._grants:
            if artifact_url(grant.artifact) == url and hmac.compare_digest(f"Bearer {grant.ticket}".encode(), credential):
                self._grants = [grant]  # a connection that outlives its grants can only finish this artifact
                return grant.artifact
        return None

    def _open(self, artifact: Artifact, part: str) -> Iterable[bytes]:
        if not 0 <= (length := int(self.headers["Content-Length"] or 0)) <= sources.MAX_MANIFEST_BYTES:
            raise ValueError("the request is too large")
        body = self.rfile.read(length)
        if artifact.kind != ArtifactKind.IMAGE:
            return gzip_chunks(sources.open_part(version_path(artifact, self._root), part, body))
        if part == "index":
            return gzip_chunks([images.read_index(artifact.name, self._root)])
        if part not in self._image_parts:  # each can be read once
            self._cleanup.close()
            self._image_parts = self._cleanup.enter_context(images.open_parts(artifact.name, self._root))
        return self._image_parts.pop(part)

    def _refuse(self, status: HTTPStatus, reason: str) -> None:
        self.send_response(status)
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(reason.encode(errors="replace"))


def serve(connection: socket.socket, root: Path = ROOT) -> None:
    """Answer the requests on an accepted connection, and close it. Each request is logged to stderr."""
    with connection, ExitStack() as cleanup, suppress(ConnectionError, TimeoutError):
        _Handler(connection, root, cleanup)


def main() -> int:
    """Serve the connection on stdin, and return the exit code."""
    serve(socket.socket(fileno=0))
    return 0
