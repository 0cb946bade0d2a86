"""Tests for the choice of a volume's kind, and for the order of the steps of a volume with a standby."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from fabfile.config.model.service import Services
from fabfile.storage.volumes import plain
from fabfile.storage.volumes.context import VolumeContext
from fabfile.storage.volumes.kinds import select_volume
from fabfile.storage.volumes.model import VolumeDirectory, VolumeSurvey
from fabfile.storage.volumes.plain import Volume
from fabfile.storage.volumes.postgres import ReplicatedVolume
from fabfile.storage.volumes.standby import volume as standby_volume
from fabfile.storage.volumes.standby.operations import StandbyVolumes
from fabfile.storage.volumes.standby.volume import VolumeWithStandby
from nexus_agents.protocol.standby import StandbyHealth, StandbyRecord
from tests.support.samples.replicated_volume import database_specs

RECORD = StandbyRecord(active="w1", standby="w2", volumes=("data",))
IN_IMAGE = VolumeDirectory("data", "w1", image="default")
UNRECORDED = VolumeSurvey(directories=(IN_IMAGE,))
RECORDED = replace(UNRECORDED, standbys=(StandbyHealth(app="default", record=RECORD),))
REPLICATED = VolumeSurvey(specs=tuple(database_specs("w1", "w2", "").values()))


def select(survey: VolumeSurvey, copy_on: str = "") -> Volume:
    return select_volume(VolumeContext(MagicMock(), survey, "volume.test", Services()), "data", copy_on=copy_on)


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the calls to hosts and the changes of the record, instead of making them."""
    steps: list[str] = []
    for module in (plain, standby_volume):
        monkeypatch.setattr(module, "run_volume_script", lambda _, verb, *__: steps.append(verb) or [])
    monkeypatch.setattr(StandbyVolumes, "read_record", lambda _: RECORD)
    monkeypatch.setattr(StandbyVolumes, "run", lambda _, _host, row, _name: steps.append(f"image {row.usage.split()[1]}"))
    monkeypatch.setattr(StandbyVolumes, "stage", lambda *_: steps.append("image stage"))
    monkeypatch.setattr(StandbyVolumes, "forget", lambda *_, retain: steps.append("retain" if retain else "forget"))
    for method in ("change", "apply", "warn_unless_current"):
        monkeypatch.setattr(StandbyVolumes, method, lambda *_, method=method: steps.append(method))
    return steps


@pytest.mark.parametrize(
    ("survey", "copy_on", "kind"),
    [
        (VolumeSurvey(), "", Volume),
        (RECORDED, "", VolumeWithStandby),
        (UNRECORDED, "", VolumeWithStandby),
        (REPLICATED, "", ReplicatedVolume),
        (REPLICATED, "w3", Volume),
    ],
)
def test_kind(survey: VolumeSurvey, copy_on: str, kind: type[Volume]) -> None:
    assert type(select(survey, copy_on)) is kind


@pytest.mark.parametrize(
    ("survey", "host", "expected"),
    [
        (RECORDED, "w1", ["image stage", "clean", "image commit", "change", "apply", "warn_unless_current"]),
        (RECORDED, "w2", ["retain", "commit"]),
        (replace(RECORDED, directories=()), "w1", ["retain", "commit"]),
        (UNRECORDED, "w2", ["commit"]),
    ],
)
def test_restore_keeps_the_standby_only_in_the_active_image(
    steps: list[str], survey: VolumeSurvey, host: str, expected: list[str]
) -> None:
    volume = select(survey)
    volume.stage(host, "0a1b")
    volume.commit(host, "0a1b")
    volume.wait_for_copy(host)
    assert steps == expected


@pytest.mark.parametrize(
    ("survey", "expected"), [(RECORDED, ["image drop", "forget", "drop"]), (UNRECORDED, ["image drop", "drop"])]
)
def test_drop_deletes_the_data_before_the_record(steps: list[str], survey: VolumeSurvey, expected: list[str]) -> None:
    select(survey).drop(IN_IMAGE)
    assert steps == expected


def test_dropping_a_copy_keeps_the_record(steps: list[str]) -> None:
    select(RECORDED).drop_copy(IN_IMAGE)
    select(RECORDED).drop_copy(VolumeDirectory("data", "w3"))
    assert steps == ["image drop", "drop"]
