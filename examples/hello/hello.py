"""Example web service that responds with the name of its host. Nexus Ops sets PORT and NEXUS_HOST."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class HelloHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"hello from {os.environ['NEXUS_HOST']}\n".encode())

    def log_message(self, *_: object) -> None:
        """Log nothing: the load balancer already has an access log."""


if __name__ == "__main__":
    ThreadingHTTPServer(("", int(os.environ["PORT"])), HelloHandler).serve_forever()
