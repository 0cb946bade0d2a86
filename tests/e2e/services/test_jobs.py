"""Scheduled jobs on the lab: manual runs, timeouts, secret masking, and failover."""

from __future__ import annotations

import time
from itertools import pairwise
from typing import Any

import pytest

from fabfile.lab.demo_services import DEMO_IMAGE
from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import WORKERS
from tests.e2e.support.lab import MANAGERS, Lab, eventually, extra_services, service_lines, services
from tests.e2e.support.workloads import set_secret, set_services

NEVER = "0 0 29 2 *"


@pytest.fixture(scope="module")
def jobs_lab(services_lab: Lab) -> Lab:
    """The lab with a job that runs every minute. A failed job makes the cluster unhealthy, so tests remove their own."""
    set_services(
        services_lab, {"minutely": {"command": ["/bin/sh", "-c", "echo it is $(date +%H:%M)"], "schedule": "* * * * *"}}
    )
    services_lab.inv_ok("service.deploy", "--yes")
    return services_lab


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


def test_manual_run_reports_exit_code_and_masked_output(jobs_lab: Lab) -> None:
    """The failure appears in the command's output, service.list, the logs, the events and status."""
    script = "echo wrong password $PRINTED; /bin/busybox sleep 1; exit 3"
    job = {"image": DEMO_IMAGE, "args": ["/bin/busybox", "sh", "-c", script], "schedule": NEVER, "secrets": ["PRINTED"]}
    set_secret(jobs_lab, "PRINTED", "hush-51d0")
    with extra_services(jobs_lab, service_lines({"failing": job})):
        result = jobs_lab.inv("service.start", "failing")
        assert result.returncode == 1
        assert "with exit code 3: wrong password ***" in result.stderr
        assert "hush-51d0" not in jobs_lab.consul("m1", f"kv get -recurse {keys.ROOT}")
        [run] = recent_runs(jobs_lab, "failing")
        assert (run["result"], run["exit_code"]) == ("failed", 3)
        assert "wrong password" in jobs_lab.inv_ok("service.logs", "failing")
        eventually(lambda: "failing failed on" in jobs_lab.inv_ok("events"))
        assert "problem: job failing" in jobs_lab.inv("status").stdout
    jobs_lab.inv_ok("secrets.unset", "PRINTED")
    assert "PRINTED" not in jobs_lab.inv_ok("secrets.list")


def test_start_leaves_a_running_service_as_it_is(jobs_lab: Lab) -> None:
    assert "is not stopped" in jobs_lab.inv_ok("service.start", "hello")


def test_hung_run_is_stopped_by_timeout_or_service_stop(jobs_lab: Lab) -> None:
    jobs = {
        "limited": {"command": ["sh", "-c", "trap 'exit 0' TERM; sleep 7001 & wait"], "schedule": NEVER, "timeout": "2s"},
        "hanging": {"image": DEMO_IMAGE, "args": ["/bin/busybox", "sleep", "7002"], "schedule": NEVER, "stop_timeout": 1},
    }

    def sleep_pids() -> str:
        find = "pgrep -f '^(/bin/busybox )?sleep 700[12]' || true"  # the programs, without Docker's client and init
        return "".join(jobs_lab.run(host, find) for host in WORKERS)

    with extra_services(jobs_lab, service_lines(jobs)):
        result = jobs_lab.inv("service.start", "limited")
        assert (result.returncode, "exceeded its timeout" in result.stderr) == (1, True), result.stderr
        assert not sleep_pids()
        jobs_lab.inv_ok("service.start", "hanging", "--detach")
        eventually(lambda: len(sleep_pids().split()) == 1, describe=sleep_pids)
        jobs_lab.inv_ok("service.stop", "hanging", "--yes")
        assert recent_runs(jobs_lab, "hanging")[0]["result"] == "stopped"
        assert not sleep_pids()


def test_job_runs_exactly_once_per_minute_despite_crashes(jobs_lab: Lab) -> None:
    """One second before a run is due, kill all orchestrators, Consul servers and worker agents."""
    due = 60 * ((time.time() + 2) // 60 + 1)
    time.sleep(max(0.0, due - 1 - time.time()))
    for hosts, units in ((MANAGERS, "nexus-orchestrator consul"), (WORKERS, "nexus-worker")):
        for host in hosts:
            jobs_lab.run(host, f"systemctl kill --signal=KILL {units}")
    eventually(lambda: has_run(jobs_lab, "minutely", due), 180)
    jobs_lab.wait_healthy()
    runs = recent_runs(jobs_lab, "minutely")
    assert {run["result"] for run in runs} == {"ok"}
    assert [run["exit_code"] for run in runs] == [0] * len(runs)
    assert [a["due"] - b["due"] for a, b in pairwise(runs)] == [60] * (len(runs) - 1)
    minutes = [line.rpartition(" ")[2] for line in output_lines(jobs_lab, "minutely")]
    assert len(minutes) == len(set(minutes))
