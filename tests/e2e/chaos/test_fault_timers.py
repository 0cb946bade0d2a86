"""A fault's undo timer when the host boots, systemd reloads or the timer is stopped. Also, host keys after `lab.up`."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from typing import Any

import pytest

from fabfile.chaos.runner import drivers
from fabfile.common.scripts import load_shell_script
from fabfile.lab import demo_services, engine, nodes
from fabfile.lab.keys import known_hosts_file
from fabfile.lab.power import LabPowerSwitch
from tests.e2e.support.lab import Lab, eventually

UNUSED_ADDRESS = "198.19.255.254"
HOST = "w2"


def run_fault_script(lab: Lab, *args: str) -> str:
    """Run the fault script on the host and return its output."""
    quoted = " ".join(f"'{arg}'" for arg in args)
    command = f"cat >/run/fault-test.sh; sh /run/fault-test.sh '' {quoted}; rm /run/fault-test.sh"
    return lab.run(HOST, command, stdin=load_shell_script("fault")).strip()


def is_injected(lab: Lab) -> bool:
    return "nexus_fault" in lab.run(HOST, "nft list tables")


def problems(lab: Lab) -> list[str]:
    lines: list[Any] = lab.status()["problems"]
    return [str(line) for line in lines]


@pytest.fixture
def fault_id(services_lab: Lab) -> Iterator[str]:
    """Partition the host from an unused address, with a TTL that outlasts the test. Yields the fault's ID."""
    lab, name = services_lab, f"t{secrets.token_hex(4)}"
    assert run_fault_script(lab, "arm", name, "partition", "900", "both", UNUSED_ADDRESS) == "armed"
    try:
        assert run_fault_script(lab, "inject", name).startswith("injected")
        assert is_injected(lab)
        yield name
    finally:
        assert run_fault_script(lab, "revert", name) == "reverted"
    assert not is_injected(lab)


def test_boot_undoes_a_fault_left_on_disk(services_lab: Lab, fault_id: str) -> None:
    """A power loss also removes the timer, but not the fault's directory."""
    docker = engine.find_engine(nodes.STATE_DIRECTORY)
    assert docker is not None
    power = LabPowerSwitch(docker)
    power.power_off(HOST)
    power.power_on(HOST)
    eventually(lambda: demo_services.ensure_demo_image([HOST]) is None)  # Docker does not start at boot on a lab node
    eventually(lambda: run_fault_script(services_lab, "list") == "")
    services_lab.wait_active(HOST, "consul", "nexus-worker")
    assert services_lab.run(HOST, "ls /var/lib/nexus/faults 2>/dev/null", check=False) == ""
    assert "reverted" in services_lab.run(HOST, "journalctl -b -u nexus-recover --no-pager")
    assert "no leftover faults" in services_lab.inv_ok("chaos.heal")
    eventually(lambda: not problems(services_lab), describe=lambda: problems(services_lab))


def test_systemd_reload_and_unit_restart_do_not_trigger_the_undo(services_lab: Lab, fault_id: str) -> None:
    """Restarting a managed unit also starts nexus-recover, which must not undo an active fault."""
    for command in ("daemon-reload", "daemon-reexec", "reset-failed", "restart consul"):
        services_lab.run(HOST, f"systemctl {command}")
    assert is_injected(services_lab)
    [leftover] = drivers.parse_leftovers(run_fault_script(services_lab, "list").encode())
    assert (leftover.id, leftover.state, leftover.is_abandoned) == (fault_id, "injected", False)
    assert 0 < leftover.seconds <= 900
    status = services_lab.inv("status")
    assert f"{HOST}: a drill is in progress: partition" in status.stdout + status.stderr


def test_stopped_timer_is_reported_and_heal_undoes_the_fault(services_lab: Lab, fault_id: str) -> None:
    services_lab.run(HOST, f"systemctl stop nexus-fault-{fault_id}.timer")
    [line] = [text for text in problems(services_lab) if "leftover fault from a drill" in text]
    assert line.startswith(f"{HOST}: leftover fault from a drill: partition (its automatic undo was lost")
    assert "partition was undone (its automatic undo was lost" in services_lab.inv_ok("chaos.heal")
    assert not is_injected(services_lab)


def test_lab_up_refreshes_the_pinned_key_of_the_spare(services_lab: Lab) -> None:
    """If the spare host was added to the cluster, `lab.up` replaces its pinned key with the current one."""
    file = known_hosts_file(nodes.STATE_DIRECTORY)
    before = file.read_text()
    try:
        file.write_text(f"{before}127.0.7.7 ssh-ed25519 OLD\n")
        nodes.up(print)
        key = services_lab.run("spare", "cut -d ' ' -f 1,2 /etc/ssh/ssh_host_ed25519_key.pub").strip()
        assert file.read_text() == f"{before}127.0.7.7 {key}\n"
    finally:
        file.write_text(before)
