"""The `recover` command: bring a lost cluster back on new hosts, from its backups."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection
from contextlib import nullcontext, redirect_stdout
from pathlib import Path

from invoke.context import Context

from ....common.errors import InputError, RefusedError, after_changes
from ....common.refusals import Refusal
from ....config.model.application import ApplicationState, list_applications
from ....config.model.cluster import Cluster
from ....session.console.command import command
from ....session.console.inputs import load_inventory, load_with_services, require_hosts_file
from ....session.console.options import parse_comma_list
from ....session.console.output import confirm, print_json, print_message, print_table, print_warnings
from ....session.consul_client.ownership import read_ownership
from ....session.consul_client.published_services import fetch_published_services
from ....session.context import Session
from ....session.state.cache import read_cached_state
from ....session.state.discovery import find_entry_points, find_superseded_state
from ....session.state.recovery import load_newest_state
from ....session.workspace.services_file import load_project
from ....session.workspace.state import archive_state
from ..recover_application import recover_application
from ..recover_hosts import HOSTS_ARE_SET_UP, adopt_hosts, restore_cluster, trust_new_hosts
from .secrets import PASSPHRASE_HELP, read_passphrase


@command(
    interrupt_hint="run the same command again to continue",
    help={
        "file": "the recovery key or an export; omit it to recover a further application, in that one's project",
        "passphrase_file": PASSPHRASE_HELP,
    },
)
def recover(
    c: Context,
    file: str = "",
    passphrase_file: str = "",
    env: str = "",
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    json: bool = False,
    verbose: bool = False,
    debug: bool = False,
) -> None:
    """Recover a lost cluster and this project's application on the new hosts in hosts.yml. Safe to re-run if interrupted."""
    accepted = parse_comma_list("--accept-risk", accept_risk)
    with redirect_stdout(sys.stderr if json else sys.stdout):
        if file:
            _recover_cluster(Path(file), passphrase_file, inventory_, env, accepted=accepted, yes=yes)
        elif entry_points := find_entry_points(inventory_, os.environ, Path.cwd()):
            _switch_checkout(entry_points, yes=yes)
        with after_changes(HOSTS_ARE_SET_UP) if file else nullcontext():
            cluster, services = load_with_services(inventory_, env)
            if not (file or (_is_deployed(cluster) and services.source)):
                raise InputError(["FILE is required to recover the cluster"], "inv recover prod.key")
            volumes = recover_application(cluster, services, accepted, yes) if services.source else []
        remaining = _report_next_steps(cluster)
    if json:
        waiting = [{"name": app.name, "commit": _commit_of(app) or None} for app in remaining]
        print_json({"volumes": [volume.json() for volume in volumes], "remaining": waiting})


def _recover_cluster(
    file: Path, passphrase_file: str, inventory: str, environment: str, *, accepted: Collection[str], yes: bool
) -> None:
    require_hosts_file(inventory)
    # Without a pull, which would cache the state of an old manager that is still listed.
    cluster, _, services = load_project(inventory, os.environ, Path.cwd(), environment)
    if not cluster.backups:
        message = f"{cluster.source.name} has no `backups`, so there is nothing to recover from"
        raise RefusedError(Refusal.NOT_CONFIGURED, message, "see docs/runbook/whole-cluster-lost.md")
    print_message(f"reading the secrets of {cluster.name}")
    files, warnings = load_newest_state(cluster, file, lambda: read_passphrase(passphrase_file), os.environ)
    print_warnings(warnings)
    trust_new_hosts(cluster, yes=yes)
    adopt_hosts(cluster, files, file, yes=yes)
    restore_cluster(load_inventory(inventory, warn=False), services, accepted, yes=yes)


def _switch_checkout(entry_points: Cluster, *, yes: bool) -> None:
    """Let a project without hosts.yml use the new hosts in its `cluster`, although it has been used with the old ones."""
    trust_new_hosts(entry_points, yes=yes)
    if not os.environ.get("NEXUS_STATE") and (directory := find_superseded_state(entry_points)):
        confirm("This checkout belongs to the old hosts. Use it with the recovered cluster instead?", yes, recorded=False)
        archive_state(directory)


def _is_deployed(cluster: Cluster) -> bool:
    state = read_cached_state(cluster.state)
    return bool(state and state.inventory)


def _commit_of(application: ApplicationState) -> str:
    return application.record.commit.label if application.record and application.record.commit else ""


def _report_next_steps(cluster: Cluster) -> list[ApplicationState]:
    """Print and return the applications that are still stopped."""
    with Session(cluster) as session:
        published, ownership = fetch_published_services(session.store), read_ownership(session.store)
    stopped = {name for name, stop in published.stops.items() if stop.for_recovery}
    if remaining := [app for app in list_applications(published) if stopped & app.specs.keys()]:
        environments = (app.record.environment if app.record else "" for app in remaining)
        commands = (f"inv recover --env {name}" if name else "inv recover" for name in environments)
        rows = [[app.name, _commit_of(app) or "-", text] for app, text in zip(remaining, commands, strict=True)]
        print_table(["application", "commit", "run in its project"], rows)
        print_message("next: recover these applications, with the new addresses in `cluster` of their services.yml")
    if not ownership.is_owner:
        print_message("next: check the data; unless this is a rehearsal, start backups and DNS updates: inv takeover")
    return remaining
