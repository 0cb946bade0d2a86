"""A snapshot restores a database's settings, but never its hosts or another generation."""

from __future__ import annotations

import pytest

from fabfile.config.model.application import desired_application
from fabfile.config.model.postgres import Layout
from fabfile.config.model.service import Services, desired_services
from fabfile.operations.cluster.restore_plan import merge_keys
from fabfile.session.consul_client.published_services import parse_published
from nexus_agents.protocol import keys
from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.codec import encode
from tests.support.kv_views import kv_view
from tests.unit.config.test_backups import BOTH
from tests.unit.storage.postgres.test_plan import LAYOUT, ONE, ORDINARY, THREE, database

MOVED, REGROWN = Layout(LAYOUT.generation, ("w1", "", "w4")), database(Layout(60, LAYOUT.hosts))


def stored(services: Services) -> dict[str, bytes]:
    record = desired_application(BOTH, services, ApplicationRecord()).record
    return {keys.DESIRED_SERVICES: encode(desired_services(services)), keys.APPLICATIONS + services.app: encode(record)}


@pytest.mark.parametrize(
    ("current", "old", "expected"),
    [
        (database(MOVED), database(LAYOUT, memory="2G"), database(MOVED, memory="2G")),
        (THREE, ONE, THREE),
        (THREE, ORDINARY, THREE),
        (ONE, THREE, ONE),
        (REGROWN, THREE, REGROWN),
        (Services(), THREE, Services()),
        (None, THREE, THREE),
    ],
    ids=["moved", "grown", "adopted", "shrunk", "restored", "removed", "new managers"],
)
def test_restore_keeps_the_present_layout(current: Services | None, old: Services, expected: Services) -> None:
    after = parse_published(
        kv_view(merge_keys(kv_view({} if current is None else stored(current)), kv_view(stored(old)), {}))
    )
    desired = parse_published(kv_view(stored(expected)))
    assert after.services == desired.services
    assert after.records[old.app].settings == desired.records[old.app].settings
