"""Serve the dashboard on the loopback interface and open it in a browser."""

from __future__ import annotations

import html
import logging
import os
import socket
import sys
import tempfile
import webbrowser
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Thread
from typing import Any

from waitress.server import create_server
from waitress.wasyncore import close_all

from ...common.errors import InputError

HOST, DEFAULT_PORT, PORTS_TO_TRY = "127.0.0.1", 8600, 20
_MAX_BODY_BYTES = 10_000  # the server buffers a request body before the request is authenticated
_THREADS = 32  # each open page needs one, and a second one while it shows a log


def open_listener(port: int) -> socket.socket:
    """Listen on `port`, or on the first free port from 8600 if it is 0. Raises InputError if that is not possible."""
    if not 0 <= port <= 65535:
        raise InputError(
            [f"--port {port}: is out of range (1-65535)"], f"omit it to use {DEFAULT_PORT} or the next free port"
        )
    for number in [port] if port else range(DEFAULT_PORT, DEFAULT_PORT + PORTS_TO_TRY):
        listener = socket.socket()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((HOST, number))
            listener.listen(64)
        except OSError:
            listener.close()
            continue
        return listener
    tried = port or f"{DEFAULT_PORT}-{DEFAULT_PORT + PORTS_TO_TRY - 1}"
    raise InputError([f"--port: {tried} is in use or not permitted"], "choose a free port: --port 18600")


@contextmanager
def serve_in_background(app: Callable[..., Any], listener: socket.socket) -> Iterator[None]:
    """Serve a WSGI application in background threads. Leaving the block closes all open connections."""
    logging.getLogger("waitress").setLevel(logging.CRITICAL)  # do not log an error whenever a page is closed
    connections: dict[int, Any] = {}
    server = create_server(
        app, connections, sockets=[listener], threads=_THREADS, ident=None, max_request_body_size=_MAX_BODY_BYTES
    )
    Thread(target=_run_server, args=(server,), daemon=True).start()
    try:
        yield
    finally:
        close_all(connections, ignore_all=True)


def _run_server(server: Any) -> None:
    with suppress(OSError, ValueError):  # its sockets were closed
        server.run()


@contextmanager
def open_in_browser(link: str) -> Iterator[None]:
    """Start a browser on a mode-0600 file that redirects to `link`, and delete the file on exit.

    Every local user can read the browser's arguments, so they must not contain the link.
    Does nothing without a display, because a text browser would take over the terminal.
    """
    if sys.platform != "darwin" and not os.environ.get("DISPLAY") and not os.environ.get("WAYLAND_DISPLAY"):
        yield
        return
    with tempfile.NamedTemporaryFile("w", prefix="nexus-dashboard-", suffix=".html") as page:
        page.write(f'<!doctype html><meta http-equiv="refresh" content="0;url={html.escape(link)}">\n')
        page.flush()
        webbrowser.open(Path(page.name).as_uri())
        yield
