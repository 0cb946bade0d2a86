"""The /tmp of a command is on disk, is empty at each start, and never takes a volume's files with it."""

from __future__ import annotations

from functools import partial

from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.workloads import set_services

DIRECTORIES = "/var/lib/nexus-worker/tmp"


def test_tmp_is_on_disk_although_that_of_the_host_is_in_memory(services_lab: Lab) -> None:
    lab, spool = services_lab, "mkdir /tmp/spool && head -c 300M /dev/zero >/tmp/spool/upload"
    script = f"{spool} && echo start >>/tmp/kept/starts && exec sleep infinity"
    entry = {"command": ["sh", "-c", script], "memory": "128M", "volumes": ["kept:/tmp/kept"], "labels": {"host": "w1"}}
    set_services(lab, {"spooler": entry | {"release": ["sh", "-c", spool]}})
    lab.run("w1", "mount -t tmpfs tmpfs /tmp")
    try:
        lab.inv_ok("service.deploy", "--yes")
        assert "tmpfs" not in lab.inv_ok("service.exec", "spooler", "--", "stat", "--file-system", "--format=%T", "/tmp")
        lab.run("w1", "systemctl kill --signal=KILL nexus-svc-spooler")
        eventually(lambda: lab.run("w1", "cat /var/lib/nexus-volumes/kept/starts").split() == ["start", "start"])
        eventually(lambda: service_hosts(lab, "spooler") == ["w1"])
        lab.inv_ok("service.stop", "spooler", "--yes")
        leftovers = partial(lab.run, "w1", f"find {DIRECTORIES} -path '*/spooler*'")
        eventually(lambda: not leftovers(), describe=leftovers)
        assert lab.run("w1", "cat /var/lib/nexus-volumes/kept/starts").split() == ["start", "start"]
        lab.inv_ok("service.start", "spooler")
    finally:
        lab.run("w1", "umount --lazy /tmp")
