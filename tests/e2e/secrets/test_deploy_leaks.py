"""Secrets must not leak during a first deploy: in processes, files, logs or output, on hosts or the operator's machine."""

from __future__ import annotations

import os
import subprocess
import threading
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from fabfile.lab import compose
from tests.e2e.support.lab import HOSTS, Lab
from tests.e2e.support.security_checks import assert_no_secrets, secret_values

_WATCH = """
import os, subprocess, sys, time
seen, readable = set(), set()
roots = sys.argv[1:]
while not os.path.exists("/run/watch.stop"):
    for pid in filter(str.isdigit, os.listdir("/proc")):
        for entry in ("cmdline", "environ"):
            try:
                with open(f"/proc/{pid}/{entry}", "rb") as f:
                    seen.add(f.read())
            except OSError:
                pass
    for root in roots:
        for directory, _, names in os.walk(root):
            for name in names:
                path = os.path.join(directory, name)
                try:
                    info = os.lstat(path)
                except OSError:
                    continue
                if info.st_mode & 0o100004 == 0o100004 and info.st_mode & 0o170000 == 0o100000 and info.st_size < 1 << 20:
                    readable.add(path.encode())
    time.sleep(0.01)
with open("/run/watch.seen", "wb") as f:
    f.write(b"\\n".join(s.replace(b"\\0", b" ") for s in seen))
with open("/run/watch.readable", "wb") as f:
    f.write(b"\\n".join(readable))
os.rename("/run/watch.stop", "/run/watch.done")
"""


@dataclass
class Observations:
    """Everything that was sampled while a new cluster was deployed."""

    lab: Lab
    outputs: dict[str, str]  # command -> its stdout and stderr
    host_processes: dict[str, str]  # host -> every argv and environment that was seen
    host_readable_files: dict[str, str]  # host -> files that were world-readable at any time
    local_processes: str
    local_readable_files: set[str]
    sample_count: int


@pytest.fixture(scope="module")
def observed(fresh_lab: Lab) -> Observations:
    """Sample w1, m1 and the operator's machine during a first deploy, and during a failing deploy with --debug."""
    lab = fresh_lab
    for host in ("w1", "m1"):
        lab.run(host, "rm -f /run/watch.*; cat >/run/watch.py", stdin=_WATCH)
        watch = ["python3", "/run/watch.py", "/etc/consul.d", "/var/lib/nexus", "/var/lib/consul"]
        subprocess.run(["docker", "exec", "--detach", compose.container_name(host), *watch], check=True)
    local_processes: set[bytes] = set()
    local_readable: set[str] = set()
    sample_count = 0
    stop = threading.Event()

    def sample() -> None:
        nonlocal sample_count
        while not stop.is_set():
            sample_count += 1
            for pid in filter(str.isdigit, os.listdir("/proc")):
                for entry in ("cmdline", "environ"):
                    try:
                        local_processes.add(Path(f"/proc/{pid}/{entry}").read_bytes())
                    except OSError:
                        continue
            for path in (lab.state.parent, *lab.state.parent.rglob("*")):
                try:
                    if path.lstat().st_mode & 0o077:
                        local_readable.add(str(path))
                except OSError:
                    continue
            time.sleep(0.01)  # leave CPU time for the deploy

    watcher = threading.Thread(target=sample)
    watcher.start()
    outputs = {}
    try:
        for args in (("plan",), ("plan", "--json"), ("deploy", "--yes"), ("status", "--json")):
            result = lab.inv(*args, new_interpreter=True)
            assert result.returncode == (2 if args[0] == "plan" else 0), f"{args}: {result.stdout}{result.stderr}"
            outputs[" ".join(args)] = result.stdout + result.stderr
        lab.run("w1", "echo '# drift' >>/etc/systemd/system/consul.service; mv /usr/bin/sha256sum /usr/bin/sha256sum.away")
        try:
            result = lab.inv("deploy", "--hosts", "all", "--yes", "--debug", new_interpreter=True)
        finally:
            lab.run("w1", "mv /usr/bin/sha256sum.away /usr/bin/sha256sum")
        outputs["deploy --debug"] = result.stdout + result.stderr
        assert result.returncode != 0
        assert "w1" in result.stderr
        outputs["deploy again"] = lab.deploy()
        lab.wait_healthy()
    finally:
        stop.set()
        watcher.join()
        for host in ("w1", "m1"):
            lab.run(host, "touch /run/watch.stop")
            lab.eventually(host, "test -e /run/watch.done")
    host_processes = {h: lab.run(h, "cat /run/watch.seen") for h in ("w1", "m1")}
    host_readable = {h: lab.run(h, "cat /run/watch.readable") for h in ("w1", "m1")}
    for host in ("w1", "m1"):
        lab.run(host, "rm /run/watch.*")
    return Observations(
        lab,
        outputs,
        host_processes,
        host_readable,
        b"\n".join(local_processes).decode("utf-8", "replace"),
        local_readable,
        sample_count,
    )


