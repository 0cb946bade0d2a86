"""Deploying the unedited output of service.import for a Compose file."""

from __future__ import annotations

import tarfile
from pathlib import Path

from fabfile.lab.demo_services import DEMO_IMAGE
from tests.e2e.support.lab import Lab, extra_services, remove_volumes, service_host

COMPOSE = f"""
services:
  reader:
    image: {DEMO_IMAGE}
    restart: unless-stopped
    volumes: [uploads:/www/uploads]
    healthcheck: {{test: [CMD, /bin/busybox, test, -e, /www/uploads/note], interval: 1s}}
    depends_on: [writer]
  writer:
    image: {DEMO_IMAGE}
    command: [/bin/busybox, sh, -c, "echo written >/uploads/note; exec /bin/busybox sleep 9999"]
    volumes: [uploads:/uploads]
volumes:
  uploads:
"""


SCRIPT_COMPOSE = f"""
services:
  script:
    image: {DEMO_IMAGE}
    entrypoint: [/start.sh]
    command:
      - |
        echo "first line"
        /bin/busybox cat /run/secrets/db-pass
        exec /bin/busybox sleep 9999
    volumes: [./start.sh:/start.sh:ro]
    secrets: [db-pass]
secrets:
  db-pass: {{file: ./password}}
"""


def test_imported_script_keeps_its_mode_lines_and_secret_name(services_lab: Lab) -> None:
    lab, directory = services_lab, services_lab.inventory.parent
    (directory / "compose.yml").write_text(SCRIPT_COMPOSE)
    (directory / "password").write_text("correct-horse")
    (directory / "start.sh").write_text('#!/bin/busybox sh\nexec /bin/busybox sh -c "$1"\n')
    (directory / "start.sh").chmod(0o755)
    imported = lab.inv("service.import", str(directory / "compose.yml")).stdout
    lab.inv_ok("secrets.set", "db_pass", "--file", str(directory / "password"))
    with extra_services(lab, imported.partition("\nservices:\n")[2]):
        host = service_host(lab, "script")
        lab.eventually(host, "journalctl -o cat -u nexus-svc-script | grep -x 'first line'")
        lab.eventually(host, "docker exec nexus-svc-script /bin/busybox grep correct-horse /run/secrets/db-pass")


def test_two_imported_services_share_their_volume(services_lab: Lab, tmp_path: Path) -> None:
    """The reader is healthy only once the writer has created a file. A live backup stops neither."""
    lab, pids = services_lab, "systemctl show -P MainPID nexus-svc-reader nexus-svc-writer"
    (tmp_path / "compose.yml").write_text(COMPOSE)
    imported = lab.inv("service.import", str(tmp_path / "compose.yml")).stdout
    try:
        with extra_services(lab, imported.partition("\nservices:\n")[2]):
            host = service_host(lab, "reader")
            assert service_host(lab, "writer") == host
            before = lab.run(host, pids)
            lab.inv_ok("volume.backup", "uploads", str(tmp_path / "saved.tar.gz"), "--live", "--yes")
            assert lab.run(host, pids) == before
    finally:
        remove_volumes(lab, "uploads")
    with tarfile.open(tmp_path / "saved.tar.gz") as archive:
        assert "note" in {Path(name).name for name in archive.getnames()}
