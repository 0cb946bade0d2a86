"""Power the lab's nodes off and on.

Powering off kills the container, like pulling the plug. `arm` starts a separate process that restores power at a set
time, as a server's remote management would, even if the operator's process exits. The timer is stored in a file, so that
`chaos.heal` can restore power earlier.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ..common.errors import HostError, NexusError
from . import engine, keys
from .compose import NODES, container_name
from .engine import Engine
from .nodes import STATE_DIRECTORY, wait_for_ssh

# A standalone script: with `python -m`, a random.py next to hosts.yml would shadow the standard library.
_RESTORE_SCRIPT = Path(__file__).with_name("restore_power.py")
_NODES_BY_ADDRESS = {node.ssh: node for node in NODES}


class LabPowerSwitch:
    """A power switch for the lab's nodes, addressed by host name. Methods raise HostError if Docker fails."""

    def __init__(self, docker: Engine, root: Path = STATE_DIRECTORY, hosts: Iterable[tuple[str, str]] = ()) -> None:
        """`hosts` has (name, SSH address) pairs for hosts named differently from their node, such as the spare as w3."""
        self._docker, self._root = docker, root
        self._nodes = {node.name: node for node in NODES} | {name: _NODES_BY_ADDRESS[ssh] for name, ssh in hosts}

    def arm(self, host: str, seconds: int) -> None:
        """Schedule the node to start after `seconds`, even if this process exits."""
        timer = _timer_file(self._root, host)
        timer.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        keys.write_if_changed(timer, json.dumps({"host": host, "until": time.time() + seconds}))
        argv = [sys.executable, "-I", str(_RESTORE_SCRIPT), str(timer), container_name(self._nodes[host].name)]
        subprocess.Popen(
            argv,
            cwd="/",
            env=dict(self._docker.env),
            start_new_session=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def power_off(self, host: str) -> None:
        self._run_docker(host, "kill")

    def start(self, host: str) -> None:
        """Start the node without waiting for it to boot. Idempotent."""
        self._run_docker(host, "start")

    def power_on(self, host: str) -> None:
        """Start the node and wait for SSH."""
        self.start(host)
        try:
            wait_for_ssh(self._nodes[host])
        except NexusError as error:
            raise HostError(host, error.message) from error
        _timer_file(self._root, host).unlink(missing_ok=True)

    def pending_restores(self) -> dict[str, float]:
        """Return the seconds until power is restored, for each host with an armed timer."""
        seconds = {}
        for file in sorted(_timer_file(self._root, "").parent.glob("*.json")):
            with suppress(OSError, ValueError, KeyError):
                timer = json.loads(file.read_text())
                seconds[str(timer["host"])] = float(timer["until"]) - time.time()
        return seconds

    def _run_docker(self, host: str, verb: str) -> None:
        try:
            self._docker.run(verb, container_name(self._nodes[host].name if host in self._nodes else host))
        except NexusError as error:
            raise HostError(host, error.message, "./inv lab.up repairs the lab") from error


def is_lab_node(ssh: str) -> bool:
    """Return whether the SSH address belongs to a lab node."""
    return ssh in _NODES_BY_ADDRESS


def find_power_switch(hosts: Iterable[tuple[str, str]], root: Path = STATE_DIRECTORY) -> LabPowerSwitch | None:
    """Return a power switch if all (name, SSH address) pairs are lab nodes, or None for real hosts."""
    hosts = tuple(hosts)
    docker = engine.find_engine(root) if all(is_lab_node(ssh) for _, ssh in hosts) else None
    return LabPowerSwitch(docker, root, hosts) if docker else None


def _timer_file(root: Path, host: str) -> Path:
    return root / "power" / f"{host}.json"
