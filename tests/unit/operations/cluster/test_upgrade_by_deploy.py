"""Test that plan and deploy apply the checks of `inv upgrade` when hosts.yml specifies another Consul version."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
from invoke.exceptions import Exit

from fabfile.common.errors import HostError
from fabfile.config.services.parser import parse_services
from fabfile.deploy import application_flow, cluster_flow
from fabfile.deploy import commands as deploy_commands
from fabfile.deploy import operations as deploy_operations
from fabfile.deploy.plan import observe
from fabfile.deploy.plan.diff import diff_host
from fabfile.deploy.plan.model import Observation
from fabfile.deploy.steps import delivery, release_commands, waiting
from fabfile.deploy.steps.publication import Publish
from fabfile.deploy.views import plan_lines
from fabfile.session.console.output import print_message
from fabfile.session.workspace.state import StateDirectory
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from tests.support.cli_types import RunCli
from tests.support.messages import make_spec
from tests.support.samples.cluster import artifact, bare_facts, desired_manifest, facts_for, make_cluster
from tests.support.samples.plans import application_plan, cluster_plan, deploy_plan
from tests.unit.operations.hosts.test_remove import HOSTS


@pytest.fixture
def fake_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """A cluster whose plan installs Consul 1.21.0 and whose safety snapshot fails."""
    (tmp_path / "hosts.yml").write_text(HOSTS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    fake = Mock(facts={"m1": facts_for(desired_manifest("m1", "1.20.0"))})
    plans = {"m1": diff_host("m1", desired_manifest("m1", "1.21.0"), fake.facts["m1"])}
    builds: Any = {"consul": {"amd64": artifact("consul", "1.21.0")}}
    cluster = replace(make_cluster(m1="manager", m2="manager"), state=tmp_path)
    fakes = {
        "Session": MagicMock(),
        "observe_cluster": lambda *_, **__: Observation(fake.facts),
        "plan_cluster": lambda *_: cluster_plan(fake.facts, plans, cluster=cluster, binaries=builds),
        "fetch_consul_versions": fake.versions,
        "take_safety_snapshot": Mock(side_effect=HostError("m1", "no snapshot")),
        "_change_hosts": fake.change_hosts,
        "push_inventory": lambda *_, **__: (),
        "has_leader": lambda *_, **__: False,
        "find_deploy_risks": lambda *_: (),
        "fetch_workload": lambda *_: None,
        **dict.fromkeys(("hosts_to_lock", "resolve_cluster", "push_state"), MagicMock()),
        **dict.fromkeys(("fetch_acl_drift", "refuse_orphans_and_duplicates", "refuse_unlisted_members"), Mock()),
        **dict.fromkeys(("refuse_unlisted_primary", "_publish", "prune"), Mock()),
        "describe_recovery": lambda _: "",
        "_prepare_application": fake.prepare_application,
        "retry_rollouts": fake.retry,
        "wait_for_services": fake.wait,
        "check_application_works": lambda *_, **__: [],
    }
    session = fakes["Session"].return_value.__enter__.return_value
    session.cluster, session.report = cluster, print_message
    session.check_probed_versions.return_value = frozenset()
    steps = (delivery, release_commands, waiting)
    for module in (deploy_commands, deploy_operations, cluster_flow, application_flow, observe, *steps):
        for name in fakes.keys() & vars(module).keys():
            monkeypatch.setattr(module, name, fakes[name])
    return fake


@pytest.mark.parametrize("command", ["plan", "deploy --yes"])
@pytest.mark.parametrize(
    ("installed", "message"), [("1.17.0", "two minor"), ("1.22.7", "cannot downgrade"), ("1.20.0", "irreversible")]
)
def test_version_jump_downgrade_or_missing_snapshot_stops_deploy(
    fake_cluster: Mock, run_cli: RunCli, command: str, installed: str, message: str
) -> None:
    fake_cluster.versions.return_value = {"m1": installed}
    assert message in " ".join(run_cli(*command.split())[2].split())
    assert not fake_cluster.change_hosts.called


@pytest.mark.parametrize("running", [{"m1": "1.20.0", "m2": "1.21.0"}, {"m1": "1.21.0", "w1": "1.22.7", "w2": "1.8.7"}])
def test_agents_may_catch_up_with_the_newest_server(fake_cluster: Mock, run_cli: RunCli, running: dict[str, str]) -> None:
    fake_cluster.versions.return_value = running
    assert run_cli("deploy", "--yes")[0] == 0


def test_saved_version_applies_to_unreachable_but_not_wiped_servers(
    fake_cluster: Mock, run_cli: RunCli, tmp_path: Path
) -> None:
    StateDirectory(tmp_path).save_versions({"consul": "1.22.7"})
    fake_cluster.versions.side_effect = HostError("m1", "unreachable")
    assert "cannot downgrade" in run_cli("deploy", "--yes")[2]
    fake_cluster.facts["m1"] = bare_facts()
    assert run_cli("deploy", "--yes")[0] == 0


def plan_unchanged_services(**fields: Any) -> Any:
    Path("services.yml").write_text("services: {web: {command: a}, api: {command: b}}")
    plan = application_plan(parse_services(Path("services.yml").read_text(), Path("services.yml")), changes=(), **fields)
    return replace(plan, before=plan.after)


@pytest.mark.parametrize("code", [0, 1])
def test_service_deploy_reports_success_only_after_the_wait(fake_cluster: Mock, run_cli: RunCli, code: int) -> None:
    fake_cluster.prepare_application.return_value = plan_unchanged_services().with_steps(Publish(("~ web",)))
    fake_cluster.wait.side_effect = Exit(code=code) if code else None
    result, _, stderr = run_cli("service.deploy", "--yes")
    assert (result, stderr.count("deployed: ")) == (code, 0 if code else 1)


@pytest.mark.parametrize(
    ("command", "retried"),
    [
        ("deploy", ["web"]),
        ("service.deploy", ["web"]),
        ("service.deploy --name web", ["web"]),
        ("service.deploy --name api", []),
    ],
)
def test_failed_version_is_retried_unless_another_service_is_named(
    fake_cluster: Mock, run_cli: RunCli, command: str, retried: list[str]
) -> None:
    fake_cluster.versions.return_value = {"m1": "1.21.0"}
    plan = plan_unchanged_services(
        rollouts={"web": Rollout(revision="r2", state=RolloutState.REVERTED, previous=make_spec())}
    )
    assert "  > web (the deploy retries the reverted version r2)" in plan_lines(deploy_plan(application=plan), diffs=False)
    fake_cluster.prepare_application.return_value = plan
    assert run_cli(*command.split(), "--yes")[0] == 0
    assert [call.args[1] for call in fake_cluster.retry.call_args_list] == [{"web": "r2"}] * len(retried)
    assert fake_cluster.wait.call_args.kwargs["updated"] == set(retried)
