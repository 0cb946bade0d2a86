"""Tests for bench.change."""

from __future__ import annotations

import subprocess
from pathlib import Path

from fabfile.config.services import parser
from tests.bench.change import benchmark, distant, peers, report
from tests.bench.change.report import Run, SiteResult
from tests.bench.harness.targets import Target
from tests.bench.harness.tools import NEXUS
from tests.support.mixed_load import Response


def run_with(*bodies: str) -> Run:
    """Return a run with one response per second. An empty body is a failure."""
    responses = [Response("GET", False, 100, at, body, "" if body else "status 503") for at, body in enumerate(bodies, 101)]
    return Run(started_at=100, seconds=2, uploaded=40_000, exit_code=0, responses=responses)


def test_change_is_timed_until_the_first_new_response() -> None:
    run = run_with("old 9.0", "", "new 0.5", "old 9.0", "new 0.5", "")
    assert (run.serving_after, run.overhead, report.failures(run.responses)) == (3, 2.5, "2 of 6")


def test_report_shows_an_outage_and_missed_goals() -> None:
    good = run_with("old 1", "new 1")
    results = {NEXUS: SiteResult(changed=[good], unchanged=[good], broken=run_with("new 1", ""))}
    assert report.site_table(results).splitlines()[-1].endswith("| down |")
    results[report.NOMAD] = SiteResult(changed=[run_with("new 1")], unchanged=[good], broken=good)
    results[report.WATCHING_NOMAD] = results[report.NOMAD]
    neighbors = report.NeighborResult(alone=[1.0], beside=[1.3], responses=good.responses)
    verdicts = [line.split()[1] for line in report.goals(results, 20, good.responses, None, neighbors).splitlines()]
    assert verdicts == ["met:", "met:", "MISSED:", "met:", "MISSED:", "met:", "MISSED:", "met:", "met:", "MISSED:"]


def test_generated_services_are_valid(tmp_path: Path) -> None:
    parsed = parser.parse_services(benchmark.services("v1", with_site=True), tmp_path / "services.yml")
    assert {service.name for service in parsed} == {"echo", "small", "site"}


def test_ssh_config_uses_the_lab_key_and_known_hosts(tmp_path: Path) -> None:
    """`ssh -G` prints the settings as ssh parses them."""
    config = tmp_path / "config"
    target = Target("w1", "127.0.7.4", 22, "root", tmp_path / "a key", tmp_path / "known_hosts", tmp_path)
    config.write_text(peers.ssh_config(target, tmp_path))
    result = subprocess.run(["ssh", "-G", "-F", str(config), "127.0.7.4"], capture_output=True, text=True, check=True)
    assert {f"identityfile {tmp_path}/a key", f"userknownhostsfile {tmp_path}/known_hosts", "controlpersist 1"} <= set(
        result.stdout.splitlines()
    )


def test_round_trips_are_the_slope_between_two_delays() -> None:
    text = distant.render({"no change": {distant.NEAR: [7.0], distant.FAR: [11.0]}}, uploaded=21, compressed=20)
    round_trips, upload = text.splitlines()[-2:]
    assert (round_trips.split()[1], float(round_trips.split()[-1]), upload.split()[1]) == ("MISSED:", 20, "met:")
