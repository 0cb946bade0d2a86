"""Host drills compare the outages of the demo's routes with the prediction."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from fabfile.lab.demo_services import DEMO_SECRET_NAME
from tests.e2e.support.drills import run_drill
from tests.e2e.support.lab import ROOT, Lab, extra_services, remove_volumes, service_host

DEPENDENCY = "    depends_on: [redis]\n"


@pytest.fixture(scope="module")
def demo(services_lab: Lab) -> Iterator[Lab]:
    """The demo's services. hello and boxed are already deployed."""
    lab = services_lab
    shutil.copytree(ROOT / "examples/visits", lab.inventory.parent / "examples/visits", dirs_exist_ok=True)
    subprocess.run(lab.argv("secrets.set", DEMO_SECRET_NAME), input=b"a-test-password", env=lab.env(), check=True)
    _, heading, rest = (ROOT / "services.yml").read_text().partition("  visits:\n")
    with extra_services(lab, heading + rest):
        yield lab
    remove_volumes(lab, "visits")


def outages(record: dict[str, Any]) -> dict[str, tuple[str, bool]]:
    return {outage["service"]: (outage["predicted"], outage["is_violation"]) for outage in record["outages"]}


def test_gameday_skips_no_loss_of_a_worker(demo: Lab) -> None:
    rows = json.loads(demo.inv_ok("chaos.gameday", "--only", "stop-host", "--each", "worker", "--dry-run", "--json"))
    assert [row["target"].split(";")[0] for row in rows] == ["m1", "w1", "w2"]


def test_predicted_outage_of_a_dependent_is_reported(demo: Lab) -> None:
    assert outages(run_drill(demo, "lose-volume-host", "--rate", "5"))["visits"] == ("down", False)


def test_single_instance_fails_over_while_replicas_lose_no_request(demo: Lab) -> None:
    record = run_drill(demo, "stop-host", "--target", service_host(demo, "boxed"), "--rate", "5")
    assert (record["guarantee"]["failed_requests"], record["requests"]["failed"]) == (0, 0)
    assert "hello" not in outages(record)


def test_undeclared_dependency_fails_the_drill(demo: Lab) -> None:
    """The fault outlasts the failover target, although the drill's usual hold is shorter."""
    file = demo.inventory.with_name("services.yml")
    file.write_text(file.read_text().replace(DEPENDENCY, ""))
    demo.inv_ok("service.deploy", "--yes")
    result = demo.inv("chaos.lose-volume-host", "--rate", "5", "--yes", "--json", timeout=400)
    assert (result.returncode, outages(json.loads(result.stdout))["visits"]) == (1, ("none", True)), result.stderr
    assert "depends_on" in result.stderr
