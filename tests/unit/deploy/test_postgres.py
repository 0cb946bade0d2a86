"""Tests for the version that a failed deploy restarts after it has changed a database's password."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.config.model.versions import build_rollback_spec, is_rolled_back
from fabfile.deploy.steps.databases import with_new_secrets
from nexus_agents.orchestrator.dependencies import Dependencies
from nexus_agents.orchestrator.release_commands import IndexedRelease, is_ready
from nexus_agents.protocol.assignments import ReleaseRecord, ReleaseState
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.versions import ServiceVersions, version_digest
from tests.support.messages import make_spec
from tests.support.samples.placements import observed

RUNNING = make_spec(command=("one",), release=("migrate",), secrets={"PASSWORD": "DB_PASSWORD"}, secrets_digest="old")
REJECTED = replace(RUNNING, revision="r2", command=("two",))
FAILED = replace(RUNNING, revision="r3", command=("three",), secrets_digest="new", awaited_releases=("api",))


@pytest.mark.parametrize(
    "versions",
    [
        ServiceVersions(rollouts={"web": Rollout(revision="r3", state=RolloutState.REVERTED, previous=RUNNING)}),
        ServiceVersions(active=(REJECTED, RUNNING, FAILED), started=(replace(RUNNING, slot=2, address="198.19.0.9"),)),
    ],
    ids=["it crashed", "its release command failed"],
)
def test_running_version_gets_the_new_secrets_and_skips_its_release_command(versions: ServiceVersions) -> None:
    spec = with_new_secrets(FAILED, versions)
    assert spec is not None
    assert (spec.command, spec.secrets_digest, spec.slot, spec.address) == (("one",), "new", 1, None)
    assert (is_ready(spec, None, observed("w1")), is_rolled_back(spec)) == (True, False)


def test_earlier_rollback_stays_in_force() -> None:
    rolled_back = build_rollback_spec(REJECTED, RUNNING)
    spec = with_new_secrets(FAILED, ServiceVersions(started=(rolled_back,)))
    assert spec is not None
    assert (spec.rolled_back_from, version_digest(spec)) == (rolled_back.rolled_back_from, version_digest(RUNNING))


def test_service_that_shares_the_failed_migration_keeps_waiting() -> None:
    web = with_new_secrets(FAILED, ServiceVersions(started=(RUNNING,)))
    assert web is not None
    specs = {"web": web, "queue": make_spec("queue", revision="r3", awaited_releases=("web",))}
    releases = {"web": IndexedRelease(ReleaseRecord(revision="r3", state=ReleaseState.FAILED), 1)}
    assert Dependencies(specs, {}, releases, {}, observed("w1"), {}).holds().services == {"queue"}


def test_version_with_current_secrets_is_not_restarted() -> None:
    assert with_new_secrets(replace(FAILED, secrets_digest="old"), ServiceVersions(started=(RUNNING,))) is None
    assert with_new_secrets(FAILED, ServiceVersions(started=(FAILED,))) is None
