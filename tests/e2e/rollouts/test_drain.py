"""Open requests finish before an instance stops, and a program behind `sh -c` gets the stop signal."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

from fabfile.chaos.runner.load import LoadTarget
from fabfile.lab import demo_services
from nexus_agents.protocol import keys
from tests.e2e.support.instances import Instance, instance, run_in_network
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.workloads import is_serving, set_services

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


def deploy(lab: Lab, version: int) -> None:
    check = {"http": "/", "route": False}  # the blocked servers cannot answer an update's request for their route
    common = {"port": 8471, "check": check, "drain_timeout": "2m", "env": {"VERSION": version}}
    set_services(lab, {name: {**common, **entry, "domain": f"{name}.lab.test"} for name, entry in _SERVICES.items()})
    lab.inv_ok("service.deploy", "--yes")


def post(lab: Lab, name: str) -> str:
    curl = "curl -fsSk -m 90 -d ''"
    if name == "backend":
        return run_in_network(lab, instance(lab, "boxed"), f"{curl} http://backend:8471/")
    return lab.run("lb1", f"{curl} --resolve {name}.lab.test:443:127.0.0.1 https://{name}.lab.test/cgi-bin/slow")


def is_draining(lab: Lab, old: Instance) -> bool:
    report = json.loads(lab.consul("m1", f"kv get {keys.REPORTS.of(old.host)}"))
    return "1 open request" in report["services"][old.name]["note"]


def test_update_finishes_open_requests_and_signals_the_programs(services_lab: Lab) -> None:
    lab = services_lab
    deploy(lab, 1)
    old = {name: instance(lab, name) for name in _SERVICES}
    eventually(lambda: all(is_serving(LoadTarget("127.0.7.6", f"{name}.lab.test")) for name in old))

    def wait_for_log_line(line: str) -> None:
        for name, target in old.items():
            lab.eventually(target.host, f"journalctl -o cat NEXUS_SERVICE={name} | grep -x '{line}'")

    with ThreadPoolExecutor(len(old) + 1) as pool:
        responses = {name: pool.submit(post, lab, name) for name in old}
        wait_for_log_line("request open")
        update = pool.submit(deploy, lab, 2)
        eventually(lambda: all(is_draining(lab, target) for target in old.values()))
        for name, target in old.items():
            in_container = f"docker exec {target.container} /bin/touch /finish"
            lab.run(target.host, in_container if name == "busybox" else f"touch /var/lib/nexus-svc-{name}/finish")
        assert {name: response.result() for name, response in responses.items()} == dict.fromkeys(old, "finished")
        update.result()
    wait_for_log_line("clean exit")
