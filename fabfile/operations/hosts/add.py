"""Add a host to hosts.yml and deploy it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from ...common.errors import HostError, InputError, InvalidFile, RefusedError, ValidationError
from ...common.formatting import quote_value
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host
from ...deploy.data_risks import refuse_outdated_hosts
from ...deploy.file_edits import revert_on_failure
from ...deploy.operations import DeployRequest, apply_deploy, confirm_deploy, prepare_deploy
from ...deploy.plan.model import DeployPlan
from ...health.queries import fetch_services_health
from ...session.console.inputs import load_inventory, require_hosts_file
from ...session.console.output import print_message
from ...session.consul_client.api import Consul, member_liveness
from ...session.context import Session
from ...session.facts.managers import describe_fault_tolerance
from ...session.facts.paths import MESH_KEY_FILE
from ...session.ssh.settings import parse_jump_host
from ...session.workspace.editing import FileEdit
from ...session.workspace.hosts_file import add_host
from . import drain
from .trust import trust_host

_NAME_PREFIXES = {"manager": "m", "worker": "w", "loadbalancer": "lb"}


@dataclass(frozen=True, slots=True)
class NewHost:
    """A host to add, as given on the command line and not yet validated.

    `address` is the SSH address. An empty string or 0 means that the option was not given.
    """

    address: str
    roles: tuple[str, ...]
    name: str = ""
    user: str = ""
    port: int = 0
    gateway: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)

    @property
    def fields(self) -> dict[str, object]:
        """The host's entry for hosts.yml."""
        return {
            "ssh": self.address,
            "roles": list(self.roles),
            "user": self.user or None,
            "port": self.port or None,
            "gateway": self.gateway or None,
            "labels": dict(self.labels) or None,
        }

    def with_split_address(self) -> NewHost:
        """Move the user and port out of `user@host:port`. Raises InputError if an option contradicts them."""
        try:
            user, address, port = parse_jump_host(self.address)
        except ValueError:
            return self  # validating the entry reports the error
        if port == 0:
            return self  # invalid too, and would be mistaken for an omitted port
        for flag, option, part in (("--user", self.user, user), ("--port", self.port, port)):
            if option and part and option != part:
                raise InputError(
                    [f"{flag} {quote_value(option)}: contradicts {quote_value(self.address)}"], f"remove {flag}"
                )
        return replace(self, address=address, user=user or self.user, port=port or self.port)

    def find_existing(self, cluster: Cluster) -> Host | None:
        """Return the host in hosts.yml with this address and port. Behind another gateway, it is a different host."""
        matches = [h for h in cluster.hosts if h.ssh == self.address and (h.port or 22) == (self.port or 22)]
        return next((h for h in matches if self.gateway in ("", h.gateway or "none")), None)


def add_to_cluster(new: NewHost, inventory: str, *, fingerprint: str, yes: bool, command: str) -> None:
    """Add the host to hosts.yml and deploy it, or resume an interrupted run.

    On failure, hosts.yml is reverted unless the host has already joined or has a mesh key. Otherwise the quorum could
    depend on a manager that hosts.yml does not list, or a peer of the mesh could not be cleaned.
    """
    new = new.with_split_address()
    require_hosts_file(inventory)
    cluster = load_inventory(inventory, warn=False)  # the second load, with the new host, prints the warnings
    refuse_outdated_hosts(cluster)
    if host := new.find_existing(cluster):
        _check_matches_existing(new, host, cluster.source.name)
        print_message(f"{host.name} ({host.ssh}) is already in {cluster.source.name}; running the remaining steps")
        request = _trust(cluster, host, fingerprint, yes, command)
        with Session(cluster) as session:
            plan = prepare_deploy(session, request)
            confirm_deploy(session, plan, request)
            _join(session, plan, request, host)
        return
    chosen, is_confirmed = [new.name], False

    def choose_name(current: Cluster) -> str:
        """Choose the name from the file's current content, which a concurrent run may have changed."""
        if new.find_existing(current):
            hint = "run the same command again to resume"
            raise InputError([f"{new.address} is already in {cluster.source.name}"], hint)
        chosen[0] = new.name or next_host_name(current, new.roles)
        return chosen[0]

    def add() -> FileEdit:
        try:
            return add_host(cluster.source, choose_name, new.fields)
        except InputError as error:
            raise as_option_errors(error, cluster.source.name, chosen[0], command) from None

    def reason_to_keep() -> str:
        if is_confirmed and _has_joined(cluster, chosen[0]):
            return f"{chosen[0]} has already joined, so it stays in {cluster.source.name}; run the command again to resume"
        if is_confirmed and _has_mesh_key(cluster, chosen[0]):
            return (
                f"{chosen[0]} is partly set up, so it stays in {cluster.source.name}; "
                f"run the command again to resume, or undo it with inv host.remove {chosen[0]}"
            )
        return ""

    with revert_on_failure(add, reason_to_keep):
        cluster = load_inventory(inventory)
        host = cluster.host(chosen[0])
        request = _trust(cluster, host, fingerprint, yes, command)
        with Session(cluster) as session:
            plan = prepare_deploy(session, request)
            _refuse_pending_removal(session, plan, host.name)
            confirm_deploy(session, plan, request)
            is_confirmed = True  # the host may join at any time from now on
            _join(session, plan, request, host)


