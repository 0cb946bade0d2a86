"""Write a plan to a file, and check later that it still applies."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from nexus_agents.protocol.codec import encode

from ..common.atomic_write import write_atomically
from ..common.errors import InputError, RefusedError
from ..common.formatting import format_local_time, quote_value
from ..common.operator_name import operator_name
from ..common.paths import display_path, explain_read_error, file_sha256, validate_output_path
from ..common.refusals import Refusal
from ..common.strict_json import JsonError
from ..common.version import VERSION
from ..config.model.cluster import Cluster
from ..config.model.postgres import GENERATION_VARIABLE
from ..config.model.service import Service, Services
from ..session.console.output import print_message
from .plan import saved
from .plan.model import DeployPlan

_REPLAN_HINT = "run inv plan --out {} again, review the new plan, and deploy it"


def plan_output_path(file: str) -> Path:
    """Validate the path given to `--out`, which must be a new file or an existing plan file.

    Raises:
        InputError: The path is invalid.
        RefusedError: The file exists and is not a plan.
    """
    path = validate_output_path("--out", file)
    if path.exists():
        try:
            saved.parse_plan(path.read_bytes())
        except JsonError:
            raise RefusedError(
                Refusal.FILE_EXISTS, f"--out {quote_value(file)}: already exists and is not a plan", "choose another file"
            ) from None
    return path


def write_plan(path: Path, plan: DeployPlan, hosts: str) -> None:
    """Save the plan to a file. `hosts` is the value of `--hosts`."""
    author = operator_name()
    pulled_at = plan.application.services.pulled_at if plan.application else 0
    header = saved.SavedPlan(VERSION, plan.cluster.name, hosts, author, int(time.time()), {}, (), pulled_at)
    write_atomically(path, saved.serialize_plan(saved.with_digests(header, outline_plan(plan), plan.flows[0].secrets)))
    if names := _locally_built_services(plan):
        print_message(
            f"warning: {names}: the image is built locally and differs on each machine: deploy this plan from this machine"
        )


def read_plan(file: str) -> saved.SavedPlan:
    """Read a plan file.

    Raises:
        InputError: The file is unreadable or is not a plan.
        RefusedError: Another version of Nexus Ops wrote it.
    """
    path = Path(file)
    try:
        plan = saved.parse_plan(path.read_bytes())
    except OSError as error:
        hint = "the argument is a saved plan; omit it to deploy all changes, or select hosts: inv deploy --hosts NAMES"
        raise InputError([f"{quote_value(file)}: {explain_read_error(path, error)[0]}"], hint) from None
    except JsonError as json_error:
        raise InputError([f"{display_path(path)}: {json_error}"], "create a plan with inv plan --out FILE") from None
    if plan.product != VERSION:
        message = f"{display_path(path)} was created by Nexus Ops {plan.product}, but this is version {VERSION}"
        raise RefusedError(Refusal.PLAN_VERSION_MISMATCH, message, _REPLAN_HINT.format(display_path(path)))
    return plan


def check_cluster(plan: saved.SavedPlan, cluster: Cluster) -> None:
    """Raise RefusedError if the plan is for a different cluster."""
    if plan.cluster != cluster.name:
        raise RefusedError(
            Refusal.CLUSTER_NAME_MISMATCH,
            f"the plan is for cluster {plan.cluster}, but {cluster.source.name} defines {cluster.name}",
        )


def check_plan_current(file: str, saved_plan: saved.SavedPlan, current_plan: DeployPlan) -> None:
    """Raise RefusedError, listing every difference, unless the current plan equals the saved plan or its remaining steps."""
    if lines := saved.changes_since(saved_plan, outline_plan(current_plan), current_plan.flows[0].secrets):
        saved_at = format_local_time(saved_plan.at)
        headline = f"{file}, saved by {saved_plan.operator} at {saved_at}, is out of date; nothing was changed"
        hint = _REPLAN_HINT.format(f"{file} --pull" if saved_plan.pulled_at else file)
        if built := _locally_built_services(current_plan):
            hint += f". {built}: each machine builds a different image; "
            hint += "to deploy from another machine, push it to a registry"
        raise RefusedError(
            Refusal.PLAN_OUTDATED,
            "\n".join((headline, *(f"  {line}" for line in lines))),
            hint,
        )


def _locally_built_services(plan: DeployPlan) -> str:
    """List the services whose image is built locally. Layers contain timestamps, so such builds are not reproducible."""
    services = plan.application.services if plan.application else ()
    return ", ".join(service.name for service in services if service.image_build and not service.image_build.recipe)


def outline_plan(plan: DeployPlan) -> saved.PlanOutline:
    """Return the inputs and steps of a plan."""
    services = plan.application.services if plan.application else Services()
    host_plans = plan.hosts.host_plans if plan.hosts else {}
    files = [path for path in (plan.hosts and plan.cluster.source, services.source) if path]
    inputs = {
        **saved.secret_inputs(plan.flows[-1].secrets, services.app),
        **{path.name: file_sha256(path) for path in files},
        **{f"the spec of {s.name}": _spec_input(s) for s in services},
        **{f"the desired state of {name}": saved.manifest_input(part.desired) for name, part in host_plans.items()},
    }
    steps = [step for host_plan in host_plans.values() for step in saved.host_steps(host_plan)]
    goals = tuple(saved.generation_step(name, host_plan.desired.id) for name, host_plan in host_plans.items())
    return saved.PlanOutline(inputs, (*steps, *((line, "") for line in _cluster_steps(plan))), goals)


def _spec_input(service: Service) -> str:
    """Omit what only the deploy determines: the digests of its builds on workers, and a database's generation."""
    if service.group:
        service = replace(service, group=replace(service.group, generation=0), env={**service.env, GENERATION_VARIABLE: ""})
    return encode(replace(service.spec(), build_digests={})).decode()


def _cluster_steps(plan: DeployPlan) -> Iterator[str]:
    if hosts := plan.hosts:
        if hosts.acl_stale:  # no details: they depend on tokens that planning itself adds to the vault
            yield "~ Consul's ACL policies and tokens"
        yield from (f"{name}: + package {package}" for name, packages in hosts.packages.items() for package in packages)
    yield from (f"{name}: + a container engine" for name in plan.docker_installs)
    for supply in (flow.supply for flow in plan.flows):
        # No origins, so that the plan is valid on another machine.
        yield from (f"{name}: + {t.artifact.title}" for t in supply.artifacts.transfers for name in t.targets)
        yield from (f"{name}: + {file.label}" for name, files in supply.files.missing.items() for file in files)
    yield from (f"services: {line}" for line in (plan.application.changes if plan.application else ()))
    yield from (f"placement: {line}" for line in plan.member_changes)
    yield from (f"standby: {line.partition(' (')[0]}" for line in plan.standby_changes)  # without sizes, which change
    yield from (f"backups: {line}" for line in plan.backup_changes)
    yield from (f"data risk: {risk.message}" for risk in plan.data_risks)
