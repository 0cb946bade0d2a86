"""Scheduled jobs on the lab: manual runs, timeouts, secret masking, and failover."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from fabfile.lab.demo_services import DEMO_IMAGE
from nexus_agents.protocol import keys
from tests.e2e.support.lab import MANAGERS, Lab, eventually, extra_services, service_lines, services

JOBS: dict[str, dict[str, Any]] = {
    "minutely": {"command": ["/bin/sh", "-c", "echo it is $(date +%H:%M)"], "schedule": "* * * * *"},
}


@pytest.fixture(scope="module")
def jobs_lab(services_lab: Lab) -> Iterator[Lab]:
    with extra_services(services_lab, service_lines(JOBS)):
        yield services_lab


def recent_runs(lab: Lab, name: str) -> list[dict[str, Any]]:
    """Return the job's recent runs, newest first."""
    runs: list[dict[str, Any]] = services(lab)[name]["job"]["history"]
    return runs


def has_run(lab: Lab, name: str, due: float) -> bool:
    """Return whether the run that was due at `due` has finished. False while no manager is reachable."""
    try:
        return any(run["due"] == due for run in recent_runs(lab, name))
    except TypeError:
        return False


def output_lines(lab: Lab, name: str) -> list[str]:
    """Return the lines that the job's runs have printed on all hosts."""
    return [line for line in lab.inv("service.logs", name).stdout.splitlines() if "it is " in line]


def test_manual_run_reports_exit_code_and_output(jobs_lab: Lab) -> None:
    """The failure appears in the command's output, service.list, the logs, the events and status."""
    job = {"command": ["/bin/sh", "-c", "echo disk full; exit 3"], "schedule": "0 0 29 2 *"}
    with extra_services(jobs_lab, service_lines({"failing": job})):  # only here: a failed job makes the cluster unhealthy
        result = jobs_lab.inv("service.start", "failing")
        assert result.returncode == 1
        assert "with exit code 3: disk full" in result.stderr
        [run] = recent_runs(jobs_lab, "failing")
        assert (run["result"], run["exit_code"]) == ("failed", 3)
        assert "disk full" in jobs_lab.inv_ok("service.logs", "failing")
        eventually(lambda: "failing failed on" in jobs_lab.inv_ok("events"))
        assert "problem: job failing" in jobs_lab.inv("status").stdout


def test_hung_run_is_stopped_by_timeout_or_service_stop(jobs_lab: Lab) -> None:
    never = "0 0 29 2 *"
    jobs = {
        "limited": {"command": ["sh", "-c", "trap 'exit 0' TERM; sleep 7001 & wait"], "schedule": never, "timeout": "2s"},
        "hanging": {"image": DEMO_IMAGE, "args": ["/bin/busybox", "sleep", "7002"], "schedule": never, "stop_timeout": 1},
    }

    def sleep_pids() -> str:
        find = "pgrep -f '^(/bin/busybox )?sleep 700[12]' || true"  # the programs, without Docker's client and init
        return "".join(jobs_lab.run(host, find) for host in ("m1", "w1", "w2"))

    with extra_services(jobs_lab, service_lines(jobs)):
        result = jobs_lab.inv("service.start", "limited")
        assert (result.returncode, "exceeded its timeout" in result.stderr) == (1, True), result.stderr
        assert not sleep_pids()
        assert "is not running" in jobs_lab.inv("service.stop", "hanging", "--yes").stderr
        jobs_lab.inv_ok("service.start", "hanging", "--detach")
        eventually(lambda: len(sleep_pids().split()) == 1, describe=sleep_pids)
        jobs_lab.inv_ok("service.stop", "hanging", "--yes")
        assert recent_runs(jobs_lab, "hanging")[0]["result"] == "stopped"
        eventually(lambda: not sleep_pids())


def test_secret_in_container_job_output_is_masked_in_consul(jobs_lab: Lab, tmp_path: Path) -> None:
    (tmp_path / "value").write_text("hush-51d0")
    script = "echo wrong password $PRINTED; /bin/busybox sleep 1; exit 3"
    job = {
        "image": DEMO_IMAGE,
        "args": ["/bin/busybox", "sh", "-c", script],
        "schedule": "0 0 29 2 *",
        "secrets": ["PRINTED"],
    }
    jobs_lab.inv_ok("secrets.set", "PRINTED", "--file", str(tmp_path / "value"))
    try:
        with extra_services(jobs_lab, service_lines({"printing": job})):
            assert "wrong password ***" in jobs_lab.inv("service.start", "printing").stderr
            assert "hush-51d0" not in jobs_lab.consul("m1", f"kv get -recurse {keys.ROOT}")
    finally:
        jobs_lab.inv_ok("secrets.unset", "PRINTED")


def test_start_refuses_service_that_is_not_a_job(jobs_lab: Lab) -> None:
    name = next(name for name, service in services(jobs_lab).items() if "job" not in service)
    result = jobs_lab.inv("service.start", name)
    assert result.returncode != 0
    assert "is not a job" in result.stderr


def kill(lab: Lab, hosts: Iterable[str], units: str) -> None:
    for host in hosts:
        lab.run(host, f"systemctl kill --signal=KILL {units}")


def test_job_runs_exactly_once_per_minute_despite_crashes(jobs_lab: Lab) -> None:
    """One second before a run is due, kill the primary; next time, all managers with Consul; then all worker agents."""
    eventually(lambda: bool(recent_runs(jobs_lab, "minutely")), 90)
    for victim in ("primary", "managers", "workers"):
        due = 60 * ((time.time() + 10) // 60 + 1)  # leaves time to look up the primary, even on a busy machine
        time.sleep(max(0.0, due - 10 - time.time()))
        primary = json.loads(jobs_lab.inv("status", "--json").stdout)["primary"]
        time.sleep(max(0.0, due - 1 - time.time()))
        if victim == "workers":
            kill(jobs_lab, ("m1", "w1", "w2"), "nexus-worker")
        else:
            kill(jobs_lab, (primary,) if victim == "primary" else MANAGERS, "nexus-orchestrator")
        if victim == "managers":
            kill(jobs_lab, MANAGERS, "consul")
        eventually(lambda due=due: has_run(jobs_lab, "minutely", due), 180)  # type: ignore[misc]
    runs = recent_runs(jobs_lab, "minutely")
    assert {run["result"] for run in runs} == {"ok"}
    assert [run["exit_code"] for run in runs] == [0] * len(runs)
    assert [a["due"] - b["due"] for a, b in pairwise(runs)] == [60] * (len(runs) - 1)
    minutes = [line.rpartition(" ")[2] for line in output_lines(jobs_lab, "minutely")]
    assert len(minutes) == len(set(minutes))
