"""Tests for the deploy planner: Docker installation and source uploads."""

from __future__ import annotations

from fabfile.config.model.service import Services
from fabfile.deploy.delivery.model import SourceUpload
from fabfile.deploy.delivery.plan import DeliveryPlan, Transfer
from fabfile.deploy.plan.diff import diff_host
from fabfile.deploy.plan.model import Supply
from fabfile.deploy.views import plan_json, plan_lines
from nexus_agents.protocol.delivery import Artifact, ArtifactKind, Need
from tests.support.samples.cluster import bare_facts, desired_manifest, facts_for
from tests.support.samples.plans import application_plan, cluster_plan, deploy_plan


def test_plan_distinguishes_missing_engine_from_missing_client() -> None:
    facts = {"w1": bare_facts(docker="clientless"), "mw1": bare_facts()}
    plan = deploy_plan(cluster_plan(facts, {}, supply=Supply(docker_installs=("w1", "mw1"))))
    text = "\n".join(plan_lines(plan, diffs=False))
    assert "  + package docker.io on mw1\n" in text
    assert "  + the client /usr/bin/docker on w1: Docker is installed" in text
    assert plan_json(plan)["engines"] == ["w1", "mw1"]


def test_plan_lists_missing_apparmor_parser() -> None:
    facts = {"w1": bare_facts(docker="no-apparmor-parser")}
    plan = deploy_plan(cluster_plan(facts, {}, supply=Supply(docker_installs=("w1",))))
    text = "\n".join(plan_lines(plan, diffs=False))
    assert "  + package apparmor on w1:" in text
    assert "docker.io" not in text


def test_plan_lists_source_uploads() -> None:
    """A missing source archive is a change, but not one of the host's configuration."""
    upload = SourceUpload("web", "ab" * 32, size=12_000_000)
    plans = {
        name: diff_host(name, desired_manifest(name), facts_for(desired_manifest(name))) for name in ("w1", "mw1", "m1")
    }
    artifact = Artifact(ArtifactKind.SOURCE, upload.path, upload.sha256)
    needs = tuple(Need(artifact=artifact, host=host, service="web", is_current=True) for host in ("w1", "mw1"))
    uploads = DeliveryPlan((Transfer(artifact=artifact, needs=needs, local=upload, is_required=True),))
    plan = deploy_plan(cluster_plan({}, plans), application_plan(Services(), supply=Supply(artifacts=uploads)))
    assert "  + web abababababab, 12 MB of new files, to w1, mw1" in list(plan_lines(plan, diffs=False))
    assert (plan.changed_hosts, plan.has_changes) == ([], True)
