"""A web service with a slow start and a long poll. It records the time of each event in its volume."""

import http.server
import os
import signal
import time
from pathlib import Path


def record(event: str) -> None:
    Path("/srv/data", event).write_text(f"{time.time()}\n")


def stop(*_: object) -> None:
    record("stopped")
    os._exit(0)


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/poll":
            record("polled")
            time.sleep(3600)
        self.send_response(200)
        self.end_headers()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, stop)
    time.sleep(4)
    record("started")
    http.server.ThreadingHTTPServer(("", 7000), Handler).serve_forever()
