"""Run commands on a lab host without the toolkit."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from fabfile.lab.compose import container_name

# The environment that `docker exec` would set, with nothing inherited from the test process.
_CLEAN_ENVIRONMENT = ["env", "-i", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root"]
_CONSUL_ADDRESS = "CONSUL_HTTP_ADDR=unix:///run/consul/http.sock"
_init_pids: dict[str, tuple[str, str]] = {}  # container name -> (container ID, PID of its init process on this machine)


def exec_argv(host: str) -> list[str]:
    """Return the argv prefix that runs a command on the host as root.

    Each `docker exec` was measured at 0.1 s on both cores. Root instead enters the namespaces of the container's init
    process directly, in 0.005 s. Other users, and engines on another kernel, fall back to `docker exec`.
    """
    name = container_name(host)
    if os.geteuid() == 0 and (pid := _init_pid(name)):
        enter = ["nsenter", "--target", pid, "--mount", "--uts", "--ipc", "--net", "--pid", "--"]
        return [*_CLEAN_ENVIRONMENT, _CONSUL_ADDRESS, *enter]
    return ["docker", "exec", "--interactive", "--env", _CONSUL_ADDRESS, name]


def _init_pid(name: str) -> str | None:
    """Return the PID of the container's init process, or None if the container is not running on this kernel."""
    if name not in _init_pids or not _belongs_to(*_init_pids[name]):
        argv = ["docker", "inspect", "--format", "{{.Id}} {{.State.Pid}}", name]
        fields = subprocess.run(argv, text=True, capture_output=True, check=False).stdout.split()
        if len(fields) != 2 or not _belongs_to(fields[0], fields[1]):
            return None
        _init_pids[name] = (fields[0], fields[1])
    return _init_pids[name][1]


def _belongs_to(container_id: str, pid: str) -> bool:
    """Return whether the process is the container's init. After a restart, a sandboxed unit may have reused its PID."""
    try:
        is_init = "\t1\nNSpgid:" in Path(f"/proc/{pid}/status").read_text()  # the end of the line NSpid
        return is_init and container_id in Path(f"/proc/{pid}/mountinfo").read_text()
    except OSError:
        return False
