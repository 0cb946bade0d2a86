"""The checks of `inv verify`: a check that cannot run fails, and every failure has a reason."""

from __future__ import annotations

import errno
import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.config.model.cluster import Host
from fabfile.health import verify
from fabfile.health.jobs import JobHealth
from fabfile.health.model import ConsulStatus, evaluate_health
from fabfile.health.problems import ProblemKind
from fabfile.health.services import InstanceHealth, ServiceHealth, ServicesHealth
from fabfile.health.verify import CheckResult
from fabfile.session.consul_client.api import ConsulApiError
from fabfile.session.facts.model import Facts, FirewallRulesFact, LeftoverFault
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.ssh.remote import HostTokens, Remote
from nexus_agents.protocol import keys
from nexus_agents.protocol.dns import DnsProvider, DnsSettings
from nexus_agents.protocol.reports import InstanceState, WaitReason
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from tests.support.messages import make_spec
from tests.support.samples.cluster import bare_facts, desired_manifest, facts_for, make_cluster

CLUSTER = make_cluster(m1="manager worker", m2="manager", w1="worker")
API, LOGS, SERVICE = (
    "the API responds on every manager",
    "no recent errors in the units' logs",
    "a test service registers, passes its check and deregisters",
)


class FakeConsul:
    """A Consul client that lists a service while it is registered."""

    registered = False
    leader = "198.18.7.11:8300"

    def __init__(self, _remote: object, _token: str | None = None) -> None:
        self.status = SimpleNamespace(leader=lambda: FakeConsul.leader)
        self.agent = SimpleNamespace(self=lambda: None, service=SimpleNamespace(deregister=self._deregister))

    def request(self, method: str, _path: str, _body: object = None) -> list[int]:
        FakeConsul.registered = FakeConsul.registered or method == "PUT"
        return [1] if FakeConsul.registered else []

    def _deregister(self, _name: str) -> None:
        FakeConsul.registered = False


def fake_remote(host: Host) -> SimpleNamespace:
    return SimpleNamespace(
        cluster=SimpleNamespace(deploy_key=None),
        host=host,
        tokens=HostTokens(host),
        run=lambda *_, **__: CommandResult(1, b"", ""),
    )


def run_checks(*reachable: str) -> dict[str, CheckResult]:
    """Run all checks with only these hosts reachable, and return the results by name."""
    remotes: Any = {h.name: fake_remote(h) for h in CLUSTER.hosts}
    health = evaluate_health(CLUSTER, {name: bare_facts() for name in reachable}, {}, ConsulStatus())
    return {check.name: check for check in verify.run_checks(remotes, health)}


def status_check(kind: ProblemKind, consul: ConsulStatus | None = None, **facts: Facts) -> CheckResult:
    """Return the result of the check for `kind`. All hosts are reachable, and the probes do not run."""
    health = evaluate_health(CLUSTER, {h.name: bare_facts() for h in CLUSTER.hosts} | facts, {}, consul or ConsulStatus())
    no_session: Any = None
    return next(check for check in verify.run_checks(no_session, health) if check.name == kind.value.description)


def test_every_check_fails_with_reason_if_no_host_is_reachable() -> None:
    results = run_checks()
    assert len(results) == 13
    assert [check.name for check in results.values() if check.passed or not check.detail] == []
    assert results[API].detail == "m1, m2 could not be reached"
    assert results[LOGS].detail == "m1, m2, w1 could not be reached"
    assert results[SERVICE].detail == "all managers are unreachable"


def test_unreachable_host_fails_only_checks_that_need_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verify, "Consul", FakeConsul)
    results = run_checks("m1", "w1")
    assert (results[API].passed, results[API].detail) == (False, "m2 could not be reached")
    assert (results[LOGS].passed, results[LOGS].detail) == (False, "m2 could not be reached")
    assert (results[API].problems, results[LOGS].problems) == ((), ())  # doctor reports unreachable hosts separately
    assert results[SERVICE].passed
    results = run_checks("m1", "m2", "w1")
    assert (results[API].detail, results[LOGS].detail) == ("m1, m2", "none")
    assert results[API].passed
    assert results[LOGS].passed


