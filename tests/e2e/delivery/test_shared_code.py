"""Reverts of services that share a source, and the update of a program that stops slowly."""

from __future__ import annotations

import pytest

from tests.e2e.support.lab import Lab, services
from tests.e2e.support.workloads import python_command, set_services

_SLOW_STOP = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(time.sleep(70)))
time.sleep(1000)
"""


@pytest.fixture(scope="module", autouse=True)
def _services_file(lab: Lab) -> None:
    lab.inventory.with_name("services.yml").write_text("services:\n")


def test_services_with_one_source_are_reverted_and_retried_together(lab: Lab) -> None:
    source = lab.inventory.with_name("shop")
    source.mkdir()
    entries = {
        "web": {"source": "shop", "command": ["python3", "-m", "http.server", "8098"], "port": 8098},
        "scheduler": {"source": "shop", "command": ["sh", "run.sh"], "depends_on": ["web"]},
        "report": {"source": "shop", "command": ["cat", "run.sh"], "schedule": "0 0 1 1 *"},
    }
    set_services(lab, entries)
    (source / "run.sh").write_text("exec sleep 1000")
    lab.inv_ok("service.deploy", "--yes")
    (source / "run.sh").write_text('test -n "$QUEUE" && exec sleep 2000')
    for _ in range(2):
        result = lab.inv("service.deploy", "--yes")
        assert result.returncode == 1, result.stderr
        assert result.stderr.count("it shares its code with scheduler") == 2
        assert "sleep 1000" in lab.inv_ok("service.exec", "web", "--", "cat", "run.sh")
        assert services(lab)["report"]["rollout"]["reverted_with"] == "scheduler"
    assert "shares its code with scheduler" in " ".join(lab.inv("status").stdout.split())
    set_services(lab, {"scheduler": {**entries["scheduler"], "env": {"QUEUE": "a"}}})
    lab.inv_ok("service.deploy", "--yes")
    assert "sleep 2000" in lab.inv_ok("service.exec", "web", "--", "cat", "run.sh")
    assert "rollout" not in services(lab)["report"]


def test_slow_stop_does_not_count_against_the_new_version(lab: Lab) -> None:
    for command in (python_command(_SLOW_STOP), ["sleep", "1000"]):
        set_services(lab, {"slow": {"command": command, "update": "stop-first", "stop_timeout": "2m"}})
        lab.inv_ok("service.deploy", "--yes")
    slow = services(lab)["slow"]
    assert (slow["rollout"]["state"], slow["placement_failures"]) == ("monitoring", [])
