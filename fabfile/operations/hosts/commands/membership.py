"""The commands that change cluster membership: trust, host.add, add-worker, host.remove and host.replace."""

from __future__ import annotations

import dataclasses
import os
import sys
from collections.abc import Mapping
from itertools import cycle
from pathlib import Path

from invoke.context import Context
from invoke.exceptions import Exit

from ....common.errors import HostError, InputError, RefusedError, after_changes
from ....common.formatting import quote_value
from ....common.refusals import Refusal
from ....config.model.cluster import ROLES, Cluster
from ....config.model.service import Services
from ....deploy.container_data import fetch_instance_risks
from ....deploy.data_risks import refuse_pending_risks
from ....deploy.operations import DeployRequest, apply_deploy, confirm_deploy, prepare_deploy, run_deploy
from ....deploy.postgres import require_spare_members
from ....session.console.command import command
from ....session.console.inputs import load_inventory, require_hosts_file, select_hosts
from ....session.console.options import parse_comma_list
from ....session.console.output import confirm, print_errors, print_message
from ....session.consul_client.published_services import read_deployed_services
from ....session.context import Session
from ....session.state.discovery import find_entry_points
from ....session.workspace.hosts_file import remove_host
from ....session.workspace.vault.service_secrets import require_secrets
from ....storage.volumes.risk_review import review_risks
from ....storage.volumes.store import survey_volumes
from .. import replace as hosts_replace
from ..add import NewHost, add_to_cluster
from ..checks import (
    Removal,
    check_drainable,
    check_no_downtime,
    check_not_backup_destination,
    check_removal,
    check_unlisted_removal,
    removal_for_replacement,
)
from ..drain import require_host
from ..lost_volumes import backed_up_volumes, plan_restores, unrestored_volumes
from ..remove import fetch_membership, plan_removal, purge_host, remove_from_cluster, show_removal
from ..restores import apply_host_restores, plan_host_restores, show_host_restores
from ..trust import trust_host

_ADD_HELP = {
    "address": "the server, as [user@]host[:port] or an ssh_config alias",
    "user": "SSH user (default: from the defaults in hosts.yml, or ssh_config)",
    "port": "SSH port",
    "gateway": "jump host, as [user@]host[:port]",
    "fingerprint": "the expected host key (SHA256:…), for scripts",
}
_REMOVE_HELP = {"name": "the host's name in hosts.yml", "dry_run": "show what would happen, and change nothing"}


