"""Deploy plans and published applications for the sample cluster."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from fabfile.config.model.application import desired_application, with_application
from fabfile.config.model.backups import with_repositories, with_volume_policies
from fabfile.config.model.cluster import Cluster, Host
from fabfile.config.model.resolved import as_resolved
from fabfile.config.model.secrets import Secrets
from fabfile.config.model.service import Published, Services
from fabfile.config.services.parser import parse_services
from fabfile.deploy.delivery.application_build import ApplicationBuild
from fabfile.deploy.delivery.model import SourceUpload
from fabfile.deploy.delivery.planner import plan_delivery
from fabfile.deploy.plan.diff import HostPlan
from fabfile.deploy.plan.model import ApplicationPlan, ClusterPlan, DeployPlan, Observation, Supply
from fabfile.deploy.prepare_application import plan_application
from fabfile.deploy.steps.publication import Publish
from fabfile.session.context import Session
from fabfile.session.facts.model import Facts
from fabfile.storage.postgres.plan import DatabaseChanges
from nexus_agents.protocol.application_record import ApplicationRecord
from tests.support.samples.cluster import ADDRESSES, CLUSTER, SECRETS


def parse_application(app: str, **entries: Any) -> Services:
    """Parse a services.yml with these services. An empty `app` is omitted."""
    return parse_services(json.dumps({**({"app": app} if app else {}), "services": entries}), Path("services.yml"))


def cluster_plan(facts: Mapping[str, Facts], host_plans: Mapping[str, HostPlan], **fields: Any) -> ClusterPlan:
    return replace(ClusterPlan(CLUSTER, facts, ADDRESSES, host_plans, SECRETS), **fields)


def application_plan(
    services: Services, secrets: Secrets = SECRETS, changes: tuple[str, ...] | None = None, **fields: Any
) -> ApplicationPlan:
    """Return the plan of an application's first deploy. `changes` replaces its lines, and `fields` are set on it."""
    plan = plan_application(
        CLUSTER,
        ApplicationBuild(as_resolved(services)),
        no_databases(Published(), secrets),
        facts={},
        record=ApplicationRecord(),
        supply=Supply(),
    )
    if changes is not None:
        plan = plan.with_steps(replace(plan.step(Publish), changes=changes))
    return replace(plan, **fields)


def deploy_plan(hosts: ClusterPlan | None = None, application: ApplicationPlan | None = None) -> DeployPlan:
    return DeployPlan(hosts.cluster if hosts else CLUSTER, Observation(hosts.facts if hosts else {}), hosts, application)


def published_applications(*applications: Services, cluster: Cluster = CLUSTER) -> Published:
    """Return the specs, routes, records and backup policies after a deploy of each application."""
    published = Published(backups=with_repositories(cluster, None, now=1))
    for services in applications:
        state = desired_application(cluster, services, ApplicationRecord())
        assert state.record
        published = replace(
            with_application(published, state),
            backups=with_volume_policies(published.backups, state.name, state.policies, now=1),
            records={**published.records, state.name: state.record},
        )
    return published


def source_uploads(services: Services, hosts: Iterable[Host], facts: Mapping[str, Facts]) -> dict[str, list[SourceUpload]]:
    """Return the sources that the first deploy of these packed services delivers, by host."""
    plan = plan_delivery(
        Session(replace(CLUSTER, hosts=tuple(hosts))),
        facts.keys(),
        facts,
        Published(),
        ApplicationBuild(as_resolved(services)),
    )
    return {host: sources for host in facts if (sources := plan.new_sources(host))}


def no_databases(published: Published, secrets: Secrets) -> DatabaseChanges:
    return DatabaseChanges(services=Services(), secrets=secrets, published=published)
