"""Test how the worker handles the addresses and the published health of its instances.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.common.probes import CheckResult, Reach
from nexus_agents.worker.agent import WorkerAgent
from nexus_agents.worker.health.checks import NETWORK_FAULT_GRACE
from tests.unit.agents.worker import test_agent_instances as unit_tests
from tests.unit.agents.worker.test_agent import Host, report
from tests.unit.agents.worker.test_agent import host as host
from tests.unit.agents.worker.test_agent_instances import FAILING, FIRST, SECOND, assign, open_request

agent = unit_tests.agent


def test_busy_instance_is_withdrawn_at_once_and_killed_after_restart_after(host: Host, agent: WorkerAgent) -> None:
    open_request(host, agent)
    assert (host.listed()["web.2"], report(agent)["web.2"].check_timed_out) == (FAILING, True)
    host.run_for(agent, SECOND.restart_after - 1)
    assert host.calls == []
    host.run_for(agent, 1)
    assert host.calls == ["kill web.2"]


def test_drill_is_reported_and_is_not_a_failure(host: Host) -> None:
    agent = host.agent(web=False)
    assign(agent, FIRST)
    host.run_for(agent, 2)
    (host.directory / "nexus-svc-web.service.fault").write_text("1")
    host.run_for(agent, 1)
    assert report(agent)["web"].drilled
    host.units["web"] = replace(host.units["web"], restarts=1, pid=2)
    host.run_for(agent, 1)
    assert (report(agent)["web"].drilled, report(agent)["web"].failures) == (False, 0)


@pytest.mark.parametrize(
    ("first", "second", "killed", "killed_later"),
    [
        (Reach.NOT_SENT, Reach.NOT_SENT, [], []),
        (Reach.NO_REPLY, Reach.NO_REPLY, [], ["kill web"]),
        (Reach.NO_REPLY, Reach.INSTANCE, ["kill web", "kill web.2"], []),
    ],
)
def test_network_fault_does_not_kill_every_instance(
    host: Host, agent: WorkerAgent, first: Reach, second: Reach, killed: list[str], killed_later: list[str]
) -> None:
    assign(agent, replace(FIRST, restart_after=6), replace(SECOND, restart_after=6))
    host.results = {"web": CheckResult(False, reach=first), "web.2": CheckResult(False, reach=second)}
    host.run_for(agent, NETWORK_FAULT_GRACE)
    assert (host.calls, host.listed()) == (killed, {"web": FAILING, "web.2": FAILING})
    host.run_for(agent, 7)
    assert host.calls == killed + killed_later
