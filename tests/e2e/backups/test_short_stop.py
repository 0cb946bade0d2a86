"""Back up a web service with a short stop while a long poll is open."""

from __future__ import annotations

import json

from tests.e2e.support.backups import write_project
from tests.e2e.support.lab import Lab, eventually

# It records when it gets the stop signal, and when it listens after a slow start.
PROGRAM = """
import http.server, os, signal, time
def record(event):
    with open("/srv/data/" + event, "w") as file:
        print(time.time(), file=file)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/poll":
            record("polled")
            time.sleep(3600)
        self.send_response(200)
        self.end_headers()
signal.signal(signal.SIGTERM, lambda *_: (record("stopped"), os._exit(0)))
time.sleep(4)
record("started")
http.server.ThreadingHTTPServer(("", 7000), Handler).serve_forever()
"""
DATA = "/var/lib/nexus-volumes/data"


def test_backup_ends_a_long_poll_and_reports_the_whole_outage(fresh_lab: Lab) -> None:
    lab = fresh_lab
    lab.inventory.with_name("program.py").write_text(PROGRAM)
    web = {
        "command": ["python3", "/etc/lab/program.py"],
        "files": ["program.py:/etc/lab/program.py"],
        "port": 7000,
        "domain": "*",
        "timeout": "10m",
        "drain_timeout": "10m",  # longer than the backup waits for the stop
        "volumes": ["data:/srv/data"],
    }
    write_project(lab, roles={"m1": ["manager", "worker", "loadbalancer"]}, backups={}, services={"web": web})
    lab.deploy()
    lab.run("m1", "systemd-run --unit=poll curl http://127.0.0.1/poll")
    eventually(lambda: "polled" in lab.run("m1", f"ls {DATA}"))

    result = lab.inv("volume.backup", "data", str(lab.inventory.with_name("data.tar.gz")), "--yes", "--json")

    assert result.returncode == 0, result.stderr
    stopped, started = map(float, lab.run("m1", f"cat {DATA}/stopped {DATA}/started").split())
    assert json.loads(result.stdout)["downtime"] >= started - stopped > 0
