"""Tests of the anonymous volume warning, which the primary writes once per revision."""

from __future__ import annotations

import pytest

from nexus_agents.orchestrator.notices import anonymous_volume_warnings, collect_anonymous_volumes
from nexus_agents.protocol.codec import from_data, valid_entries
from nexus_agents.protocol.reports import InstanceReport
from nexus_agents.protocol.volumes import AnonymousVolumes
from tests.support.messages import make_instance_report, make_spec

SPECS = {"wiki": make_spec("wiki", revision="r2"), "web": make_spec()}
KNOWN = {"wiki": AnonymousVolumes(revision="r2", paths=("/data",))}


def reported(revision: str = "r2", paths: object = ("/data",)) -> dict[str, dict[str, InstanceReport]]:
    value = list(paths) if isinstance(paths, tuple) else paths
    wiki = from_data(InstanceReport, {"revision": revision, "anonymous_volumes": value})
    return {"w1": {"wiki": wiki, "web": make_instance_report()}, "w2": {}}


def test_anonymous_volumes_are_reported_once() -> None:
    first = collect_anonymous_volumes(SPECS, reported(), {})
    assert first == KNOWN
    assert anonymous_volume_warnings({}, first) == {
        "wiki": "wiki: no volume covers /data: data stored there is lost on every restart"
    }
    assert anonymous_volume_warnings(first, collect_anonymous_volumes(SPECS, reported(), first)) == {}


def test_known_paths_are_retained_until_the_revision_changes() -> None:
    """Otherwise a restart of the only instance would repeat the warning."""
    assert collect_anonymous_volumes(SPECS, {}, KNOWN) == KNOWN
    assert collect_anonymous_volumes({"wiki": make_spec("wiki", revision="r3")}, {}, KNOWN) == {}
    assert collect_anonymous_volumes({}, reported(), KNOWN) == {}


@pytest.mark.parametrize("paths", [3, "text", (7, None), ("x" * 10_000,), {}])
def test_invalid_reported_paths_are_ignored(paths: object) -> None:
    assert (
        collect_anonymous_volumes(SPECS, reported(paths=paths), valid_entries(AnonymousVolumes, {"wiki": "damaged"})) == {}
    )


def test_report_of_another_revision_is_ignored() -> None:
    assert collect_anonymous_volumes(SPECS, reported("r1"), {}) == {}


def test_paths_are_limited_by_their_stored_size() -> None:
    report = make_instance_report(anonymous_volumes=("/data", "\U0001f600" * 200))
    assert collect_anonymous_volumes({"web": make_spec()}, {"w1": {"web": report}}, {})["web"].paths == ("/data",)