def test_no_secret_appears_in_an_argv_or_environment(observed: Observations) -> None:
    values = secret_values(observed.lab.secrets())
    assert len(values) > 20
    assert observed.sample_count > 50
    assert "consul agent" in observed.host_processes["w1"]
    assert "apply.sh" in observed.host_processes["w1"]
    assert "/fabfile/__main__.py " in observed.local_processes.replace("\0", " ")
    for host, text in observed.host_processes.items():
        assert_no_secrets(text, values, f"{host}: an argv or environment")
    assert_no_secrets(observed.local_processes, values, "an argv or environment on the operator's machine")


def test_no_secret_appears_in_output_or_logs(observed: Observations) -> None:
    """Covers plan, deploy, status, a traceback from --debug, and the hosts' journals and deploy history."""
    values = secret_values(observed.lab.secrets())
    assert "Traceback" in observed.outputs["deploy --debug"]
    assert "secret-key.pem" in observed.outputs["plan"]
    for args, text in observed.outputs.items():
        assert_no_secrets(text, values, f"inv {args}")
    for host in HOSTS:
        assert_no_secrets(observed.lab.run(host, "journalctl --no-pager -o cat -n 100000"), values, f"{host}'s journal")
        history = observed.lab.run(
            host, "cat /var/lib/nexus/history /var/lib/nexus/generations/*/* 2>/dev/null", check=False
        )
        assert_no_secrets(history, values, f"{host}'s deploy history")


def test_no_managed_file_is_ever_world_readable(observed: Observations) -> None:
    """Not even briefly during the deploy. On hosts, files of 1 MB or more are binaries and are exempt."""
    assert observed.host_readable_files == {"w1": "", "m1": ""}
    assert observed.local_readable_files == set()


def test_unprivileged_user_cannot_read_or_list_managed_files(observed: Observations) -> None:
    lab = observed.lab
    for host in HOSTS:
        directories = "/etc/consul.d /var/lib/consul /var/lib/nexus"
        files = lab.run(host, f"find {directories} -type f").split()
        assert "/etc/consul.d/tls/secret-key.pem" in files
        read_each = "while read f; do head -c 1 $f >/dev/null 2>&1 && echo $f; done; :"
        readable = lab.run(host, f"runuser -u nobody -- sh -c '{read_each}'", stdin="\n".join(files) + "\n")
        assert readable == ""
        assert lab.run(host, f"runuser -u nobody -- ls {directories} /etc/consul.d/tls 2>/dev/null", check=False) == ""
        assert lab.run(host, f"find {directories} -type f -perm /o+rwx -size -1024k") == ""  # larger files are binaries
        environ = "runuser -u nobody -- cat /proc/$(pgrep -xo consul)/environ 2>/dev/null"
        assert lab.run(host, environ, check=False) == ""
