"""Test the preconditions of the application flow."""

from __future__ import annotations

from fabfile.common.refusals import Refusal
from fabfile.config.model.service import Published
from fabfile.deploy.plan.application import check_application
from tests.support.refusals import refused
from tests.support.samples.plans import parse_application, published_applications
from tests.unit.config.test_backups import BOTH


def test_stateless_application_waits_until_a_lost_cluster_is_restored() -> None:
    services = parse_application("blog", web={"image": "web:1"})
    with refused(Refusal.NOT_CONFIGURED):
        check_application(BOTH, services, {}, Published())
    check_application(BOTH, services, {}, published_applications(cluster=BOTH))
