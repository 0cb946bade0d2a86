"""Tests for the order of the steps that prepare a deploy."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError, MultipleErrors
from fabfile.common.refusals import Refusal
from fabfile.config.model.service import Published
from fabfile.deploy.operations import DeployRequest, prepare_deploy, unknown_state_warnings
from fabfile.deploy.plan.model import Observation
from fabfile.deploy.views import service_lines
from fabfile.session.context import Session
from fabfile.session.facts.paths import IDENTITY_FILE
from fabfile.session.workspace.state import REPLICATED_FILE
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, bare_facts
from tests.support.samples.plans import application_plan, cluster_plan, deploy_plan, parse_application


def plan_without(monkeypatch: pytest.MonkeyPatch, *down: str) -> None:
    """Plan like `inv plan` with an unchanged hosts.yml, which requires no particular host."""
    facts = {host.name: bare_facts() for host in CLUSTER.hosts if host.name not in down}
    monkeypatch.setattr(Session, "probe", lambda *_, **__: (facts, [HostError(name, "is down") for name in down]))
    with Session(CLUSTER) as session:
        prepare_deploy(session, DeployRequest(command="deploy", required_hosts=()), read_only=True)


def test_plan_reports_a_skipped_host(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    plan_without(monkeypatch, "m1")
    assert "m1: is down (skipped)" in capsys.readouterr().err


def test_plan_fails_if_no_host_is_reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(MultipleErrors):
        plan_without(monkeypatch, *(host.name for host in CLUSTER.hosts))


def test_plan_warns_only_if_the_services_of_a_deployed_cluster_are_unknown() -> None:
    deployed = cluster_plan({}, {}, deployed_hosts=frozenset({"m1"}))
    assert unknown_state_warnings(Observation({}), deployed)
    assert not unknown_state_warnings(Observation({}, published=Published()), deployed)
    assert not unknown_state_warnings(Observation({}), cluster_plan({}, {}))


def test_renamed_cluster_is_reported_instead_of_its_unset_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    facts = {"m1": bare_facts(files={IDENTITY_FILE: Mock(content=b'{"cluster": "former", "id": "ab"}')})}
    monkeypatch.setattr(Session, "probe", lambda *_, **__: (facts, []))
    (tmp_path / "former").mkdir()
    (tmp_path / "former" / REPLICATED_FILE).touch()
    services = parse_application("", web={"command": "a", "secrets": ["TOKEN"]})
    with Session(replace(CLUSTER, state=tmp_path / "state")) as session, refused(Refusal.OTHER_CLUSTER, naming="former"):
        prepare_deploy(session, DeployRequest(command="deploy", services=services), read_only=True)


@pytest.mark.parametrize(("deployed", "line"), [((), "+ web"), (("m1",), "? web")])
def test_without_consul_only_a_new_cluster_has_new_services(deployed: tuple[str, ...], line: str) -> None:
    application = application_plan(parse_application("", web={"command": "a"}))
    assert list(service_lines(deploy_plan(cluster_plan({}, {}, deployed_hosts=frozenset(deployed)), application))) == [line]
