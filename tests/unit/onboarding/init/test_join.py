"""Test how `init` names an application on a deployed cluster."""

from __future__ import annotations

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.service import Published
from fabfile.onboarding.init import join
from nexus_agents.protocol.application_record import ApplicationRecord
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER


def test_name_of_a_removed_application_with_data_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    published = Published(records={"shop": ApplicationRecord(volumes=("shop_data",))})
    monkeypatch.setattr(join, "read_published_services", lambda *_, **__: published)
    assert join._choose_name("blog", CLUSTER) == "blog"
    with refused(Refusal.OTHER_CLUSTER, naming="shop"):
        join._choose_name("shop", CLUSTER)
