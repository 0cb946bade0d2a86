"""Open requests finish before an instance stops, and a program behind `sh -c` gets the stop signal."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from fabfile.lab import demo_services
from nexus_agents.protocol import keys
from tests.e2e.support.instances import instance, run_in_network
from tests.e2e.support.lab import Lab, eventually, extra_services, service_lines

# Both servers respond to a POST only when the file `finish` exists. This one is single-threaded, so its check times out.
_SERVER = """
import http.server, os, signal, sys, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
    def do_POST(self):
        print("request open", flush=True)
        while not os.path.exists("finish"):
            time.sleep(0.1)
        self.do_GET()
        self.wfile.write(b"finished")
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), sys.exit("clean exit")))
http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
_CONTAINER = r"""
/bin/busybox --install /bin; PATH=/bin; mkdir -p /site/cgi-bin; : >/site/index.html
cat >/site/cgi-bin/slow <<END
#!/bin/sh
echo request open >&2; until [ -e /finish ]; do sleep 0.1; done; printf 'Content-Type: text/plain\r\n\r\nfinished'
END
chmod +x /site/cgi-bin/slow
trap 'sleep 1; echo clean exit; exit' TERM
httpd -f -p "$PORT" -h /site & while :; do sleep 1; done
"""
_COMMAND = {"command": ["sh", "-c", 'cd . && python3 -c "$0"; :', _SERVER]}
_SERVICES = {
    "busy": _COMMAND,
    "busyhost": {**_COMMAND, "network": "host"},
    "busybox": {
        "image": demo_services.DEMO_IMAGE,
        "args": ["/bin/busybox", "sh", "-c", '/bin/busybox sh -c "$0"; :', _CONTAINER],
    },
    "backend": {**_COMMAND, "update": "stop-first"},  # another service calls it
}


@pytest.fixture(scope="module")
def drain_lab(services_lab: Lab) -> Iterator[Lab]:
    common = {"port": 8471, "check": {"http": "/"}, "drain_timeout": "2m"}
    entries = {name: {**common, **entry, "domain": f"{name}.lab.test"} for name, entry in _SERVICES.items()}
    with extra_services(services_lab, service_lines(entries)):
        yield services_lab


def post(lab: Lab, name: str) -> str:
    curl = "curl -fsSk -m 90 -d ''"
    if name == "backend":
        return run_in_network(lab, instance(lab, "busy"), f"{curl} http://backend:8471/")
    return lab.run("lb1", f"{curl} --resolve {name}.lab.test:443:127.0.0.1 https://{name}.lab.test/cgi-bin/slow")


@pytest.mark.parametrize("name", _SERVICES)
def test_restart_finishes_the_open_request_and_signals_the_program(drain_lab: Lab, name: str) -> None:
    lab, old = drain_lab, instance(drain_lab, name)
    log = f"journalctl -o cat NEXUS_SERVICE={name}"

    def is_waiting() -> bool:
        report = json.loads(lab.consul("m1", f"kv get {keys.report_key(old.host)}"))
        return "1 open request" in report["services"][old.name]["note"]

    with ThreadPoolExecutor() as pool:
        response = pool.submit(post, lab, name)
        lab.eventually(old.host, f"{log} | grep -x 'request open'")
        restart = pool.submit(lab.inv_ok, "service.restart", name, "--yes")
        eventually(is_waiting)
        in_container = f"docker exec {old.container} /bin/touch /finish"
        lab.run(old.host, in_container if name == "busybox" else f"touch /var/lib/nexus-svc-{name}/finish")
        assert response.result() == "finished"
        restart.result()
    lab.eventually(old.host, f"{log} | grep -x 'clean exit'")