def _trust(cluster: Cluster, host: Host, fingerprint: str, yes: bool, command: str) -> DeployRequest:
    """Pin the host's key, and return the request to deploy all hosts, because each needs the new one as a mesh peer."""
    trust_host(cluster, host, fingerprint=fingerprint, yes=yes)
    managers = len(cluster.hosts_with_role("manager"))
    if host.has_role("manager"):
        next_step = "; next: inv host.add ADDRESS --roles manager" if managers % 2 == 0 else ""
        print_message(f"{managers} managers with {host.name}: {describe_fault_tolerance(managers)}{next_step}")
    return DeployRequest(command=f"{command} {host.ssh}", hosts=cluster.hosts, required_hosts=(host,), yes=yes)


def _join(session: Session, plan: DeployPlan, request: DeployRequest, host: Host) -> None:
    apply_deploy(session, plan, request)
    print_message(f"{host.name} ({host.ssh}) is a {' and '.join(host.roles)} of {session.cluster.name}")


def _check_matches_existing(new: NewHost, host: Host, file: str) -> None:
    """Raise InputError if the options contradict the existing entry for this address."""
    options = {
        "--name": (new.name, host.name),
        "--roles": (",".join(sorted(new.roles)), ",".join(sorted(host.roles))),
        "--user": (new.user, host.user or ""),
    }
    if new.labels:
        options["--label"] = (_format_labels(new.labels), _format_labels(host.labels))
    if conflicts := [
        f"{flag} {actual or 'unset'}" for flag, (given, actual) in options.items() if given and given != actual
    ]:
        raise InputError(
            [f"{host.ssh} is already in {file} as {host.name}, with {', '.join(conflicts)}"],
            f"to change it, edit {file}, then run inv deploy --hosts all",
        )


def _refuse_pending_removal(session: Session, plan: DeployPlan, name: str) -> None:
    """Raise RefusedError while a host with this name is being removed. The new host would inherit its drain."""
    drained, session = None, session.via_running(plan.observed.facts)
    with suppress(HostError):  # first deploy, or no manager is reachable; the deploy reports the latter
        drained = drain.drain_state(fetch_services_health(session), name)
    if drained:
        raise RefusedError(
            Refusal.UNFINISHED_OPERATION,
            f"the removal of the previous {name} was interrupted",
            f"finish it with inv host.remove {name}, or choose another name with --name",
        )


def _format_labels(labels: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))


def _has_joined(cluster: Cluster, name: str) -> bool:
    """Return whether the host is a Raft peer or a live member. If Consul is unreachable, assume that a manager is."""

    def is_member(consul: Consul) -> bool:
        servers = consul.request("GET", "/v1/operator/raft/configuration")["Servers"]
        return any(server["Node"] == name for server in servers) or member_liveness(consul).get(name, False)

    others = [host for host in cluster.hosts_with_role("manager") if host.name != name]
    try:
        with Session(cluster, others) as session:
            return session.via(session).query(is_member)
    except HostError:
        return cluster.host(name).has_role("manager")


def _has_mesh_key(cluster: Cluster, name: str) -> bool:
    """Return whether the network pass reached the host. It precedes the link test, which can fail."""
    with Session(cluster, [cluster.host(name)]) as session:
        return any(MESH_KEY_FILE in facts.files for facts in session.probe()[0].values())


def as_option_errors(error: InputError, file: str, name: str, command: str) -> InputError:
    """Rewrite validation errors to name command-line options, because the new entry is not in hosts.yml yet."""
    if not isinstance(error, InvalidFile):
        return error
    flags = {"ssh": "ADDRESS", "labels": "--label", "address": "--cluster-address"}

    def concerns_host(problem: ValidationError) -> bool:
        return problem.path[:2] == ("hosts", name)

    def option(problem: ValidationError) -> str:
        return (
            flags.get(str(problem.path[2]), f"--{quote_value(problem.path[2])}")
            if problem.path[2:]
            else f"--name {quote_value(name)}"
        )

    messages = [
        f"{option(problem)}: {problem.message}" if concerns_host(problem) else problem.render(file)
        for problem in error.validation_errors
    ]
    return InputError(messages, f"inv --help {command}" if any(map(concerns_host, error.validation_errors)) else error.hint)


def next_host_name(cluster: Cluster, roles: tuple[str, ...]) -> str:
    """Return the next name in the sequence for these roles, such as w3 after w1 and w2."""
    prefix = next((short for role, short in _NAME_PREFIXES.items() if role in roles), "h")
    numbers = [int(m[1]) for host in cluster.hosts if (m := re.fullmatch(rf"{prefix}(\d+)", host.name))]
    return f"{prefix}{max(numbers, default=0) + 1}"
