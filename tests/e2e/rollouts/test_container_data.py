"""A deploy does not silently delete the data inside a container, and requests the URLs. The tests run in order."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from rich.text import Text

from tests.e2e.support.backups import write_project
from tests.e2e.support.built_images import DOCKERFILE, create_context
from tests.e2e.support.lab import Lab
from tests.support.terminal_recording import run_in_terminal

HOST = "lb1"
WEB = {"build": "pages", "port": 8093, "check": "/index.html", "domain": "pages.lab.test"}


def configure(lab: Lab, **changes: Any) -> None:
    write_project(lab, roles={HOST: ["manager", "worker", "loadbalancer"]}, backups={}, services={"web": WEB | changes})


def container(lab: Lab) -> str:
    """Wait until the previous version has stopped, and return the name of the only container."""
    names = "docker ps --format '{{.Names}}'"
    lab.eventually(HOST, f"[ $({names} | wc -l) = 1 ]")
    return lab.run(HOST, names).strip()


def in_container(lab: Lab, script: str) -> str:
    return lab.run(HOST, f"docker exec {container(lab)} /bin/busybox sh -ec '{script}'")


@pytest.fixture(scope="module")
def cluster(fresh_lab: Lab) -> Lab:
    """One host with the service `web`, whose image has a SQLite database and a VOLUME."""
    context = create_context(fresh_lab, "pages")
    with closing(sqlite3.connect(context / "www/seed")) as database:
        database.execute("create table users (name)")
    (context / "www/logo.png").write_text("a picture")
    (context / "Dockerfile").write_text(f"{DOCKERFILE}VOLUME /anonymous\n")
    configure(fresh_lab)
    quiet = Lab(fresh_lab.inventory, verbose=False)
    print(output := quiet.deploy())
    assert "changed, verified" in output
    return quiet


def test_database_in_a_container_is_a_risk_and_can_be_kept(cluster: Lab, tmp_path: Path) -> None:
    in_container(cluster, "busybox mkdir /data /tmp; busybox cp /www/seed /tmp/a; busybox chown 7 /www/seed")
    configure(cluster, env={"VERSION": "2"})
    in_container(cluster, "busybox mkdir /assets; busybox touch /assets/logo.png /data/photo.jpg")
    in_container(cluster, "busybox mkdir /site; busybox cp /www/logo.png /site")
    result = cluster.inv("deploy", "--yes")
    assert (result.returncode, "no-volume:web" in result.stderr, "volume: /data/\n" in result.stderr) == (1, True, True)
    assert "would lose uploads" in cluster.inv("chaos.kill-service", "--yes").stderr
    assert in_container(cluster, "busybox ls /data") == "photo.jpg\n"
    configure(cluster, env={"VERSION": "2"}, tmpfs=["/data:size=1m"])  # declares the pictures disposable
    assert "no-volume" not in cluster.deploy()
    configure(cluster, env={"VERSION": "2"})
    cluster.deploy()
    in_container(cluster, "busybox mkdir /data; busybox cp /www/seed /data/users; busybox cp /www/seed /anonymous/other")
    in_container(cluster, "busybox chown -R 7:7 /data; busybox mkfifo /data/fifo; busybox ln -s /etc /data/link")
    assert cluster.inv("plan").returncode == 0
    configure(cluster, env={"VERSION": "3"})
    for command in ("deploy", "service.deploy", "service.rollback web"):
        result = cluster.inv(*command.split(), "--yes")
        print(result.stdout, result.stderr)
        assert (result.returncode, "no-volume:web" in result.stderr) == (1, True)
        assert "volume: /anonymous/other, /data/users\n" in result.stderr

    # The steps of docs/reference/data-risks.md.
    cluster.inv_ok("service.maintenance", "web", "on", "--yes")
    directory = "/var/lib/nexus-volumes/data"
    cluster.run(
        HOST, f"mkdir -p {directory}; docker cp {container(cluster)}:/data/. - | tar -x --numeric-owner -C {directory}"
    )
    configure(cluster, volumes=["data:/data"])
    cluster.inv("plan", "--out", plan := str(tmp_path / "plan"))
    print(cluster.inv_ok("deploy", plan, "--yes", "--accept-risk", "no-volume:web"))
    cluster.inv_ok("service.maintenance", "web", "off", "--yes")
    assert (
        in_container(cluster, "busybox cmp /www/seed /data/users; busybox stat -c %u /data /data/users").split() == ["7"] * 2
    )
    in_container(cluster, "busybox touch /data/users")
    configure(cluster, volumes=["data:/data"], env={"VERSION": "4"})
    assert cluster.data_risks() == []


def test_error_status_is_reported_although_the_check_passes(cluster: Lab) -> None:
    script = cluster.inventory.with_name("pages") / "www/cgi-bin/broken"
    script.parent.mkdir()
    script.write_text('#!/bin/busybox sh\nprintf "Status: 500 Broken\\r\\n\\r\\n"\n')
    script.chmod(0o755)
    for path, code, report in (("/missing", 0, "warning: {}: status 404"), ("/cgi-bin/broken", 1, "error: {}: status 500")):
        configure(cluster, volumes=["data:/data"], path=path)
        result = cluster.inv("deploy", "--yes")
        print(result.stderr)
        assert (result.returncode, "verified" in result.stderr) == (code, False)
        assert report.format(f"https://{WEB['domain']}{path}") in result.stderr


def test_failed_build_is_readable_in_a_terminal(cluster: Lab) -> None:
    dockerfile = cluster.inventory.with_name("pages") / "Dockerfile"
    script = f"busybox seq 100; busybox sleep 1; echo broken-$((6 * 7)) >&2; exit 3 # {'x' * 900}"
    dockerfile.write_text(f'{DOCKERFILE}RUN ["/bin/busybox", "sh", "-c", "{script}"]\n')
    code, screen = run_in_terminal(
        cluster.argv("deploy", "--yes"), cluster.env(), dockerfile.parent, timeout=120, columns=80
    )
    print(text := Text.from_ansi(screen).plain)
    assert (code, text.count("broken-42"), "\\x1b" in text, len(text) < 1500) == (1, 1, False, True)
