"""One cluster with the services that the tests of volumes share."""

from __future__ import annotations

import shutil
from typing import Any

import pytest

from fabfile.lab import demo_services
from tests.e2e.support import volumes
from tests.e2e.support.backups import postgres_service, write_project
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import Lab
from tests.e2e.volumes import slow_server
from tests.support import counter

_ROLES = {"m1": ["manager", "worker"], "w1": ["worker"], "w2": ["worker"], "lb1": ["loadbalancer"]}
_MOVABLE = {"movable": "yes"}  # w1 and w2: the tests move volumes between them, and power them off
_ON_M1 = {"host": "m1"}
_POOL = "/var/lib/nexus-volumes/pool"
_SERVICES: dict[str, Any] = {
    "web": {
        "command": ["python3", "/etc/lab/slow_server.py"],
        "files": ["slow_server.py:/etc/lab/slow_server.py"],
        "port": 7000,
        "domain": "web.lab.test",
        "timeout": "10m",
        "drain_timeout": "10m",  # longer than a backup waits for the stop
        "volumes": ["events:/srv/data"],
        "labels": _ON_M1,
    },
    "counter": {
        "command": ["python3", "-I", "/etc/lab/counter.py"],
        "files": ["counter.py:/etc/lab/counter.py"],
        "port": 8096,
        "check": {"http": "/health", "route": "/health"},  # `/` answers 503 until the first write creates the table
        "domain": "counter.lab.test",
        "depends_on": ["db"],
        "secret_files": ["DB_PASSWORD"],
        "labels": _ON_M1,
    },
    "keeper": {"command": ["sleep", "infinity"], "volumes": [f"{volumes.NAME}:/srv/data"], "labels": _MOVABLE},
    "diary": {
        "command": ["sh", "-c", "echo version $VERSION >>/srv/diary/log; exec sleep infinity"],
        "env": {"VERSION": 1},
        "volumes": ["diary:/srv/diary"],
        "labels": _MOVABLE,
    },
    "shelf": {
        "image": demo_services.DEMO_IMAGE,
        "port": 8085,
        "target_port": 8081,
        "check": {"http": "/health", "interval": "1s"},
        "env": {"VERSION": 1},
        "volumes": ["shelf:/www"],
        "labels": _ON_M1,
    },
    "writer": {
        "image": demo_services.DEMO_IMAGE,
        "user": "1000",
        "args": ["/bin/busybox", "sh", "-c", "echo x >/data/file && echo x >/www/file; exec /bin/busybox sleep 9999"],
        "volumes": ["blank:/data", "seeded:/www"],
        "labels": _ON_M1,
    },
    "pool": {
        "command": ["sh", "-c", "{ cat /srv/lent/name; echo x >>/srv/lent/name; } >>/srv/pool/log 2>&1; exec sleep 9999"],
        "replicas": 2,
        "volumes": [{"source": "pool", "target": "/srv/pool", "shared": True}, "/srv/lab-lent:/srv/lent:ro"],
        "labels": _ON_M1,
    },
}


@pytest.fixture(scope="package")
def deployed_lab(baseline: Baseline) -> Lab:
    lab = baseline.new_nodes()
    for program in (slow_server, counter):
        shutil.copy(str(program.__file__), lab.inventory.parent)
    demo_services.ensure_demo_image(["m1"])
    lab.run("m1", f"umask 0; mkdir -p {_POOL} /srv/lab-lent && mount -t tmpfs pool {_POOL} && echo lent >/srv/lab-lent/name")
    services = {**_SERVICES, "db": {**postgres_service(lab, ["w1", "w2"]), "labels": _MOVABLE}}
    write_project(lab, roles=_ROLES, backups={}, services=services, labels={"w1": _MOVABLE, "w2": _MOVABLE})
    lab.deploy()
    return lab


@pytest.fixture
def cluster(deployed_lab: Lab) -> Lab:
    """The shared cluster, once it is healthy."""
    deployed_lab.wait_healthy(60)
    return deployed_lab
