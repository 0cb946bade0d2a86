"""Placement by memory, with one large worker and two of 1 GB."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator

import pytest

from fabfile.lab import compose
from tests.e2e.support.lab import Lab, eventually, extra_services, service_hosts, service_lines, services

SIZES = {"w1": "3g", "w2": "1g", "m1": "1g"}


def set_memory(host: str, size: str) -> None:
    argv = ["docker", "update", "--memory", size, "--memory-swap", "-1", compose.container_name(host)]
    subprocess.run(argv, check=True, capture_output=True)


@pytest.fixture
def uneven_lab(services_lab: Lab) -> Iterator[Lab]:
    try:
        for host, size in SIZES.items():
            set_memory(host, size)
        yield services_lab
    finally:
        for host in SIZES:
            set_memory(host, "1t")  # Docker cannot remove a limit
        services_lab.deploy()


def definitions(large: str) -> str:
    """A small worker can run one `medium`, and only w1 can run `large`."""
    command = ["sleep", "infinity"]
    return service_lines(
        {"medium": {"command": command, "memory": "360M", "replicas": 3}, "large": {"command": command, "memory": large}}
    )


def test_plan_and_doctor_predict_what_the_primary_does(uneven_lab: Lab) -> None:
    lab, file = uneven_lab, uneven_lab.inventory.parent / "services.yml"
    with extra_services(lab, definitions("1500M")) as original:
        assert (service_hosts(lab, "medium"), service_hosts(lab, "large")) == (["m1", "w1", "w2"], ["w1"])

        file.write_text(original + definitions("200G"))
        result = lab.inv("plan")
        assert result.returncode != 0
        assert "204800 MiB" in result.stderr

        file.write_text(original + definitions("1600M"))
        assert "large is updated stop-first" in lab.deploy()
        for command in (("service.scale", "large", "2", "--yes"), ("host.remove", "w1", "--dry-run")):
            result = lab.inv(*command)
            assert result.returncode != 0
            assert "1600 MiB" in result.stderr
        assert file.read_text() == original + definitions("1600M")

        predicted = json.loads(lab.inv("doctor", "--json").stdout)["failovers"]
        assert {host: sorted(names) for host, names in predicted.items()} == {"m1": [], "w1": ["large", "medium"], "w2": []}
        lab.run("w1", "systemctl stop consul")
        try:
            eventually(
                lambda: {name: s["shortage"] for name, s in services(lab).items() if "shortage" in s} == predicted["w1"],
                describe=lambda: (services(lab), predicted),
            )
            assert service_hosts(lab, "medium") == ["m1", "w2"]
            assert "needs 1600 MiB" in " ".join(lab.inv("status").stdout.split())
        finally:
            lab.run("w1", "systemctl start consul")
        lab.wait_healthy()
