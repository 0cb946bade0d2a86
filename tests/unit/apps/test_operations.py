"""Test what the removal of an application deletes and retains."""

from __future__ import annotations

from dataclasses import replace

from fabfile.config.model.record import ApplicationRecord
from fabfile.config.model.service import Services
from fabfile.deploy.plan.application import plan_application
from fabfile.deploy.plan.model import Supply
from tests.support.samples.cluster import CLUSTER, SECRETS
from tests.support.samples.plans import parse_application, published_applications


def test_renamed_volume_still_belongs_to_the_removed_application() -> None:
    record = ApplicationRecord(volumes=("shop_old",))
    renamed = published_applications(parse_application("shop", db={"image": "db:1", "volumes": ["new:/data"]}))
    published = replace(renamed, records={"shop": record})
    plan = plan_application(
        CLUSTER, Services(app="shop"), published, facts={}, secrets=SECRETS, record=record, supply=Supply()
    )
    assert "shop_new" in plan.after.volumes
