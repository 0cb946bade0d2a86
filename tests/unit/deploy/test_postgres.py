"""Tests for the version that a failed deploy restarts after it has changed a database's password."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.deploy.postgres import with_new_secrets
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.versions import ServiceVersions
from tests.support.messages import make_spec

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
def test_running_version_gets_the_new_secrets_and_no_release_command(versions: ServiceVersions) -> None:
    spec = with_new_secrets(FAILED, versions)
    assert spec is not None
    assert (spec.command, spec.secrets_digest, spec.slot, spec.address) == (("one",), "new", 1, None)
    assert (spec.release, spec.awaited_releases) == ((), ())


def test_version_with_current_secrets_is_not_restarted() -> None:
    assert with_new_secrets(replace(FAILED, secrets_digest="old"), ServiceVersions(started=(RUNNING,))) is None
    assert with_new_secrets(FAILED, ServiceVersions(started=(FAILED,))) is None
