"""Fixtures for the tests that run on the lab's virtual machine. Only the WireGuard tests also need container nodes.

NEXUS_LAB_KEEP=1 leaves the machine running afterwards. A run always begins with a blank machine.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from fabfile.common.errors import RefusedError
from fabfile.lab import keys, vm
from fabfile.lab.demo_services import BUILD_SCRIPT, DEMO_IMAGE
from tests.e2e.support.baseline import log, program_settings
from tests.e2e.support.lab import KEEP, Lab

LIMIT = 1200  # seconds for any one command or condition; an emulated CPU on a busy machine is very slow
SERVICES = f"""\
services:
  plain:
    command: [busybox, httpd, -f, -p, "8082", -h, /etc]
    port: 8082
    check: {{http: /hostname, interval: 10s, timeout: 10s, start_period: 5m}}
    domain: plain.lab.test
    path: /hostname
    memory: 48M
  boxed:
    image: {DEMO_IMAGE}
    port: 8081
    check: {{http: /health, interval: 10s, timeout: 10s, start_period: 5m}}
    domain: boxed.lab.test
    memory: 64M
"""


class VirtualMachine(Lab):
    """The one-host cluster on the virtual machine."""

    def ssh_argv(self, command: str) -> list[str]:
        """Return the argv that runs a shell command as root with OpenSSH, independently of the toolkit."""
        options = (
            f'UserKnownHostsFile="{keys.known_hosts_file(vm.STATE_DIRECTORY)}"',
            "StrictHostKeyChecking=yes",
            "BatchMode=yes",
        )
        argv = ["ssh", "-F", "none", "-i", str(keys.key_file(vm.STATE_DIRECTORY)), "-p", str(vm.SSH_PORT)]
        return [*argv, *(f"-o{option}" for option in options), f"root@{vm.ADDRESS}", command]

    def ssh(self, command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        argv = self.ssh_argv(command)
        return subprocess.run(argv, input=stdin, text=True, capture_output=True, timeout=LIMIT, check=False)

    def run(self, host: str, command: str, check: bool = True, stdin: str = "") -> str:
        assert host == vm.NAME
        result = self.ssh(command, stdin)
        assert not check or result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
        return result.stdout

    @property
    def state(self) -> Path:
        return self.inventory.parent / ".nexus" / vm.NAME

    def deploy(self) -> str:
        return self.inv_ok("deploy", "--hosts", "all", "--yes", timeout=LIMIT)


@dataclass(frozen=True)
class FirstDeploy:
    """The output of the first deploy, and what Docker did with a container before it."""

    container_before: subprocess.CompletedProcess[str]
    output: str


@pytest.fixture(scope="session")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[VirtualMachine]:
    """A newly booted machine. Docker is running and has the image of `boxed`; nothing is deployed."""
    try:
        vm.check_supported()
    except RefusedError as refusal:
        pytest.skip(refusal.message)
    vm.down(log)
    try:
        vm.up(log)
        with vm.inventory_file().open("a") as inventory:
            inventory.write(program_settings(tmp_path_factory.mktemp("programs"), current_caddy=True))
        vm.inventory_file().with_name("services.yml").write_text(SERVICES)
        booted = VirtualMachine(vm.inventory_file())
        booted.run(vm.NAME, "sh -s", stdin=BUILD_SCRIPT)
        yield booted
    finally:
        if not KEEP:
            vm.down(log)


@pytest.fixture(scope="session")
def first_deploy(machine: VirtualMachine) -> FirstDeploy:
    return FirstDeploy(machine.ssh(f"docker run --rm {DEMO_IMAGE} /bin/busybox true"), machine.deploy())


@pytest.fixture
def cluster(machine: VirtualMachine, first_deploy: FirstDeploy) -> VirtualMachine:
    """The deployed, healthy cluster with its services, whatever the previous test left behind."""
    machine.deploy()
    machine.wait_healthy(LIMIT)
    return machine
