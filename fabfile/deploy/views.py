"""Print plans, as a summary, in full or as JSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from nexus_agents.protocol.applications import DEFAULT_APP
from nexus_agents.protocol.timing import LAN

from ..config.model.network import MESH_PORT
from ..session.console.output import print_colored, substitute_program_name
from ..session.console.verbosity import is_verbose
from ..session.network.timing import MOST_TOLERANT, describe_distances, describe_profile
from ..storage.volumes.risk_review import show_risks
from .delivery.model import SourceUpload
from .plan.diff import HostPlan, describe_host_plan
from .plan.model import ClusterPlan, DeployPlan, Section
from .plan.summary import count_additions, disruptions, group_hosts, host_summaries


def summary_lines(plan: DeployPlan) -> Iterator[str]:
    """Yield the short form of a plan: a line per host, the disruptive changes, and the changes to services."""
    hosts = _cluster_summary(plan.hosts, engine_lines(plan)) if plan.hosts else engine_lines(plan)
    sections = {
        f"cluster {plan.cluster.name}": hosts,
        "uploads": [*_artifact_lines(plan), *_file_lines(plan)],
        **_application_sections(plan),
    }
    for title, lines in sections.items():
        if lines:
            yield title
            yield from (f"  {line}" for line in lines)
    if plan.hosts:
        yield from _procedure_lines(plan.hosts)


def _cluster_summary(plan: ClusterPlan, engines: Iterable[str]) -> list[str]:
    packages = group_hosts({name: [" ".join(names)] for name, names in plan.packages.items()})
    implied = {f"+ {name}" for name, host_plan in plan.host_plans.items() if host_plan.is_new_host}
    lines = [
        *host_summaries(plan),
        *(line for line in plan.host_changes if line not in implied),
        *(f"+ packages {names} on {hosts}" for names, hosts in packages.items()),
        *engines,
    ]
    if plan.acl_stale and (plan.deployed_hosts or not lines):  # implied for a new cluster
        lines += _acl_lines(plan)
    return [*lines, *disruptions(plan)]


def _acl_lines(plan: ClusterPlan) -> list[str]:
    return ["~ Consul's ACL policies and tokens", *(f"  {line}" for line in plan.acl_drift)] if plan.acl_stale else []


def _application_sections(plan: DeployPlan) -> dict[str, Sequence[str]]:
    app = plan.application.after.name if plan.application else DEFAULT_APP
    return {
        "services" if app == DEFAULT_APP else f"services of {app}": list(service_lines(plan)),
        "placement": (*plan.member_changes, *plan.placement_notes),
        "standby volumes": plan.standby_changes,
        "backups": plan.backup_changes,
        "DNS records": plan.record_changes,
        "overrides (a deploy does not end them)": [f"! {substitute_program_name(o.text)}" for o in plan.overrides],
    }


def plan_lines(plan: DeployPlan, diffs: bool, verbose: bool = True) -> Iterator[str]:
    """Yield the lines of a plan, host by host. Unchanged hosts share the last line.

    Args:
        verbose: List everything that a new host gets. Otherwise it is counted, and disruptive changes are pointed out.
    """
    sections = {
        **(_cluster_sections(plan.hosts, diffs, verbose) if plan.hosts else {}),
        "container engine": engine_lines(plan),
        "images and sources": _artifact_lines(plan),
        "secrets and files": _file_lines(plan),
        **_application_sections(plan),
    }
    for title, lines in sections.items():
        if lines:
            yield from (title, *(f"  {line}" for line in lines), "")
    has_work = plan.has_changes or (plan.application and plan.application.retries)
    if plan.hosts:
        yield from _procedure_lines(plan.hosts)
        if unchanged := [name for name in plan.hosts.host_plans if name not in plan.changed_hosts]:
            yield f"{'host configuration unchanged' if has_work else 'nothing to do'}: {', '.join(unchanged)}"
    elif plan.application and not has_work:
        yield f"nothing to do: {plan.application.after.name}"


def _cluster_sections(plan: ClusterPlan, diffs: bool, verbose: bool) -> dict[str, Sequence[str]]:
    def title(name: str) -> str:
        return f"{name}  [{', '.join(plan.cluster.host(name).roles)}]  {plan.addresses[name].advertise}"

    return {
        **{title(name): list(_host_lines(p, diffs, verbose)) for name, p in plan.host_plans.items() if not p.is_empty},
        "disruptive changes": [] if verbose else list(disruptions(plan)),
        f"cluster {plan.cluster.name}": _acl_lines(plan),
        "packages": [f"+ {' '.join(packages)} on {name}" for name, packages in plan.packages.items()],
        "published hosts": plan.host_changes,
    }


def _host_lines(plan: HostPlan, diffs: bool, verbose: bool) -> Iterator[str]:
    if verbose or not plan.is_new_host:
        yield from describe_host_plan(plan, diffs)
        return
    yield f"+ new host: {count_additions(plan)} (--verbose lists them)"
    existing = plan.without_additions()
    if existing.files or existing.units:
        yield from describe_host_plan(existing, diffs)


def _procedure_lines(plan: ClusterPlan) -> Iterator[str]:
    if plan.new_links:
        yield f"one host of each pair must be reachable on UDP port {MESH_PORT} (tested first)"
    yield from _timing_lines(plan)


def _timing_lines(plan: ClusterPlan) -> Iterator[str]:
    if plan.timing is None:
        return
    if plan.timing != (before := plan.deployed_timing or LAN):
        reason = describe_distances(plan.distances[:1]) or f"set in {plan.cluster.source.name}"
        change = f"{before.name} → " if plan.deployed_hosts else ""
        yield f"timing profile: {change}{describe_profile(plan.timing)}: {reason}"
    elif plan.new_links and not plan.cluster.timing and plan.timing != MOST_TOLERANT:
        effect = "Consul restarts on each host with" if plan.deployed_hosts else "the cluster gets"
        limit = f"{plan.timing.max_round_trip * 1000:.0f} ms"
        yield f"if a round trip exceeds {limit}, {effect} the {MOST_TOLERANT.name} timing profile"
    elif plan.timing != LAN:
        yield f"timing profile: {describe_profile(plan.timing)}"


def service_lines(plan: DeployPlan) -> Iterator[str]:
    """Yield a line for each service change, and for each failed version that is tried again.

    If Consul cannot be read, `?` replaces `+`, because the service may already be deployed.
    """
    if application := plan.application:
        is_unknown = plan.observed.published is None and plan.hosts and plan.hosts.deployed_hosts
        yield from (f"?{line[1:]}" if is_unknown and line.startswith("+") else line for line in application.changes)
        yield from application.lines(Section.ROUTES, Section.RETRIES)


def engine_lines(plan: DeployPlan) -> list[str]:
    """Return a line for each missing part of Docker, with the hosts that lack it."""
    templates = {
        "clientless": "+ the client /usr/bin/docker on {}: Docker is installed, but services cannot call it",
        "no-apparmor-parser": "+ package apparmor on {}: AppArmor is enabled, and Docker needs apparmor_parser",
    }
    facts = plan.observed.facts
    by_host = {name: [templates.get(facts[name].docker, "+ package docker.io on {}")] for name in plan.docker_installs}
    return [template.format(hosts) for template, hosts in group_hosts(by_host).items()]


def _artifact_lines(plan: DeployPlan) -> list[str]:
    resolved = plan.application.build.images.summary_lines if plan.application and plan.has_changes else ()
    return [*resolved, *(line for flow in plan.flows for line in flow.supply.artifacts.lines)]


def _file_lines(plan: DeployPlan) -> list[str]:
    return [line for flow in plan.flows for line in flow.supply.files.lines]


def show_plan(plan: DeployPlan, diffs: bool = True) -> None:
    """Print a plan to stdout, colored like a diff if the terminal supports it."""
    print_colored(plan_lines(plan, diffs, is_verbose()), wrap=False)
    show_risks(plan.data_risks)


def show_summary(plan: DeployPlan, mention_diffs: bool) -> None:
    """Print the short form of a plan to stdout."""
    hint = (
        ["--verbose shows every file and its diff"]
        if mention_diffs and plan.hosts and any(host_summaries(plan.hosts))
        else []
    )
    if lines := list(summary_lines(plan)):
        print_colored([*lines, *hint, ""], wrap=True)
    show_risks(plan.data_risks)


def plan_json(plan: DeployPlan, diffs: bool = True) -> dict[str, object]:
    """Return the plan for `--json`, optionally with unified diffs."""
    hosts = plan.hosts
    transfers = plan.application.supply.artifacts.transfers if plan.application else ()
    sources = [f"+ {t.description}" for t in transfers if t.is_required and isinstance(t.local, SourceUpload)]
    return {
        "cluster": plan.cluster.name,
        "application": plan.application.after.name if plan.application else None,
        "changes": len(plan.changed_hosts),
        "acl": bool(hosts and hosts.acl_stale),
        "acl_drift": list(hosts.acl_drift) if hosts else [],
        "backups": list(plan.backup_changes),
        "data_risks": [risk.json() for risk in plan.data_risks],
        "published_hosts": list(hosts.host_changes) if hosts else [],
        "services": list(service_lines(plan)),
        "placement": [*plan.member_changes, *plan.placement_notes],
        "overrides": [override.json() for override in plan.overrides],
        "packages": {name: list(packages) for name, packages in hosts.packages.items()} if hosts else {},
        "engines": list(plan.docker_installs),
        "sources": sources,
        "files": _file_lines(plan),
        "images": [line for line in _artifact_lines(plan) if line not in sources],
        "timing": hosts.timing.name if hosts and hosts.timing else None,
        **({"standby": list(plan.standby_changes)} if plan.standby_changes else {}),
        **({"dns": list(plan.record_changes)} if plan.record_changes else {}),
        "hosts": [
            {
                "name": name,
                "generation": host_plan.desired.id,
                "changes": list(describe_host_plan(host_plan, diffs=False)),
                **({"diff": list(describe_host_plan(host_plan))} if diffs else {}),
            }
            for name, host_plan in (hosts.host_plans.items() if hosts else ())
        ],
    }
