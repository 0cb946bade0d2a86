"""Services with `source` on the lab: upload, rollout, rollback and retention."""

from __future__ import annotations

import base64
import hashlib
import os
import re
import shlex
import tarfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from fabfile.session.artifacts.binaries import cache_dir
from tests.e2e.support.cluster_state import WORKERS
from tests.e2e.support.instances import http_get, instances
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.workloads import set_services

RELEASES = "/var/lib/nexus-releases"
# Responds with a value from a bundled package, its working directory, and the error from writing there.
_MAIN = """
import http.server as h, os
import greeter
def write_error():
    try: open("mine", "w")
    except OSError as error: return error.strerror
class C(h.BaseHTTPRequestHandler):
    def do_GET(s):
        s.send_response(200)
        s.end_headers()
        s.wfile.write(f"{greeter.word}, {os.getcwd()}, {write_error()}".encode())
    def log_message(s, *a): pass
h.ThreadingHTTPServer(("", int(os.environ["PORT"])), C).serve_forever()
"""


@dataclass
class Programs:
    """Services whose sources are next to services.yml."""

    lab: Lab

    @property
    def directory(self) -> Path:
        return self.lab.inventory.parent

    def create(self) -> None:
        """Write a Python program with a bundled package, and the nodes' BusyBox in a directory and in an archive."""
        for name, text in {"py/site/__main__.py": _MAIN, "py/lib/greeter/__init__.py": 'word = "grüß dich"\n'}.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)
        (self.directory / "dist/web root").mkdir(parents=True, exist_ok=True)
        (self.directory / "dist/busybox").write_bytes(base64.b64decode(self.lab.run("w1", "base64 -w0 /bin/busybox")))
        (self.directory / "dist/busybox").chmod(0o755)
        self.set_page("one")
        with tarfile.open(self.directory / "packed.tar.gz", "w:gz") as archive:
            archive.add(self.directory / "dist/busybox", "busybox")
            archive.add(self.directory / "page.txt", "www/index.html")

    def page(self) -> str:
        return (self.directory / "page.txt").read_text()

    def set_page(self, text: str) -> None:
        """Set the text from which the build command creates the index page."""
        (self.directory / "page.txt").write_text(text)

    def responses(self, service: str) -> set[str]:
        """Return the responses of all instances of the service."""
        return {http_get(self.lab, target, check=False) for target in instances(self.lab, service)}

    def wait_until_static(self, text: str) -> None:
        eventually(
            lambda: self.responses("static") == {text} and len(service_hosts(self.lab, "static")) == 2,
            describe=lambda: self.responses("static"),
        )

    def pages(self, host: str) -> set[str]:
        """Return the index page of each version on the host."""
        return set(self.lab.run(host, f"grep -h . {RELEASES}/static/*/'web root/index.html'").splitlines())

    def releases(self, host: str) -> list[str]:
        return self.lab.run(host, f"ls {RELEASES}/static").split()


@pytest.fixture(scope="module")
def programs(services_lab: Lab) -> Programs:
    sources = Programs(services_lab)
    sources.create()
    entries = {
        "pythonic": {"source": "./py", "command": ["python3", "site"], "env": {"PYTHONPATH": "lib"}, "port": 8094},
        "static": {
            "source": "./dist",
            "build": ["sh", "-c", "cp page.txt 'dist/web root/index.html'"],
            "port": 8095,
            "replicas": 2,
            "command": ["./busybox", "httpd", "-f", "-p", 8095, "-h", "web root"],
        },
        "packed": {
            "source": "./packed.tar.gz",
            "command": ["./busybox", "httpd", "-f", "-p", 8097, "-h", "www"],
            "port": 8097,
        },
    }
    set_services(services_lab, entries)
    plan = services_lab.inv("plan")
    assert (plan.returncode, "+ static " in plan.stdout) == (2, True)
    services_lab.deploy()
    return sources


def test_sources_run_from_read_only_private_directory(programs: Programs) -> None:
    """The source is mounted at /run/source, and other users of the host cannot read it."""
    eventually(
        lambda: programs.responses("pythonic") == {"grüß dich, /run/source, Read-only file system"},
        describe=lambda: programs.responses("pythonic"),
    )
    programs.wait_until_static("one")
    for host in WORKERS:
        assert len(programs.releases(host)) == 1
        assert programs.lab.run(host, f"runuser -u nobody -- ls {RELEASES} 2>/dev/null", check=False) == ""
    assert programs.lab.inv("plan").returncode == 0


