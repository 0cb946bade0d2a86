"""Test what the removal of an application deletes and retains."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.service import Published, Services
from fabfile.deploy.container_data import replaced_specs
from fabfile.deploy.delivery.application_build import ApplicationBuild
from fabfile.deploy.plan.model import Supply
from fabfile.deploy.prepare_application import plan_application
from fabfile.operations.apps import operations
from fabfile.session.workspace.vault.service_secrets import set_secret
from fabfile.storage.volumes.model import VolumeDirectory, VolumeSurvey
from nexus_agents.protocol.application_record import ApplicationRecord
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, SECRETS
from tests.support.samples.plans import no_databases, parse_application, published_applications


def test_renamed_volume_still_belongs_to_the_removed_application() -> None:
    record = ApplicationRecord(volumes=("shop_old",))
    renamed = published_applications(parse_application("shop", db={"image": "db:1", "volumes": ["new:/data"]}))
    published = replace(renamed, records={"shop": record})
    plan = plan_application(
        CLUSTER,
        ApplicationBuild(Services(app="shop")),
        no_databases(published, SECRETS),
        facts={},
        record=record,
        supply=Supply(),
    )
    assert "shop_new" in plan.after.volumes


def observe(monkeypatch: pytest.MonkeyPatch, survey: VolumeSurvey, **volumes: str) -> Mock:
    """Return a session whose cluster has these removed applications, each with one volume."""
    published = Published(records={app: ApplicationRecord(volumes=(volume,)) for app, volume in volumes.items()})
    monkeypatch.setattr(operations, "fetch_published_services", lambda _: published)
    monkeypatch.setattr(operations, "survey_volumes", lambda *_, **__: (survey, []))
    return Mock(cluster=CLUSTER)


def test_unreachable_worker_may_have_a_volume_without_a_placement(monkeypatch: pytest.MonkeyPatch) -> None:
    session = observe(monkeypatch, VolumeSurvey(unreachable={"w1": "timed out"}), shop="shop_data")
    assert not operations.plan_removal(session, "shop", delete_volumes=False).is_complete
    with refused(Refusal.HOST_UNREACHABLE, naming="w1"):
        operations.plan_removal(session, "shop", delete_volumes=True)


def test_volume_that_another_application_claims_is_not_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    survey = VolumeSurvey(directories=(VolumeDirectory("shop_data", "w1"),))
    session = observe(monkeypatch, survey, shop="shop_data", default="shop_data")
    assert operations.plan_removal(session, "shop", delete_volumes=True).directories == ()


def test_secrets_of_an_undeployed_preview_can_be_removed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    session = observe(monkeypatch, VolumeSurvey())
    session.cluster = replace(CLUSTER, state=tmp_path / "state")
    set_secret(session.cluster, "PASSWORD", "x", 1, "shop-pr-1")
    assert operations.plan_removal(session, "shop-pr-1", delete_volumes=True).is_complete
    for name, delete_volumes in (("shop-pr-1", False), ("shop-pr-2", True)):
        with pytest.raises(InputError, match="application not found"):
            operations.plan_removal(session, name, delete_volumes=delete_volumes)


def test_secrets_stay_even_without_a_volume(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    published = published_applications(parse_application("shop", web={"image": "web:1"}))
    monkeypatch.setattr(operations, "fetch_published_services", lambda _: published)
    session = Mock(cluster=replace(CLUSTER, state=tmp_path / "state"))
    assert operations.plan_removal(session, "shop", delete_volumes=False).is_complete
    set_secret(session.cluster, "PASSWORD", "x", 1, "shop")
    assert not operations.plan_removal(session, "shop", delete_volumes=False).is_complete


def test_only_old_copies_of_its_own_volumes_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    own = [f"shop_data.{reason}-20260101T000000Z" for reason in ("replaced", "moved", "failed")]
    claimed = "shop_data.moved-20250101T000000Z"
    names = (*own, claimed, "shop_data.other", "shop-pr-1_data.replaced-20260101T000000Z")
    survey = VolumeSurvey(directories=tuple(VolumeDirectory(name, "w1") for name in names))
    session = observe(monkeypatch, survey, shop="shop_data", default=claimed)
    assert [d.name for d in operations.plan_removal(session, "shop", delete_volumes=True).directories] == own


@pytest.mark.parametrize(("name", "image", "count"), [("web", "web:1", 0), ("web", "web:2", 1), ("other", "web:1", 1)])
def test_containers_without_a_published_spec_are_checked_for_data(name: str, image: str, count: int) -> None:
    running = [s.spec() for app in ("shop", "blog") for s in parse_application(app, web={"image": "web:1"})]
    services, withheld = parse_application("shop", **{name: {"image": image}}), Published(unreadable={"shop_web": "shop"})
    plan = plan_application(
        CLUSTER,
        ApplicationBuild(services),
        no_databases(withheld, SECRETS),
        facts={},
        record=ApplicationRecord(),
        supply=Supply(),
    )
    assert list(replaced_specs(plan, running, {})) == running[:count]