@pytest.mark.parametrize(
    "message",
    [
        "[ERROR] agent.server.autopilot: Failed to reconcile current state with the desired state",
        '[ERROR] agent.client: RPC failed to server: error="rpc error making call: i/o deadline reached"',
        "[ERROR] agent: a message of a future version",
    ],
)
def test_log_line_is_only_a_warning(message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    entry = json.dumps({"MESSAGE": message, "_SYSTEMD_UNIT": "consul.service", "__REALTIME_TIMESTAMP": "1"}) + "\n"
    remotes: Any = {h.name: fake_remote(h) for h in CLUSTER.hosts}
    remotes["m2"].run = lambda *_, **__: CommandResult(0, entry.encode(), "")
    health = evaluate_health(CLUSTER, {h.name: bare_facts() for h in CLUSTER.hosts}, {}, ConsulStatus())
    monkeypatch.setattr(verify, "Consul", FakeConsul)
    (result,) = (probe.result() for probe in verify.start_probes(remotes, health) if probe.result().name == LOGS)
    assert (result.passed, result.json()["warning"]) == (True, True)
    assert result.line.startswith("WARN")
    assert message in result.detail


def test_flushed_firewall_fails_drift_check() -> None:
    flushed = facts_for(desired_manifest("w1"), rules=FirewallRulesFact("f", "a", None))
    result = status_check(ProblemKind.DRIFT, w1=flushed)
    assert (result.passed, result.detail) == (False, "w1: firewall: its rules are not active; inv deploy --hosts w1")
    assert status_check(ProblemKind.DRIFT).line == "PASS  firewalls and units match the last deploy"


def test_leftover_fault_fails_check_but_running_drill_passes() -> None:
    overdue = bare_facts(faults=(LeftoverFault("a1", "fill-disk", "injected", -95),))
    lost = bare_facts(faults=(LeftoverFault("b2", "partition", "lost", 20),))
    in_progress = bare_facts(faults=(LeftoverFault("c3", "pause-host", "injected", 33),))
    result = status_check(ProblemKind.LEFTOVER_FAULT, m1=overdue, m2=in_progress, w1=lost)
    assert (result.passed, [problem.host for problem in result.problems]) == (False, ["m1", "w1"])
    assert status_check(ProblemKind.LEFTOVER_FAULT, m2=in_progress).passed


@pytest.mark.parametrize("kind", [ProblemKind.MEMBER_DOWN, ProblemKind.AGENT_FAILING, ProblemKind.SERVICE_DEGRADED])
def test_check_that_needs_consul_fails_without_it(kind: ProblemKind) -> None:
    assert [problem.kind for problem in status_check(kind).problems] == [ProblemKind.NO_QUORUM]


@pytest.mark.parametrize("kind", [ProblemKind.DNS_RECORDS, ProblemKind.PUBLIC_PORT_CLOSED])
def test_dns_check_fails_without_consul(kind: ProblemKind) -> None:
    cluster = replace(CLUSTER, dns=DnsSettings(provider=DnsProvider.HOOK, owner="lab"))
    remotes: Any = {h.name: fake_remote(h) for h in cluster.hosts}
    results = {check.name: check for check in verify.run_checks(remotes, evaluate_health(cluster, {}, {}, ConsulStatus()))}
    assert [problem.kind for problem in results[kind.value.description].problems] == [ProblemKind.NO_QUORUM]


def test_service_is_not_registered_without_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent would complete the registration later, after the check has cleaned up."""
    monkeypatch.setattr(verify, "Consul", FakeConsul)
    monkeypatch.setattr(FakeConsul, "leader", "")
    assert run_checks("m1", "w1")[SERVICE].detail == "there is no Raft leader, so nothing was registered"
    assert not FakeConsul.registered


def test_consul_api_error_becomes_failure_detail(monkeypatch: pytest.MonkeyPatch) -> None:

    def failing(remote: Remote, _token: str | None = None) -> None:
        raise ConsulApiError(remote.host.name, "/v1/status/leader", 500, "No cluster leader\n")

    monkeypatch.setattr(verify, "Consul", failing)
    result = run_checks("m1", "m2")[API]
    errors = [f"{host}: Consul rejected /v1/status/leader: 500 No cluster leader" for host in ("m1", "m2")]
    assert (result.passed, result.detail) == (False, "; ".join(errors))


def test_failing_agent_and_acl_drift_fail_agent_check() -> None:
    status_texts = {"nexus-worker.service": f"cannot read {keys.ASSIGNMENTS.of('w1')} since now: 403 ACL not found"}
    failing = bare_facts(status_texts=status_texts, status_errnos=dict.fromkeys(status_texts, errno.EACCES))
    consul = ConsulStatus("m1", "m1", acl_drift=("+ token worker/w1",))
    result = status_check(ProblemKind.AGENT_FAILING, consul, w1=failing)
    assert not result.passed
    assert [problem.kind for problem in result.problems] == [ProblemKind.AGENT_FAILING, ProblemKind.ACL_DRIFT]


READY = InstanceHealth("w1", InstanceState.RUNNING, passing=True, current=True)
STARTING = replace(READY, state=InstanceState.STARTING, passing=False)
CRASHING = replace(STARTING, state=InstanceState.CRASH_LOOP, note="crash loop")
LOST = replace(STARTING, state=InstanceState.UNKNOWN, host_down=True)
IN_BACKUP = replace(STARTING, state=InstanceState.WAITING, wait_reason=WaitReason.BACKUP, note="stopped for a backup")
UPDATE = Rollout(state=RolloutState.UPDATING, revision="r2", previous=make_spec("web"), at=0)


@pytest.mark.parametrize(
    ("service", "verdict"),
    [
        (ServiceHealth("healthy", 1, (READY,)), "PASS"),
        (ServiceHealth("stopped", 0, ()), "PASS"),
        (ServiceHealth("drained", 2, (READY,), shortfall=1), "PASS"),
        (ServiceHealth("shop_down", 1, (STARTING,), app="shop"), "FAIL"),
        (ServiceHealth("unplaced", 1, (), waiting_reason="is waiting"), "FAIL"),
        (ServiceHealth("crashing", 1, (CRASHING,)), "FAIL"),
        (ServiceHealth("lost", None, (LOST,)), "FAIL"),
        (ServiceHealth("degraded", 2, (READY, STARTING)), "FAIL"),
        (ServiceHealth("backup", 1, (IN_BACKUP,)), "WARN"),
        (ServiceHealth("update", 2, (READY, STARTING), rollout=UPDATE), "WARN"),
        (ServiceHealth("update-down", 1, (STARTING,), rollout=UPDATE), "FAIL"),
        (ServiceHealth("update-crashing", 2, (READY, CRASHING), rollout=UPDATE), "FAIL"),
        (ServiceHealth("update-lost", 2, (READY, LOST), rollout=UPDATE), "FAIL"),
        (ServiceHealth("job", 0, (), job=JobHealth("0 0 * * *", "UTC", next_due=1)), "PASS"),
        (ServiceHealth("broken-job", 0, (), job=JobHealth("0 0 * * *", "UTC", error="invalid")), "FAIL"),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_service_check(service: ServiceHealth, verdict: str) -> None:
    result = status_check(ProblemKind.SERVICE_DEGRADED, ConsulStatus("m1", "m1", services_health=ServicesHealth((service,))))
    assert (result.line[:4], service.name in result.detail) == (verdict, verdict != "PASS")
