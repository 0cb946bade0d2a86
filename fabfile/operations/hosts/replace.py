"""Replace a host with a new machine of the same name."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from ...common.errors import InputError
from ...config.model.cluster import Cluster, Host
from ...config.model.service import Services
from ...deploy.plan.binaries import resolve_binaries
from ...deploy.plan.dns import check_public_addresses
from ...deploy.plan.observe import probe_hosts
from ...deploy.rollout.existing_backups import hold_empty_directories
from ...deploy.supply import plan_docker_installs
from ...deploy.wait import wait_for_services
from ...session.console.output import print_message
from ...session.context import Session
from ...session.facts.addresses import resolve_addresses
from ...session.facts.identity import read_identities
from ...session.network.checks import check_kernels, check_range_unused, missing_packages
from ...session.network.packages import require_available
from ...session.state.operations import ClusterVault
from ...session.workspace.editing import read_config_text
from ...session.workspace.hosts_file import AddressEdits, find_host_entry, set_host_addresses
from ...session.workspace.state import StateDirectory
from ...session.workspace.vault.credentials import token_names
from . import drain
from .add import as_option_errors
from .checks import Removal, check_member_architecture, check_new_machine, describe_replacement
from .remove import remove_from_cluster
from .trust import trust_host


def inventory_edits(cluster: Cluster, host: Host, given: AddressEdits) -> AddressEdits:
    """Return the keys that change in the host's entry in hosts.yml, with their new values.

    Args:
        given: The values of `ssh`, `address`, `advertise` and `public` from the command line. Empty if not given.

    Raises:
        InputError: A value is invalid, is required but missing, or belongs to another host.
    """
    edits = {key: value for key, value in given.items() if value and value != getattr(host, key)}
    endpoint = (edits.get("ssh"), host.port, host.gateway)
    if other := next((h.name for h in cluster.hosts if (h.ssh, h.port, h.gateway) == endpoint), ""):
        hint = f"use a machine that is not in the cluster, or first run inv host.remove {other}"
        raise InputError([f"{endpoint[0]} is {other} in {cluster.source.name}"], hint)
    for key in ("advertise", "public"):
        if "ssh" in edits and (old := _as_option(getattr(host, key))) and not given.get(key):
            configured = f"{cluster.source.name} sets `{key}: {old}` for {host.name}"
            hint = f"specify it even if it is unchanged: --{key} {old}"
            raise InputError([f"{configured}, so --{key} is required for the new machine"], hint)
    try:
        set_host_addresses(cluster.source, host.name, edits, write=False)
    except InputError as error:
        raise as_option_errors(error, cluster.source.name, host.name, "host.replace") from None
    return edits


def _as_option(value: str | tuple[str, ...] | None) -> str:
    return ",".join(value) if isinstance(value, tuple) else value or ""


def show_replacement(removal: Removal, new: Host, edits: AddressEdits) -> None:
    """Print the effects of the replacement."""
    host, source = removal.host, removal.cluster.source
    line, _ = find_host_entry(read_config_text(source, ""), host.name)
    changes = {key: (_as_option(getattr(host, key)) or "unset", _as_option(value)) for key, value in edits.items()}
    print_message(f"replacing {host.name} ({host.ssh}: {', '.join(host.roles)}) with a new machine:")
    tokens = token_names(host, removal.cluster)
    for topic, effect in describe_replacement(removal, new.ssh, line, changes, tokens):
        print_message(f"  {topic:<9} {effect}")


def validate_new_machine(removal: Removal, services: Services, new: Host, fingerprint: str, yes: bool) -> None:
    """Confirm and pin the new machine's key, and check that it can join the cluster.

    Its binaries are downloaded now, so that a failed download is noticed while the old machine is still in service.
    """
    cluster = removal.cluster
    updated = replace(cluster, hosts=tuple(new if host.name == new.name else host for host in cluster.hosts))
    trust_host(updated, new, fingerprint=fingerprint, yes=yes, replace=True)
    with Session(updated, [new]) as session:
        facts, _ = probe_hosts(session, [new])
        check_kernels([new], facts)
        check_range_unused(cluster, facts, {})
        if cluster.dns:
            check_public_addresses(updated, [new], resolve_addresses(replace(updated, hosts=(new,)), facts, {}))
        if packages := missing_packages(new, facts[new.name], cluster.has_mesh, cluster.dns):
            require_available(session, {new.name: packages})
        plan_docker_installs(session, services, [new], facts)
    state = StateDirectory(cluster.state)
    check_new_machine(new, facts[new.name], read_identities(facts).get(new.name), state.cluster_id)
    check_member_architecture(removal, facts[new.name].arch)
    resolve_binaries(updated, [new], facts, state, print_message)


def retire_old_machine(session: Session, removal: Removal, new: Host, edits: AddressEdits, allow_downtime: bool) -> None:
    """Remove the old machine, reset its credentials (the next deploy revokes the old tokens), and update hosts.yml."""
    remove_from_cluster(session, removal, allow_downtime, new.ssh)
    ClusterVault(session.cluster).reset_host_credentials(new.name)
    if edits:
        set_host_addresses(session.cluster.source, new.name, edits)
        print_message(f"{session.cluster.source.name}: {new.name} is at {new.ssh}")


def hold_empty_volumes(session: Session, host: str, volumes: Collection[str]) -> None:
    """Keep services off the new machine's empty disks. Their first backup would be the one that a restore selects."""
    if not volumes:
        return
    managers = sorted(session.managers, key=lambda remote: remote.host.name == host)
    for name in hold_empty_directories(session.via(managers).store, [session[host]], volumes):
        print_message(f"{name} is empty on {host}, so it is held until its restore, or inv volume.move {name} {host}")


def finish_replacement(cluster: Cluster, services: Services, old: Removal) -> None:
    """End the drain, which completes the replacement. Wait for the services that have their data and were not broken."""
    name, left_behind = old.host.name, {user for users in old.volumes.values() for user in users}
    with Session(cluster) as session:
        drain.undrain_host(session, name)
        deployed = drain.wait_until_undrained(session, name).services
        without_data = left_behind | {
            service.name for service in deployed if service.waiting_reason and not service.shortage
        }
        if without_data:
            print_message(
                f"not waiting for services without their data: {', '.join(sorted(without_data))} (inv volume.list)"
            )
        if broken := set(old.broken) - without_data:
            print_message(f"already unhealthy, so not waiting for: {', '.join(sorted(broken))}")
        if names := {service.name for service in deployed} - without_data - broken:
            wait_for_services(session, services, names)
