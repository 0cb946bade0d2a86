"""The cluster of the modules that need none of their own.

They run first, in alphabetical order. From test_restore_drills.py on, failed drills leave its status unhealthy.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.e2e.support.backups import REPOSITORIES, backup_health, postgres_service, write_project
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import Lab, eventually

_DAILY = {"every": "1d", "keep": "7d"}
_FILES = {
    "writer.py": """
import socket, sqlite3, time
db = sqlite3.connect("/srv/data/db", timeout=30, isolation_level=None)
db.execute("CREATE TABLE IF NOT EXISTS rows (at)")
listener = socket.create_server(("", 7000), backlog=4096)
while True:
    db.execute("INSERT INTO rows VALUES (?)", [time.time()])
    time.sleep(0.1)
""",
    # Like the official database images, it passes its check during the initialization, before it opens its port.
    "server.sh": """
cd /srv/data
[ -e note ] || { sleep 2; echo new >note; }
if grep -q corrupt note; then echo 'error: the note is corrupt'; exit 1; fi
exec python3 -m http.server 80
""",
    # The content of the dump selects how its load behaves.
    "load.sh": """
cd /srv/data
cat >note
case $(cat note) in hang) touch hanging; sleep 600 ;; huge) head -c 19600K /dev/zero >>note; sleep 600 ;; esac
""",
}
_HTTPD = {"command": ["busybox", "httpd", "-f", "-p", "7000", "-h", "/srv/data"], "port": 7000}


def _volumes(name: str, **policy: Any) -> list[dict[str, Any]]:
    return [{"source": name, "target": "/srv/data", "backup": {**_DAILY, **policy}}]


_SERVICES = {
    "journal": {
        "command": ["sleep", "infinity"],
        "volumes": _volumes("data"),
        "release": ["sh", "-c", "echo released >>/srv/data/note"],
        "backup": ["cat", "/srv/data/note"],
        "restore": ["tee", "/srv/data/note"],
    },
    "stopped": {
        "command": ["python3", "/etc/lab/writer.py"],
        "files": ["writer.py:/etc/lab/writer.py"],
        "port": 7000,
        "volumes": _volumes("files"),
    },
    "notes": {
        "command": ["sh", "/etc/lab/server.sh"],
        "files": ["server.sh:/etc/lab/server.sh", "load.sh:/etc/lab/load.sh"],
        "port": 80,
        "check": {"exec": ["true"]},
        "volumes": _volumes("notes"),
        "backup": ["cat", "/srv/data/note"],
        "restore": ["sh", "/etc/lab/load.sh"],
    },
    "own": {**_HTTPD, "volumes": _volumes("own", live=True)},
    "other": {**_HTTPD, "volumes": _volumes("other", live=True), "labels": {"host": "w2"}},
}


@pytest.fixture(scope="package")
def cluster(baseline: Baseline) -> Lab:
    """A manager, which has the repositories on a disk of 200 MiB, and two workers. Each volume has its first backup."""
    lab, roles = baseline.new_nodes(), {"m1": ["manager"], "w1": ["worker"], "w2": ["worker"]}
    lab.run("m1", f"mkdir {REPOSITORIES} && mount -t tmpfs -o size=200m disk {REPOSITORIES}")
    for name, text in _FILES.items():
        lab.inventory.with_name(name).write_text(text)
    services = {**_SERVICES, "db": postgres_service(lab, ["w1", "w2"], {**_DAILY, "drill": "1d"})}
    write_project(lab, roles=roles, backups={"nearby": {"host": "m1", "path": REPOSITORIES}}, services=services)
    lab.deploy()
    eventually(lambda: all(health["last_backup"] for health in backup_health(lab).values()), 120, lambda: backup_health(lab))
    # One service was stopped for its backup, and may still be starting.
    eventually(lambda: all(service["passing"] for service in lab.status()["services"]), 120, lab.status)
    lab.inv_ok("verify")
    return lab
