"""Load a command's inputs: the inventory, services, host selection and sudo password."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from ...common.errors import InputError, RefusedError
from ...common.refusals import Refusal
from ...config.inventory import selectors
from ...config.model.cluster import Cluster, Host
from ...config.model.service import Services
from ..state import key_login
from ..state.discovery import discover_cluster, find_entry_points
from ..state.operations import pull_state
from ..workspace.hosts_file import load_hosts_file
from ..workspace.services_file import load_project, load_services_file
from ..workspace.state import restrict_permissions
from .audit_hooks import set_audited_cluster
from .names import require_app_of_key
from .output import print_warnings

_KEY_COMMANDS = "trust, deploy, plan, status, logs, requests, events, service.list, service.restart and service.rollback"


def load_inventory(path: str | None, warn: bool = True, *, accepts_key: bool = False) -> Cluster:
    """Load and validate hosts.yml, print its warnings if `warn` is set, and pull the cluster's state.

    In a project without hosts.yml, the inventory comes from the managers that services.yml lists. If this machine has only
    a deploy key, it comes from a gate, or the command is refused unless it passes `accepts_key`.
    """
    if entry_points := find_entry_points(path, os.environ, Path.cwd()):
        return _log_in_with_key(entry_points, accepts_key) or _discover(entry_points)
    cluster, warnings = load_hosts_file(path, os.environ, Path.cwd())
    return _log_in_with_key(cluster, accepts_key) or _prepare_cluster(cluster, warnings if warn else ())


def load_with_services(path: str | None, environment: str = "", *, accepts_key: bool = False) -> tuple[Cluster, Services]:
    """Load and validate hosts.yml and the services.yml next to it.

    Errors in both files are reported together, before any connection is opened. `environment` is the value of --env.
    """
    if entry_points := find_entry_points(path, os.environ, Path.cwd()):
        services = load_services_file(entry_points, environment)
        cluster = _log_in_with_key(entry_points, accepts_key) or _discover(entry_points)
    else:
        cluster, warnings, services = load_project(path, os.environ, Path.cwd(), environment)
        cluster = _log_in_with_key(cluster, accepts_key) or _prepare_cluster(cluster, warnings)
    require_app_of_key(cluster, services.app)
    return cluster, services


def _log_in_with_key(project: Cluster, accepts_key: bool) -> Cluster | None:
    """Return None for an operator. No audited cluster is set, because the gate writes a key's records."""
    if not (found := key_login.log_in_with_key(project, os.environ, Path.cwd(), prefers_key=accepts_key)):
        return None
    cluster, warnings = found
    if cluster.deploy_key and not accepts_key:
        message = f"an operator is needed for this command; this machine has only the deploy key {cluster.deploy_key.name}"
        raise RefusedError(Refusal.OPERATOR_REQUIRED, message, f"a deploy key can run {_KEY_COMMANDS}")
    print_warnings(restrict_permissions(cluster.state), warnings)
    return cluster


def require_hosts_file(path: str | None) -> None:
    """Raise RefusedError in a project that has only `cluster`, for a command that applies or edits hosts.yml."""
    if find_entry_points(path, os.environ, Path.cwd()):
        message = "this command changes the cluster's hosts, but this project has no hosts.yml"
        raise RefusedError(Refusal.NOT_CONFIGURED, message, "run it in the project that has the cluster's hosts.yml")


def _discover(entry_points: Cluster) -> Cluster:
    cluster, warnings = discover_cluster(entry_points, os.environ, Path.cwd())
    set_audited_cluster(cluster)
    print_warnings(warnings)
    return cluster


def _prepare_cluster(cluster: Cluster, warnings: Sequence[str]) -> Cluster:
    set_audited_cluster(cluster)
    print_warnings(restrict_permissions(cluster.state), warnings)
    print_warnings(pull_state(cluster))
    return cluster


def select_hosts(cluster: Cluster, hosts: str) -> tuple[Host, ...]:
    """Return the hosts that match a --hosts selector."""
    return selectors.select_hosts(cluster, hosts)


def trailing_command(example: str = "") -> list[str]:
    """Return the arguments after `--`, unchanged.

    Args:
        example: A complete command to show as the hint. If given, the arguments are required.

    Raises:
        InputError: The arguments are required but missing.
    """
    program = sys.argv[sys.argv.index("--") + 1 :] if "--" in sys.argv else []
    if not program and example:
        raise InputError([f"{example.partition(' ')[0]}: a program is required"], f"inv {example}")
    return program
