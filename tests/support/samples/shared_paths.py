"""The application shop, which owns a.test, and its guest billing."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fabfile.config.model.application import desired_application, with_application
from fabfile.config.model.service import Published, Services
from fabfile.config.services.conflicts import with_domain_owners
from fabfile.deploy.plan.application import check_conflicts
from nexus_agents.protocol.application_record import ApplicationRecord
from tests.support.samples.cluster import CLUSTER
from tests.support.samples.plans import parse_application

_SERVER = {"image": "x", "port": 80}


def owner(**keys: Any) -> Services:
    return parse_application(
        "shop", web={**_SERVER, "domain": "a.test", "share": {"/api": "billing"}, **keys}, login=_SERVER
    )


def guest(app: str = "billing", **keys: Any) -> Services:
    return parse_application(app, api={**_SERVER, "domain": "a.test", "path": "/api", **keys}, login=_SERVER)


def deploy(*applications: Services, onto: Published | None = None) -> Published:
    """Return the state after deploying the applications in order. Raises InputError on a conflict."""
    published = onto or Published()
    for services in applications:
        marked = with_domain_owners(services, published)
        check_conflicts(marked, published)
        state = desired_application(CLUSTER, marked, ApplicationRecord())
        assert state.record
        published = replace(with_application(published, state), records={**published.records, state.name: state.record})
    return published