def test_tar_archive_is_accepted_as_source(programs: Programs) -> None:
    """The program in the archive keeps its executable bit."""
    assert programs.responses("packed") == {"one"}


def test_only_changes_are_uploaded_and_a_rollback_persists(programs: Programs) -> None:
    """Versions share unchanged files. A deploy does not undo a rollback unless there is a new version."""
    lab = programs.lab
    programs.set_page("two")
    assert "static: sending 1 file (3 B)" in lab.inv_ok("service.deploy", "--yes")
    programs.wait_until_static("two")
    for host in WORKERS:
        assert lab.run(host, f"stat -c %h {RELEASES}/static/*/busybox").split() == ["2", "2"]
    assert "changes: source" in lab.inv_ok("service.rollback", "static", "--yes")
    programs.wait_until_static("one")
    assert "static stays at its previous version" in lab.deploy()
    assert programs.responses("static") == {"one"}


# Kills the upload's connection once part of a file has arrived. The receiver is a child of the session's sshd.
_KILL_UPLOAD = f"""
while :; do
  for part in {RELEASES}/static/.incoming/*; do
    [ "$(stat -c %s "$part" 2>/dev/null || echo 0)" -gt 1000000 ] || continue
    kill -9 $(ps -o ppid= -p $(cat {RELEASES}/static/.lock)) && exit
  done
done
"""


def test_interrupted_upload_resumes_in_the_same_deploy(programs: Programs) -> None:
    lab, large = programs.lab, programs.directory / "dist/web root/large"
    large.write_bytes(os.urandom(60_000_000))
    programs.set_page("one")  # the active page, so that only one file is new
    kill = f"timeout 180 sh -c {shlex.quote(_KILL_UPLOAD)}"
    with ThreadPoolExecutor() as pool:
        kills = [pool.submit(lab.run, host, kill) for host in ("m1", "w1")]  # m1 gets the upload, and w1 fetches it
        result = lab.inv("service.deploy", "--yes")
    assert not any(attempt.exception() for attempt in kills)
    assert result.returncode == 0, result.stderr
    output = result.stdout + result.stderr
    assert "static: the connection was lost; resuming" in output
    remaining = re.search(r"m1 +static: sending 1 file \((.+)\)", output.split("the connection was lost; resuming")[1])
    assert remaining
    assert remaining[1] != "60 MB"
    newest = lab.run("w1", f"ls -t {RELEASES}/static").split()[0]
    checksum = lab.run("w1", f"sha256sum <{RELEASES}/static/{newest}/'web root/large'").split()[0]
    assert checksum == hashlib.sha256(large.read_bytes()).hexdigest()
    for target in instances(lab, "static"):
        lab.run(target.host, f"curl -fsI -m 5 {target.url('/large')}")
    assert lab.inv("plan").returncode == 0


def test_broken_versions_are_pruned_and_do_not_displace_the_working_one(programs: Programs) -> None:
    working, program = programs.page(), programs.directory / "dist/busybox"
    binary = program.read_bytes()
    program.write_text("#!/bin/sh\nexit 1\n")
    try:
        for n in (1, 2):
            programs.set_page(f"broken {n}")
            assert programs.lab.inv("service.deploy", "--yes").returncode == 1
        assert [programs.pages(host) for host in WORKERS] == [{working, "broken 2"}] * 3
        programs.wait_until_static(working)
    finally:
        program.write_bytes(binary)
        programs.set_page(working)
        programs.lab.deploy()


def test_worker_gets_the_source_for_a_rollback_from_its_peers(programs: Programs) -> None:
    [host, *_] = (h for h in WORKERS if h not in service_hosts(programs.lab, "static"))
    programs.lab.run(host, f"rm -rf {RELEASES}/static")
    for version in programs.releases(service_hosts(programs.lab, "static")[0]):  # as if another operator had deployed it
        (cache_dir(os.environ) / "sources/manifests" / version).unlink(missing_ok=True)
    (cache_dir(os.environ) / "sources/objects" / hashlib.sha256(programs.page().encode()).hexdigest()).unlink()
    active = programs.page()
    programs.set_page("next")
    programs.lab.deploy()
    assert programs.pages(host) == {active, "next"}