@command(
    help={
        "replace": "replace the pinned key, after the host was reinstalled",
        "fingerprint": "pin only keys with these fingerprints (SHA256:…), one per host, comma-separated",
    }
)
def trust(
    c: Context,
    hosts: str = "all",
    inventory_: str = "",
    replace: bool = False,
    fingerprint: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Show the hosts' SSH key fingerprints and pin them in known_hosts when confirmed. Continues if a host fails."""
    cluster = find_entry_points(inventory_, os.environ, Path.cwd()) or load_inventory(inventory_, accepts_key=True)
    selected, expected = select_hosts(cluster, hosts), parse_comma_list("--fingerprint", fingerprint) or ("",)
    if len(expected) not in (1, len(selected)):
        names = ", ".join(host.name for host in selected)
        raise InputError([f"--fingerprint: needs one value per host, in this order: {names}"], "or select one with --hosts")
    failed: list[str] = []
    for host, own in zip(selected, cycle(expected), strict=False):
        try:
            trust_host(cluster, host, fingerprint=own, yes=yes, replace=replace)
        except (HostError, RefusedError) as error:
            print_errors(error)
            failed.append(host.name)
    if failed:
        print_message(f"not pinned: {', '.join(failed)}")
        raise Exit(code=1)


@command(
    positional=["address"],
    iterable=["label"],
    help={
        **_ADD_HELP,
        "roles": f"one or more of {','.join(ROLES)}",
        "name": "its name in the cluster (default: the next free m2, w3, lb2, …)",
        "label": "name=value, used by services to select workers; repeatable",
    },
)
def add(
    c: Context,
    address: str,
    roles: str = "",
    name: str = "",
    user: str = "",
    port: int = 0,
    gateway: str = "",
    label: list[str] | None = None,
    fingerprint: str = "",
    inventory_: str = "",
    yes: bool = False,
    verbose: bool = False,
    debug: bool = False,
) -> None:
    """Add a host with any role: pin its key, add it to hosts.yml, deploy it, and wait until it has joined."""
    if not roles:
        raise InputError(
            ["--roles is required"], f"to run services on it, add --roles worker; the roles are {','.join(ROLES)}"
        )
    new = NewHost(address, tuple(parse_comma_list("--roles", roles)), name, user, port, gateway, _parse_labels(label or []))
    add_to_cluster(new, inventory_, fingerprint=fingerprint, yes=yes, command="host.add")


@command(
    name="add-worker",
    positional=["address"],
    help={**_ADD_HELP, "name": "its name in the cluster (default: the next free w1, w2, …)"},
)
def add_worker(
    c: Context,
    address: str,
    name: str = "",
    user: str = "",
    port: int = 0,
    gateway: str = "",
    fingerprint: str = "",
    inventory_: str = "",
    yes: bool = False,
    verbose: bool = False,
    debug: bool = False,
) -> None:
    """Add a worker. Short for host.add ADDRESS --roles worker."""
    new = NewHost(address, ("worker",), name, user, port, gateway)
    add_to_cluster(new, inventory_, fingerprint=fingerprint, yes=yes, command="add-worker")


def _parse_labels(labels: list[str]) -> dict[str, str]:
    """Parse --label values. Raises InputError if one is not name=value or a name is repeated."""
    pairs = [text.partition("=") for text in labels]
    names = [name for name, _, _ in pairs]
    errors = [
        f"--label {quote_value(text)}: must be name=value, such as disk=ssd"
        for text, (name, _, value) in zip(labels, pairs, strict=True)
        if not (name and value)
    ]
    errors += [f"--label: {quote_value(name)} is given twice" for name in dict.fromkeys(names) if names.count(name) > 1]
    if errors:
        raise InputError(errors, "inv --help host.add")
    return {name: value for name, _, value in pairs}


@command(
    positional=["name"],
    help={
        **_REMOVE_HELP,
        "dead": "the host is unreachable and permanently lost",
        "restore": "with --dead: first restore its volumes on other workers, from their newest backups",
        "leave_volumes": "leave its volumes behind, which stops the services that use them",
        "allow_downtime": "stop services that cannot move; allow removing the only load balancer",
    },
)
def remove(
    c: Context,
    name: str,
    dead: bool = False,
    restore: bool = False,
    leave_volumes: bool = False,
    allow_downtime: bool = False,
    dry_run: bool = False,
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    verbose: bool = False,
    debug: bool = False,
) -> None:
    """Drain a host, remove it from Consul and hosts.yml, and clean it. Safe to re-run if interrupted."""
    cluster = _load_for_removal(inventory_)
    if all(host.name != name for host in cluster.hosts):
        _resume_removal(cluster, name, dry_run, yes)
        return
    host = cluster.host(name)
    check_not_backup_destination(cluster, host)
    with Session(cluster) as session:
        removal, services = plan_removal(session, host, dead, leave_volumes), _deployed_services(session, name)
        removal = _with_restores(removal, services, restore=restore, yes=yes, is_replaced=False)
        check_removal(removal)
        require_spare_members(session, removal.databases, () if removal.dead else [name])
        if not allow_downtime:
            check_no_downtime(removal)
        remove_host(cluster.source, name, write=False)  # fail before the drain if hosts.yml cannot be edited
        refuse_pending_risks(session, leaving=name)
        restores = plan_host_restores(cluster, removal.restores)
        show_removal(removal)
        show_host_restores(restores)
        risks = () if removal.dead else fetch_instance_risks(session, removal.workload, hosts=[name])
        accepted = review_risks(
            [*risks, *(risk for plan in restores for risk in plan.risks)], accept_risk, yes=yes, dry_run=dry_run
        )
        if dry_run:
            return
        confirm(f"Permanently remove {name} from {cluster.name}{accepted}?", yes)
        if restores:
            apply_host_restores(cluster, restores)
            removal = plan_removal(session, host, dead, leave_volumes)
            check_removal(removal)  # the host may have returned in the meantime
        remove_from_cluster(session, removal, allow_downtime)
    remove_host(cluster.source, name)
    print_message(f"removed {name} from {cluster.source.name}")
    _finish_removal(load_inventory(inventory_), name)


def _with_restores(removal: Removal, services: Services, *, restore: bool, yes: bool, is_replaced: bool) -> Removal:
    backed_up, can_prompt = backed_up_volumes(removal, services), not yes and sys.stdin.isatty()
    return plan_restores(removal, backed_up, requested=restore, can_prompt=can_prompt, is_replaced=is_replaced)


def _load_for_removal(inventory: str) -> Cluster:
    """Load hosts.yml, and require its secrets now: the final deploy runs after the host is gone."""
    require_hosts_file(inventory)
    cluster = load_inventory(inventory, warn=False)
    require_secrets(cluster, Services())
    return cluster


def _deployed_services(session: Session, leaving: str) -> Services:
    """Return the services of all applications. The host `leaving` may be dead, so it is queried last."""
    managers = sorted(session.managers, key=lambda remote: remote.host.name == leaving)
    return read_deployed_services(session.via(managers).store)


def _resume_removal(cluster: Cluster, name: str, dry_run: bool, yes: bool) -> None:
    """Finish removing a host that is no longer in hosts.yml. Raises InputError if Consul does not know it either."""
    with Session(cluster) as session:
        alive, drained_for = fetch_membership(session, name)
    if alive is None and drained_for is None:
        require_host(cluster, name)
    check_unlisted_removal(cluster, name, alive, drained_for)
    print_message(f"{name} is no longer in {cluster.source.name}, but is still known to the cluster")
    print_message(
        "remaining steps: deploy all other hosts (see inv plan), then purge it from Consul. The machine is not touched"
    )
    if dry_run:
        return
    confirm(f"Deploy all hosts and purge {name} from {cluster.name}?", yes)
    _finish_removal(cluster, name)


def _finish_removal(cluster: Cluster, name: str) -> None:
    """Remove the host from the mesh, tokens and Consul."""
    request = DeployRequest(
        command=f"host.remove {name}", hosts=cluster.hosts, required_hosts=(), removed_host=name, yes=True
    )
    run_deploy(cluster, request)
    with Session(cluster) as session:
        purge_host(session, name)
    print_message(f"{name} has left {cluster.name}")


@command(
    positional=["name"],
    help={
        **_REMOVE_HELP,
        "address": "the new machine's SSH address (default: the old address, for a reinstalled machine)",
        "fingerprint": "the new machine's host key (SHA256:…), for scripts",
        "cluster_address": "the new value of `address`, if hosts.yml sets it",
        "advertise": "the new value of `advertise`, if hosts.yml sets it",
        "public": "the new value of `public`, if hosts.yml sets it; separate several addresses with commas",
        "dead": "the old machine is unreachable and permanently lost",
        "restore": "restore the volumes of a dead or reinstalled host from their newest backups",
        "leave_volumes": "leave the old machine's volumes behind, which stops the services that use them",
        "allow_downtime": "stop services that cannot move",
    },
)
def replace(
    c: Context,
    name: str,
    address: str = "",
    fingerprint: str = "",
    cluster_address: str = "",
    advertise: str = "",
    public: str = "",
    dead: bool = False,
    restore: bool = False,
    leave_volumes: bool = False,
    allow_downtime: bool = False,
    dry_run: bool = False,
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    verbose: bool = False,
    debug: bool = False,
) -> None:
    """Replace a host of any role with a new machine of the same name. Safe to re-run if interrupted."""
    cluster = _load_for_removal(inventory_)
    host = require_host(cluster, name)
    edits = hosts_replace.inventory_edits(
        cluster,
        host,
        {
            "ssh": address,
            "address": cluster_address,
            "advertise": advertise,
            "public": tuple(public.replace(",", " ").split()),
        },
    )
    new = dataclasses.replace(host, **edits)  # type: ignore[arg-type]
    command = " ".join(filter(None, ("host.replace", name, address)))
    with Session(cluster) as session:
        old, services = plan_removal(session, host, dead, leave_volumes, command), _deployed_services(session, name)
        removal, targets = _plan_replacement(session, services, old, new.ssh, restore=restore, yes=yes)
        if removal:
            check_removal(removal)
            require_spare_members(session, removal.databases, () if removal.dead else [name])
            check_drainable(removal.workload, () if removal.dead or allow_downtime else [name])
            refuse_pending_risks(session, leaving=name)
        restores = plan_host_restores(cluster, targets, lost_host=name if removal else "")
        risks = [risk for restore_plan in restores for risk in restore_plan.risks]
        if removal:
            hosts_replace.show_replacement(removal, new, edits)
            risks += () if removal.dead else fetch_instance_risks(session, removal.workload, hosts=[name])
        else:
            print_message(f"{new.ssh} is already {name}; running the remaining steps")
        show_host_restores(restores)
        accepted = review_risks(risks, accept_risk, yes=yes, dry_run=dry_run) if removal or restores else ""
        if dry_run:
            return
        if removal:
            hosts_replace.validate_new_machine(removal, services, new, fingerprint, yes)
            confirm(f"Replace {name} with {new.ssh}{accepted}?", yes)
            hosts_replace.retire_old_machine(session, removal, new, edits, allow_downtime)
        elif restores:
            confirm(f"Restore {', '.join(targets)} on {name}{accepted}?", yes)
    cluster = load_inventory(inventory_)
    request = DeployRequest(command=command, hosts=cluster.hosts, required_hosts=(cluster.host(name),), yes=True)
    with Session(cluster) as session:
        plan = prepare_deploy(session, request)
        confirm_deploy(session, plan, request)
        if plan.has_changes:
            hosts_replace.hold_empty_volumes(session, name, backed_up_volumes(old, services))
        apply_deploy(session, plan, request)
    hosts_replace.finish_replacement(cluster, services, old)
    print_message(f"{name} is now {new.ssh} and in service")
    with after_changes(f"{name} is replaced; the same command plans the remaining restores again"):
        apply_host_restores(load_inventory(inventory_, warn=False), restores)


def _plan_replacement(
    session: Session, services: Services, old: Removal, address: str, *, restore: bool, yes: bool
) -> tuple[Removal | None, Mapping[str, str]]:
    """Return the old machine's removal (None if it is done), and the host of each volume that remains to be restored."""

    def remaining_restores() -> dict[str, str]:
        is_offered = not (yes or old.leave_volumes) and sys.stdin.isatty()
        volumes = [name for name in backed_up_volumes(old, services) if name not in old.newer_copies]
        if not (restore or is_offered) or not volumes:
            return {}
        return dict.fromkeys(unrestored_volumes(survey_volumes(session, services)[0], old.host.name, volumes), old.host.name)

    try:
        removal = removal_for_replacement(old, address)
    except RefusedError as error:
        if error.reason is Refusal.NOTHING_TO_REPLACE and (restores := remaining_restores()):
            return None, restores
        raise
    if removal is None:
        return None, remaining_restores()
    removal = _with_restores(removal, services, restore=restore, yes=yes, is_replaced=True)
    return removal, removal.restores
