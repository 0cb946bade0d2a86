"""The destroy command."""

from __future__ import annotations

from invoke.context import Context
from invoke.exceptions import Exit

from ....common.errors import HostError, RefusedError
from ....common.paths import display_path
from ....common.refusals import Refusal
from ....config.model.cluster import Cluster
from ....config.model.postgres import find_databases
from ....deploy.container_data import fetch_instance_risks
from ....deploy.data_risks import unlisted_host_risks
from ....deploy.plan.observe import probe_when_unlocked
from ....deploy.postgres import require_spare_members
from ....deploy.progress_views import create_progress
from ....health.queries import fetch_services_health
from ....session.console.command import command
from ....session.console.inputs import load_inventory, require_hosts_file, select_hosts
from ....session.console.output import confirm_by_name, print_errors, print_json, print_message
from ....session.context import Session
from ....session.facts.identity import read_identities, resolve_cluster_id
from ....session.workspace.state import StateDirectory, archive_state, has_state
from ....session.workspace.vault.storage import enable_cache
from ....storage.volumes.risk_review import review_risks
from .. import destroy as hosts_destroy
from .. import views
from ..checks import check_destroy_quorum, remaining_hosts
from ..destroy import DestroyPlan


@command(
    help={
        "volumes": "also delete the services' volumes",
        "cluster": "the cluster's name; required with --yes",
        "dry_run": "show what would be removed, and change nothing",
    },
)
def destroy(
    c: Context,
    hosts: str = "all",
    volumes: bool = False,
    dry_run: bool = False,
    cluster: str = "",
    inventory_: str = "",
    json: bool = False,
    yes: bool = False,
    accept_risk: str = "",
    verbose: bool = False,
    debug: bool = False,
) -> None:
    """Restore hosts to their state before the first deploy. Safe to re-run if interrupted or if a host was unreachable."""
    require_hosts_file(inventory_)
    inventory = load_inventory(inventory_)
    selected = select_hosts(inventory, hosts)
    _check_cluster_name(inventory, cluster, yes=yes and not dry_run)
    with Session(inventory) as session:
        facts, unreachable = probe_when_unlocked(session, ())
        identities = {
            name: identity for name, identity in read_identities(facts).items() if inventory.host(name) in selected
        }
        # Without the state, as after the loss of all managers, the hosts of a cluster with this name can still be cleaned.
        named = next((identity.id for identity in identities.values() if identity.cluster == inventory.name), None)
        cluster_id = resolve_cluster_id(inventory, StateDirectory(inventory.state).cluster_id or named, identities) or "-"
        check_destroy_quorum(inventory, facts, selected)
        remaining = remaining_hosts(inventory, facts, selected)
        plan = hosts_destroy.plan_destroy(session, selected, cluster_id, unreachable)
        if not json:
            print_message(
                f"destroy the cluster {inventory.name} ({inventory.source.name}) on: {', '.join(h.name for h in selected)}"
            )
            views.show_destroy_plan(selected, plan, volumes=volumes)
            if remaining:
                print_message("their services stop immediately; inv host.remove removes a host without failed requests")
            elif inventory.dns:
                print_message("the DNS records remain: delete them, and the _nexus TXT records, at your DNS provider")
        to_clean = plan.hosts_to_clean(volumes=volumes)
        must_archive = not remaining and has_state(inventory.state)
        risks = unlisted_host_risks(inventory)
        if to_clean and (remaining or not volumes):
            try:
                workload = fetch_services_health(session.via_running(facts)).workload
                if remaining:
                    require_spare_members(session, find_databases(workload.specs.values()).values(), to_clean)
                if not volumes:
                    risks += fetch_instance_risks(session, workload, hosts=to_clean)
            except HostError:  # a broken cluster must remain removable
                print_message("warning: Consul does not respond, so containers were not checked for data")
        accepted = review_risks(risks, accept_risk, yes=yes, json=json, dry_run=dry_run)
        if dry_run or not (to_clean or must_archive):
            if json:
                print_json({"cluster": inventory.name, "hosts": [views.destroy_plan_json(host, plan) for host in selected]})
            print_message("nothing was changed" if to_clean or must_archive else "nothing to remove")
            raise Exit(code=1 if plan.unreachable and not dry_run else 0)
        confirm_by_name(
            f"{_confirmation_prompt(inventory, to_clean, plan, volumes=volumes)}{accepted}.", inventory.name, yes
        )
        enable_cache(inventory.state)  # the managers' copies are about to be deleted
        progress = create_progress()
        with progress.running():
            cleaned, errors = hosts_destroy.destroy_hosts(
                session, plan, cluster_id, remaining, facts, volumes=volumes, progress=progress
            )
    failed = {error.host: error for error in errors}
    views.show_leftovers(cleaned)
    print_errors(*errors)
    archive_path = _finish(inventory, whole=not remaining, missing=[*plan.unreachable, *failed])
    if json:
        states = [views.destroy_result_json(host, plan, cleaned, failed) for host in selected]
        print_json({"cluster": inventory.name, "hosts": states, "state_archive": archive_path})
    if plan.unreachable or failed:
        raise Exit(code=1)


def _check_cluster_name(cluster: Cluster, given_name: str, *, yes: bool) -> None:
    """Raise RefusedError if --cluster names another cluster, or is missing with --yes. Runs before any connection."""
    if given_name and given_name != cluster.name:
        raise RefusedError(
            Refusal.CLUSTER_NAME_MISMATCH,
            f"--cluster {given_name}: {cluster.source.name} defines the cluster {cluster.name}; nothing was changed",
        )
    if yes and not given_name:
        raise RefusedError(
            Refusal.OPTION_REQUIRED, "--cluster is required with --yes", f"inv destroy --yes --cluster {cluster.name}"
        )


def _confirmation_prompt(cluster: Cluster, to_clean: list[str], plan: DestroyPlan, *, volumes: bool) -> str:
    if not to_clean:
        return f"The hosts of {cluster.name} are already clean; its secrets will be archived"
    deletes_volumes = volumes and any(footprint.volumes for footprint in plan.footprints.values())
    suffix = ", including volumes" if deletes_volumes else ""
    return f"All data of {cluster.name} on {', '.join(to_clean)} will be permanently deleted{suffix}"


def _finish(cluster: Cluster, *, whole: bool, missing: list[str]) -> str | None:
    """Print the remaining steps, and archive the state directory if it is no longer needed. Return the archive's path."""
    if missing:
        print_message(f"not clean yet: {', '.join(missing)}")
        print_message(f"hint: run the same command again when they are reachable; {display_path(cluster.state)} is retained")
        return None
    if not whole:
        print_message(
            f"{cluster.source.name} still lists these hosts: inv deploy sets them up again, inv host.remove removes them"
        )
        return None
    archive = archive_state(cluster.state)
    if archive is None:
        return None
    print_message(
        f"{cluster.name} is destroyed. Its secrets, including service passwords, are saved in {display_path(archive)}"
    )
    return str(archive)
