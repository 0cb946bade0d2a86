"""Retain a volume's data and read its backups while its name and its service change."""

from __future__ import annotations

import gzip
from pathlib import Path

import yaml

from tests.e2e.support.backups import VOLUMES, stored_backups
from tests.e2e.support.lab import Lab, eventually, service_host, service_lines


def set_volumes(lab: Lab, name: str, *others: str) -> None:
    """Edit services.yml: give the volume of `journal` this name, and add other volumes."""
    file = lab.inventory.with_name("services.yml")
    services = yaml.safe_load(file.read_text())["services"]
    services["journal"]["volumes"] = [{**services["journal"]["volumes"][0], "source": name}, *others]
    file.write_text("services:\n" + service_lines(services))


def test_dump_outlives_a_killed_rename_and_a_second_volume(cluster: Lab, tmp_path: Path) -> None:
    lab, host, rename = cluster, service_host(cluster, "journal"), ("volume.rename", "data", "pages", "--yes")
    (first,) = stored_backups(lab, "data")

    lab.kill_at("copying the backups", *rename)
    lab.kill_at("is still assigned|is (active|deactivating)|has it open|renamed to", *rename)
    set_volumes(lab, "pages")
    lab.inv_ok(*rename)

    assert lab.run(host, f"test ! -e {VOLUMES}/data && cat {VOLUMES}/pages/note") == "released\n"
    lab.inv_ok("plan")  # its exit code is 0 only without changes
    eventually(lambda: len(stored_backups(lab, "pages")) == 2 and lab.inv("volume.list").returncode == 0)
    copied = stored_backups(lab, "pages")[0]
    assert copied["at"] == first["at"]

    set_volumes(lab, "pages", "data:/srv/other")
    lab.deploy()  # runs the release command, which adds a line to the note
    assert lab.run(host, f"ls -A {VOLUMES}/data") == ""
    lab.inv_ok("volume.restore", "pages", "--at", copied["id"], "--yes")
    assert lab.run(host, f"cat {VOLUMES}/pages/note") == "released\n"

    lab.run("m1", "systemctl stop consul")
    try:
        lab.inv_ok("volume.download", "pages", str(tmp_path / "dump.gz"), "--at", copied["id"])
    finally:
        lab.run("m1", "systemctl start consul")
    assert gzip.decompress((tmp_path / "dump.gz").read_bytes()) == b"released\n"
    lab.wait_healthy()
