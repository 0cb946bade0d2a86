"""Local HTTP and SMTP servers that receive alerts."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from email import message_from_bytes, policy
from email.message import EmailMessage
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from aiosmtpd.controller import Controller

from tests.support.local_servers import TIMEOUT, free_ports


@dataclass
class ReceivedRequests:
    """Requests that an HTTP receiver has recorded, and the response that it sends.

    Attributes:
        status: Status code of every response.
        response_body: Format string that may use {path}, {body} and the names of request headers.
        requests: (path, headers, body) in order of arrival.
    """

    address: str = ""
    status: int = 200
    response_body: str = "the words"
    requests: list[tuple[str, dict[str, str], str]] = field(default_factory=list)

    def json(self, path: str = "") -> list[Any]:
        """Return the decoded bodies of the requests whose path starts with `path`."""
        return [json.loads(body) for request_path, _, body in self.requests if request_path.startswith(path) and body]


@contextmanager
def http_receiver(host: str = "127.0.0.1", port: int = 0) -> Iterator[ReceivedRequests]:
    received = ReceivedRequests()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length") or 0)).decode()
            received.requests.append((self.path, dict(self.headers.items()), body))
            self.send_response(received.status)
            if received.status in (301, 302):
                self.send_header("Location", "/elsewhere")
            response = received.response_body.format(path=self.path, body=body, **self.headers).encode()
            self.send_header("Content-Length", str(len(response)))
            self.end_headers()
            self.wfile.write(response)

        do_GET = do_POST  # noqa: N815  name required by http.server

        def log_message(self, format: str, *args: Any) -> None: ...

    server = ThreadingHTTPServer((host, port), Handler)
    received.address = f"http://{host}:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield received
    finally:
        server.shutdown()
        server.server_close()


@contextmanager
def mail_receiver(host: str = "127.0.0.1", port: int = 0, hangs: bool = False) -> Iterator[tuple[str, list[EmailMessage]]]:
    """Yield HOST:PORT and the list of received messages. With `hangs`, store each message but never acknowledge it."""
    mails: list[EmailMessage] = []

    class Handler:
        async def handle_RCPT(self, _: Any, session: Any, envelope: Any, address: str, __: Any) -> str:  # noqa: N802
            if "." not in session.host_name:  # RFC 5321, 4.1.4: a full name or an address literal
                return "504 5.5.2 need a fully qualified host name"
            if address.startswith("unknown"):
                return "550 no such mailbox"
            envelope.rcpt_tos.append(address)
            return "250 OK"

        async def handle_DATA(self, _: Any, __: Any, envelope: Any) -> str:  # noqa: N802
            mails.append(message_from_bytes(envelope.content, policy=policy.default))  # type: ignore[arg-type]
            if hangs:
                await asyncio.Event().wait()
            return "250 OK"

    controller = Controller(Handler(), hostname=host, port=port or free_ports(1)[0], ready_timeout=TIMEOUT)
    controller.start()
    try:
        yield f"{host}:{controller.port}", mails
    finally:
        controller.stop()
