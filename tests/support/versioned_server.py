"""A web server for rollout tests, configured by its environment. It runs on lab hosts, with only the standard library.

It responds to GET and POST on PORT with VERSION and SECRET, and to /slow/N only after N seconds. It has no SIGTERM
handler, so a request in flight fails unless the instance is drained first.

START_DELAY is the number of seconds before it starts. FAILURE is `import` (a traceback instead of a start) or `traffic`
(an exit one second after the first POST, which no health check sends).
"""

from __future__ import annotations

import importlib
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

MISSING_MODULE = "module_that_is_missing"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        if self.path.startswith("/slow/"):
            time.sleep(float(self.path.removeprefix("/slow/")))
        body = f"{os.environ['VERSION']} {os.environ.get('SECRET', '')}".strip().encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        if not self.rfile.read(int(self.headers.get("Content-Length", 0))):
            self.send_error(400, "the body was lost")
            return
        if os.environ.get("FAILURE") == "traffic":
            threading.Timer(1, os._exit, (3,)).start()
        self.do_GET()

    def log_request(self, *_: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 256  # held requests arrive at once


if __name__ == "__main__":
    time.sleep(float(os.environ.get("START_DELAY", 0)))
    if os.environ.get("FAILURE") == "import":
        importlib.import_module(MISSING_MODULE)
    Server(("", int(os.environ["PORT"])), Handler).serve_forever()
