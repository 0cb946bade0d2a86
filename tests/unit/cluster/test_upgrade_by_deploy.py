"""Test that plan and deploy apply the checks of `inv upgrade` when hosts.yml specifies another Consul version."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
from invoke.exceptions import Exit

from fabfile.common.errors import HostError
from fabfile.config.model.image import ImagePlan
from fabfile.deploy import operations as deploy_operations
from fabfile.deploy.operations import _await_services
from fabfile.deploy.plan import observe, planner
from fabfile.deploy.plan.diff import diff_host
from fabfile.deploy.views import plan_lines
from fabfile.services import commands as services_commands
from fabfile.workspace.state import StateDirectory
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from tests.support.cli_types import RunCli
from tests.support.messages import make_spec
from tests.support.samples.cluster import CONTEXT, SECRETS, artifact, bare_facts, desired_manifest, facts_for, make_cluster
from tests.unit.hosts.test_remove import HOSTS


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
    deploy_plan = planner.DeployPlan(cluster, fake.facts, (), CONTEXT.addresses, plans, builds, SECRETS, frozenset(), False)
    fake.plan = deploy_plan
    fakes = {
        "Fleet": MagicMock(),
        "probe_hosts": lambda *_: (fake.facts, ()),
        "plan_deploy": lambda *_, **__: deploy_plan,
        "resolve_service_images": lambda _, services, *__: (services, ImagePlan()),
        "fetch_published_services": lambda *_: None,
        "fetch_consul_versions": fake.versions,
        "take_safety_snapshot": Mock(side_effect=HostError("m1", "no snapshot")),
        "_run_passes": fake.run_passes,
        **dict.fromkeys(
            (
                "push_state",
                "_store_inventory",
                "fetch_acl_drift",
                "refuse_orphans_and_duplicates",
                "refuse_unlisted_primary",
            ),
            Mock(),
        ),
        **dict.fromkeys(("ReleaseCommandRetry", "_await_services"), Mock()),
    }
    for module in (deploy_operations, observe, services_commands):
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
    assert not fake_cluster.run_passes.called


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


@pytest.mark.parametrize("code", [0, 1])
def test_service_deploy_reports_success_only_after_the_wait(
    fake_cluster: Mock, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    fake_cluster.versions.return_value = {"m1": "1.21.0"}
    monkeypatch.setattr("fabfile.services.commands.wait_for_services", Mock(side_effect=Exit(code=code) if code else None))
    result, _, stderr = run_cli("service.deploy", "--yes")
    assert (result, stderr.count("deployed: ")) == (code, 0 if code else 1)


@pytest.mark.parametrize("has_changes", [True, False])
@pytest.mark.parametrize("retry", [["web"], []])
def test_failed_version_is_retried_only_on_request(
    fake_cluster: Mock, monkeypatch: pytest.MonkeyPatch, retry: list[str], has_changes: bool
) -> None:
    fake_cluster.versions.return_value = {"m1": "1.21.0"}
    plan = replace(
        fake_cluster.plan, rollouts={"web": Rollout(revision="r2", state=RolloutState.REVERTED, previous=make_spec())}
    )
    assert "  > web (the deploy retries the reverted version r2)" in plan_lines(plan, diffs=False)
    monkeypatch.setattr(
        "fabfile.deploy.operations.plan_deploy", lambda *_, **__: plan if has_changes else replace(plan, host_plans={})
    )
    monkeypatch.setattr("fabfile.deploy.operations.ReleaseCommandRetry", lambda *_: Mock(names=[], retry=lambda: False))
    monkeypatch.setattr(deploy_operations, "_await_services", _await_services)
    monkeypatch.setattr("fabfile.deploy.operations.retry_rollouts", fake_cluster.retry)
    options = deploy_operations.DeployOptions("deploy", yes=True, wait=False, retry=retry, on_applied=fake_cluster.applied)
    deploy_operations.run_deploy(plan.cluster, plan.services, plan.cluster.hosts, options)
    assert [call.args[1] for call in fake_cluster.retry.call_args_list] == [{"web": "r2"}] * len(retry)
    assert fake_cluster.applied.call_args.args[1].updated_services == set(retry)
