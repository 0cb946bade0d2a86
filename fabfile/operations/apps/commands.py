"""The `app.*` commands."""

from __future__ import annotations

import os

from invoke.context import Context

from ...common.formatting import format_bytes, pluralize
from ...config.model.application import ApplicationState, list_applications
from ...config.services.environments import NAME_VARIABLE
from ...health.queries import fetch_services_health
from ...session.console.command import command
from ...session.console.inputs import load_inventory
from ...session.console.options import check_environment
from ...session.console.output import confirm_by_name, print_json, print_message, print_table
from ...session.consul_client.published_services import fetch_published_services
from ...session.context import Session
from ...session.state.inventory import require_deployed_hosts
from ...session.state.operations import known_keys, require_state_present
from ...storage.volumes.risk_review import review_risks
from ..access.operations import remove_keys
from . import operations
from .model import COLUMNS, ApplicationSummary


@command(name="list")
def list_(c: Context, inventory_: str = "", json: bool = False, debug: bool = False) -> None:
    """List the cluster's applications, with their domains and deployed commits."""
    with Session(load_inventory(inventory_)) as session:
        require_state_present(session)
        health = fetch_services_health(session)
        applications = list_applications(fetch_published_services(session.store))
    summaries = [ApplicationSummary.of(application, health) for application in applications]
    if json:
        print_json([summary.json() for summary in summaries])
    elif summaries:
        print_table(COLUMNS, [summary.row() for summary in summaries])
    else:
        print_message("no application is deployed: inv deploy")


@command(
    positional=["name"],
    help={
        "name": "the application, as in app.list",
        "volumes": "also delete its volumes, their old copies and its secrets; backups are retained",
    },
)
def remove(
    c: Context,
    name: str,
    volumes: bool = False,
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    debug: bool = False,
) -> None:
    """Stop an application and remove its services and routes. Safe to re-run if interrupted."""
    cluster = load_inventory(inventory_)
    require_deployed_hosts(cluster)
    with Session(cluster, changes=True) as session:
        require_state_present(session)
        removal = operations.plan_removal(session, name, delete_volumes=volumes)
        check_environment(_environment_of(removal.application), "name the application of that environment")
        if not (removal.application.service_names or removal.is_complete):
            print_message(f"nothing changed: {name} is removed; to delete its data: inv app.remove {name} --volumes")
            return
        deploy = operations.plan_empty_deploy(session, removal.application)
        deploy_keys = [key.name for key in known_keys(cluster).values() if key.app == name]
        _show_removal(removal, deploy_keys)
        risks = operations.removal_risks(removal.application, deploy.data_risks if deploy else (), delete_volumes=volumes)
        accepted = review_risks(risks, accept_risk, yes=yes)
        subject = f"{name} and its data" if volumes else name
        confirm_by_name(f"Remove {subject} from cluster {cluster.name}{accepted}?", name, yes)
        if deploy_keys:  # they would otherwise apply to a later application of the same name
            remove_keys(session, deploy_keys)
        operations.remove_application(session, removal, deploy)
    remainder = "" if removal.is_complete else f"; to delete its volumes and secrets: inv app.remove {name} --volumes"
    print_message(f"removed {name}{remainder}")


def _environment_of(application: ApplicationState) -> str:
    """Return the environment that the application is, or "". One that was never deployed has only its name to show it."""
    if application.record:
        return application.record.environment
    named = os.environ.get(NAME_VARIABLE, "")
    return named if application.name.endswith(f"-{named}") else ""


def _show_removal(removal: operations.Removal, deploy_keys: list[str]) -> None:
    application = removal.application
    data = [f"{d.name} on {d.host} ({format_bytes(d.size)})" for d in removal.directories]
    secrets = [pluralize(len(removal.secrets), "secret")] if removal.secrets else []
    lines = {
        "stop": sorted(application.service_names),
        "withdraw": [route.domain + route.path for route in application.routes],
        "delete" if removal.is_complete else "retain": [*data, *secrets],
        "revoke": [f"the deploy key {name}" for name in deploy_keys],
        "backups": [f"no new ones of {volume}; the existing ones remain" for volume in application.policies],
    }
    for topic, items in lines.items():
        if items:
            print_message(f"  {topic:<9} {', '.join(items)}")
