"""Print plans, as a summary, in full or as JSON."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator, Sequence

from rich.text import Text

from nexus_agents.protocol.timing import LAN

from ..common.formatting import format_bytes
from ..config.model.network import MESH_PORT
from ..console.output import substitute_program_name
from ..console.terminal import create_console
from ..console.verbosity import is_verbose
from ..network.timing import MOST_TOLERANT, describe_distances, describe_profile
from ..volumes.risks import DataRisk
from .plan.diff import HostPlan, describe_host_plan
from .plan.planner import DeployPlan
from .plan.summary import count_additions, disruptions, group_hosts, host_summaries
from .uploads.model import SourceUpload


def summary_lines(plan: DeployPlan) -> Iterator[str]:
    """Yield the short form of a plan: a line per host, the disruptive changes, and the changes to services."""
    packages = group_hosts({name: [" ".join(names)] for name, names in plan.packages.items()})
    implied = {f"+ {name}" for name, host_plan in plan.host_plans.items() if host_plan.is_new_host}
    hosts = [
        *host_summaries(plan),
        *(line for line in plan.host_changes if line not in implied),
        *(f"+ packages {names} on {hosts}" for names, hosts in packages.items()),
        *engine_lines(plan),
    ]
    if plan.acl_stale and (plan.deployed_hosts or not hosts):  # implied for a new cluster
        hosts += ["~ Consul's ACL policies and tokens", *(f"  {line}" for line in plan.acl_drift)]
    sections = {
        f"cluster {plan.cluster.name}": [*hosts, *disruptions(plan)],
        "sources and images": [*source_archive_lines(plan), *image_lines(plan)],
        "secrets and files": plan.service_files.lines,
        "services": list(service_lines(plan)),
        "placement": list(plan.placement_notes),
        "backups": list(plan.backup_changes),
        "DNS records": list(plan.record_changes),
    }
    for title, lines in sections.items():
        if lines:
            yield title
            yield from (f"  {line}" for line in lines)
    yield from _procedure_lines(plan)


def plan_lines(plan: DeployPlan, diffs: bool, verbose: bool = True) -> Iterator[str]:
    """Yield the lines of a plan, host by host. Unchanged hosts share the last line.

    Args:
        verbose: List everything that a new host gets. Otherwise it is counted, and disruptive changes are pointed out.
    """
    unchanged = [name for name in plan.host_plans if name not in plan.changed_hosts]
    for name, host_plan in plan.host_plans.items():
        if not host_plan.is_empty:
            yield f"{name}  [{', '.join(plan.cluster.host(name).roles)}]  {plan.addresses[name].advertise}"
            yield from (f"  {line}" for line in _host_lines(host_plan, diffs, verbose))
            yield ""
    if not verbose and (lines := list(disruptions(plan))):
        yield "disruptive changes"
        yield from (f"  {line}" for line in lines)
        yield ""
    if plan.acl_stale:
        yield f"cluster {plan.cluster.name}"
        yield "  ~ Consul's ACL policies and tokens"
        yield from (f"    {line}" for line in plan.acl_drift)
        yield ""
    if plan.packages:
        yield "packages"
        yield from (f"  + {' '.join(packages)} on {name}" for name, packages in plan.packages.items())
        yield ""
    if plan.docker_installs:
        yield "container engine"
        yield from (f"  {line}" for line in engine_lines(plan))
        yield ""
    if plan.source_uploads:
        yield "service sources"
        yield from (f"  {line}" for line in source_archive_lines(plan))
        yield ""
    if plan.images.summary_lines and plan.has_changes:
        yield "images"
        yield from (f"  {line}" for line in image_lines(plan))
        yield ""
    if plan.replication.has_work:
        yield "published versions"
        yield from (f"  {line}" for line in plan.replication.lines)
        yield ""
    if plan.service_files.has_work:
        yield "secrets and files"
        yield from (f"  {line}" for line in plan.service_files.lines)
        yield ""
    if plan.host_changes:
        yield "published hosts"
        yield from (f"  {line}" for line in plan.host_changes)
        yield ""
    if plan.service_changes or plan.retries:
        yield "services"
        yield from (f"  {line}" for line in service_lines(plan))
        yield ""
    if plan.backup_changes:
        yield "backups"
        yield from (f"  {line}" for line in plan.backup_changes)
        yield ""
    if plan.placement_notes:
        yield "placement"
        yield from (f"  {line}" for line in plan.placement_notes)
        yield ""
    if plan.record_changes:
        yield "DNS records"
        yield from (f"  {line}" for line in plan.record_changes)
        yield ""
    yield from _procedure_lines(plan)
    if unchanged:
        label = "host configuration unchanged" if plan.has_changes or plan.retries else "nothing to do"
        yield f"{label}: {', '.join(unchanged)}"


def _host_lines(plan: HostPlan, diffs: bool, verbose: bool) -> Iterator[str]:
    if verbose or not plan.is_new_host:
        yield from describe_host_plan(plan, diffs)
        return
    yield f"+ new host: {count_additions(plan)} (--verbose lists them)"
    existing = plan.without_additions()
    if existing.files or existing.units:
        yield from describe_host_plan(existing, diffs)


def _procedure_lines(plan: DeployPlan) -> Iterator[str]:
    if plan.new_links:
        yield f"one host of each pair must be reachable on UDP port {MESH_PORT} (tested first)"
    yield from _timing_lines(plan)


def _timing_lines(plan: DeployPlan) -> Iterator[str]:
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
    """Yield a line for each service change, and for each failed version that is tried again."""
    yield from plan.service_changes
    for name, revision in plan.retries.items():
        yield f"> {name} (the deploy retries the {plan.rollouts[name].state} version {revision})"


def engine_lines(plan: DeployPlan) -> Iterator[str]:
    """Yield a line for each missing part of Docker, with the hosts that lack it."""
    clientless = [name for name in plan.docker_installs if plan.facts[name].docker == "clientless"]
    no_parser = [name for name in plan.docker_installs if plan.facts[name].docker == "no-apparmor-parser"]
    if no_docker := [name for name in plan.docker_installs if name not in (*clientless, *no_parser)]:
        yield f"+ package docker.io on {', '.join(no_docker)}"
    if clientless:
        yield f"+ the client /usr/bin/docker on {', '.join(clientless)}: Docker is installed, but services cannot call it"
    if no_parser:
        yield f"+ package apparmor on {', '.join(no_parser)}: AppArmor is enabled, and Docker needs apparmor_parser"


def source_archive_lines(plan: DeployPlan) -> Iterator[str]:
    """Yield a line for each source archive, with its size and target hosts."""
    hosts: dict[SourceUpload, list[str]] = {}
    for name, uploads in plan.source_uploads.items():
        for upload in uploads:
            hosts.setdefault(upload, []).append(name)
    for upload, names in hosts.items():
        yield f"+ {upload.service} {upload.sha256[:12]}, {format_bytes(upload.size)} of new files, to {', '.join(names)}"


def image_lines(plan: DeployPlan) -> Iterator[str]:
    """Yield lines that describe the resolved images and their uploads."""
    yield from plan.images.summary_lines
    for image, hosts in plan.images.uploads:
        yield f"+ {image.local_name} ({format_bytes(image.size)} at most) to {', '.join(hosts)}"
    yield from (f"+ {image.description}" for image in plan.images.from_workers)


def show_plan(plan: DeployPlan, diffs: bool = True) -> None:
    """Print a plan to stdout, colored like a diff if the terminal supports it."""
    _print_colored(plan_lines(plan, diffs, is_verbose()), wrap=False)
    show_risks(plan.data_risks)


def show_summary(plan: DeployPlan, mention_diffs: bool) -> None:
    """Print the short form of a plan to stdout."""
    hint = ["--verbose shows every file and its diff"] if mention_diffs and any(host_summaries(plan)) else []
    if lines := list(summary_lines(plan)):
        _print_colored([*lines, *hint, ""], wrap=True)
    show_risks(plan.data_risks)


def show_risks(risks: Sequence[DataRisk]) -> None:
    """Print the data risks to stdout, if there are any. They end a plan, so that they stay on the screen."""
    lines = []
    for risk in risks:
        lines += [f"  ! {risk.id}", f"      {risk.message}"]
        if risk.hint:  # its command or setting gets a line of its own, so that it can be copied
            advice, _, code = substitute_program_name(risk.hint).partition(": ")
            lines += [f"      hint: {advice}:", f"        {code}"] if code else [f"      hint: {advice}"]
    if lines:
        _print_colored(["data risks (each must be accepted by its ID)", *lines, ""], wrap=True)


def _print_colored(lines: Iterable[str], wrap: bool) -> None:
    """Print lines in the color of their sign. They are wrapped only in a terminal, so that a log can be searched."""
    terminal = create_console()
    if not terminal.is_terminal:
        for line in lines:
            print(line, flush=True)  # progress follows on stderr, often into the same log
        return
    wrapper = textwrap.TextWrapper(terminal.width, subsequent_indent=" " * 6, break_long_words=False, break_on_hyphens=False)
    for line in lines:
        sign = line.strip()[:1]
        style = {"+": "green", "-": "red", "~": "yellow", "!": "bold yellow", ">": "cyan", "@": "dim"}.get(sign, "")
        text = wrapper.fill(line) if wrap else line
        terminal.print(Text(text, style=style if line.startswith("  ") else "bold"), soft_wrap=True)


def plan_json(plan: DeployPlan, diffs: bool = True) -> dict[str, object]:
    """Return the plan for `--json`, optionally with unified diffs."""
    return {
        "cluster": plan.cluster.name,
        "changes": len(plan.changed_hosts),
        "acl": plan.acl_stale,
        "acl_drift": list(plan.acl_drift),
        "backups": list(plan.backup_changes),
        "data_risks": [risk.json() for risk in plan.data_risks],
        "published_hosts": list(plan.host_changes),
        "services": list(service_lines(plan)),
        "placement": list(plan.placement_notes),
        "packages": {name: list(packages) for name, packages in plan.packages.items()},
        "engines": list(plan.docker_installs),
        "sources": list(source_archive_lines(plan)),
        "images": [*image_lines(plan), *plan.replication.lines],
        "files": plan.service_files.lines,
        "timing": plan.timing.name if plan.timing else None,
        **({"dns": list(plan.record_changes)} if plan.record_changes else {}),
        "hosts": [
            {
                "name": name,
                "generation": host_plan.desired.id,
                "changes": list(describe_host_plan(host_plan, diffs=False)),
                **({"diff": list(describe_host_plan(host_plan))} if diffs else {}),
            }
            for name, host_plan in plan.host_plans.items()
        ],
    }
