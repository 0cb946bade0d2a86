"""When the delivery agent fetches, and what it reports."""

from __future__ import annotations

from nexus_agents.delivery.agent import MAX_RETRY_DELAY, PRUNE_GRACE, Inventory
from nexus_agents.protocol.delivery import Artifact, ArtifactKind, Cause, HostNeeds, Missing, NeededArtifact

OLD, NEW = (Artifact(ArtifactKind.SOURCE, f"web/{build}", build) for build in ("aa", "bb"))


class Host:
    def __init__(self, *present: Artifact) -> None:
        self.disk, self.clock = set(present), 0.0
        self.errors: dict[Artifact, Cause] = {}
        self.attempts: list[Artifact] = []
        self._inventory = Inventory(self.disk.intersection, self._fetch)

    def _fetch(self, entry: NeededArtifact, _: HostNeeds) -> Missing | None:
        self.attempts.append(entry.artifact)
        if entry.artifact in self.errors:
            return Missing(cause=self.errors[entry.artifact])
        self.disk.add(entry.artifact)
        return None

    def run(self, seconds: float, *needed: Artifact) -> dict[Artifact, Cause]:
        """Return what the last report lists as missing."""
        needs = HostNeeds(artifacts=tuple(NeededArtifact(artifact=a, is_current=a == NEW) for a in needed))
        for _ in range(int(seconds)):
            self.clock += 1
            report = self._inventory.scan(needs, self.clock, is_full=True)
            self._inventory.fetch_next(lambda: self.clock)
        return {a: report.missing[a.id].cause for a in needed if a.id not in report.present}


def test_current_version_is_fetched_first() -> None:
    host = Host()
    assert host.run(1, OLD, NEW) == {OLD: Cause.FETCHING, NEW: Cause.FETCHING}
    assert (host.run(60, OLD, NEW), host.attempts) == ({}, [NEW, OLD])


def test_failure_is_reported_and_retried_with_a_backoff() -> None:
    host = Host()
    host.errors[NEW] = Cause.DISK_FULL
    assert host.run(300, OLD, NEW) == {NEW: Cause.DISK_FULL}
    assert len(host.attempts) < 20
    host.errors.clear()
    assert host.run(MAX_RETRY_DELAY + 1, OLD, NEW) == {}


def test_artifact_that_a_deploy_delivers_is_reported_at_once() -> None:
    host = Host()
    host.errors[NEW] = Cause.NO_ORIGIN
    assert host.run(2, NEW) == {NEW: Cause.FETCHING}
    assert host.run(100, NEW) == {NEW: Cause.NO_ORIGIN}
    host.disk.add(NEW)
    assert host.run(1, NEW) == {}


def test_lost_artifact_is_fetched_again_but_a_pruned_one_is_not() -> None:
    host = Host(OLD, NEW)
    host.run(1, OLD, NEW)
    host.disk.clear()
    assert host.run(PRUNE_GRACE - 1, OLD, NEW) == {}
    assert (host.run(10, NEW), host.attempts) == ({}, [NEW])
