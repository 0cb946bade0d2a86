"""Summarize a plan in one line per host, and list the changes that can disrupt a host."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePosixPath

from ...common.formatting import join_truncated, pluralize
from ...health.drift import firewall_drift
from ...session.facts.model import Facts
from ...session.facts.paths import FIREWALL_RULES_FILE, FIREWALL_UFW_FILE
from .diff import ChangeKind, FileChange, HostPlan, UnitAction
from .model import ClusterPlan

_MAX_NAMED_FILES = 3
# These match lines rendered from templates/firewall.
_DEFAULT_DROP = "policy drop;"
_ADDRESS_SET = re.compile(r"set (\w+) \{[^{]*\{ (.*) \}")
_ACCEPT_RULE = re.compile(r"^\s*(?:ip6? saddr (@admin\d|\{.*?\}) )?(tcp|udp) dport ([\d{}, ]+) accept$", re.MULTILINE)
_EVERYONE = ""


def host_summaries(plan: ClusterPlan) -> Iterator[str]:
    """Yield a line for each host that changes. Equal changes share one: `~ w1, w2  update consul.hcl; restart consul`."""
    changing = {name: host_plan for name, host_plan in plan.host_plans.items() if not host_plan.is_empty}
    width = max(map(len, changing), default=0)
    for name, host_plan in changing.items():
        if host_plan.is_new_host:
            identity = f"new {', '.join(plan.cluster.host(name).roles)} at {plan.addresses[name].advertise}"
            yield "; ".join([f"+ {name:<{width}}  {identity}", *_unit_parts(host_plan.without_additions())])
    changes = {name: [_describe_changes(host_plan)] for name, host_plan in changing.items() if not host_plan.is_new_host}
    yield from (f"~ {hosts:<{width}}  {text}" for text, hosts in group_hosts(changes).items())


def _describe_changes(plan: HostPlan) -> str:
    parts = [*_file_parts(plan), *_unit_parts(plan), *(["finish the interrupted change"] if plan.interrupted else [])]
    return "; ".join(parts) or "record the generation"


def count_additions(plan: HostPlan) -> str:
    """Count what a new host gets: `45 files, 11 units`."""
    return f"{pluralize(len(plan.files), 'file')}, {pluralize(len(plan.units), 'unit')}"


def _file_parts(plan: HostPlan) -> Iterator[str]:
    if plan.accounts:
        yield f"add {pluralize(len(plan.accounts), 'user')}"
    for kind, verb in ((ChangeKind.CREATE, "add"), (ChangeKind.UPDATE, "update"), (ChangeKind.REMOVE, "remove")):
        # Programs come first, so that a new version is never among the files that are only counted.
        if changes := sorted((c for c in plan.files if c.kind is kind), key=lambda c: not _version_note(c)):
            names = (PurePosixPath(change.path).name + _version_note(change) for change in changes)
            yield f"{verb} {join_truncated(names, _MAX_NAMED_FILES)}"


def _version_note(change: FileChange) -> str:
    return f" ({change.desired.note})" if change.desired and change.desired.note else ""


def _unit_parts(plan: HostPlan) -> Iterator[str]:
    """Name every unit. The reason is included if no changed file explains the action."""
    for action in (UnitAction.STOP, UnitAction.RESTART, UnitAction.RELOAD, UnitAction.START):
        if units := [unit for unit in plan.units if unit.action is action]:
            names = (unit.name.removesuffix(".service") + ("" if plan.files else f" ({unit.reason})") for unit in units)
            yield f"{action.value} {', '.join(names)}"
    if plan.needs_daemon_reload:
        yield "daemon-reload"


def disruptions(plan: ClusterPlan) -> Iterator[str]:
    """Yield a `!` line for each overwritten edit and closed port. Hosts with the same change share a line."""
    by_host = {name: _host_disruptions(p, plan.facts[name]) for name, p in plan.host_plans.items() if not p.is_empty}
    return (f"! {hosts}: {text}" for text, hosts in group_hosts(by_host).items())


def group_hosts(texts: Mapping[str, Iterable[str]]) -> dict[str, str]:
    """Invert the texts of each host: map each text to its hosts, joined by commas."""
    hosts: dict[str, list[str]] = {}
    for name, host_texts in texts.items():
        for text in host_texts:
            hosts.setdefault(text, []).append(name)
    return {text: ", ".join(names) for text, names in hosts.items()}


def _host_disruptions(plan: HostPlan, facts: Facts) -> Iterator[str]:
    deployed = {file.path: file for file in facts.manifest.files}
    for change in plan.files:
        actual, old = change.actual, deployed.get(change.path)
        # An interrupted commit leaves files from the blob store that the manifest does not list yet.
        if actual and not (plan.interrupted and actual.sha256 in plan.stored_blobs):
            if old is None:
                yield f"replaces the existing {change.path}"
            elif (actual.sha256, actual.mode, actual.owner, actual.group) != (old.sha256, old.mode, old.owner, old.group):
                yield f"{'overwrites' if change.desired else 'removes'} a manual edit of {change.path}"
        if change.path in (FIREWALL_RULES_FILE, FIREWALL_UFW_FILE):
            before, after = (((file and file.content) or b"").decode(errors="replace") for file in (actual, change.desired))
            yield from (_closed_ports if change.path == FIREWALL_RULES_FILE else _deleted_ufw_rules)(before, after)
    if plan.files and (drift := firewall_drift(facts.manifest, facts.rules)):  # otherwise it is on the host's line
        yield f"resets the firewall ({drift})"


def _closed_ports(before: str, after: str) -> Iterator[str]:
    """Describe the access that is lost between two versions of the nftables rules."""
    if _DEFAULT_DROP not in after:
        if _DEFAULT_DROP in before:
            yield "the managed firewall no longer blocks incoming traffic"
        return
    old, new = _open_ports(before), _open_ports(after)
    if _DEFAULT_DROP not in before:
        yield f"the firewall closes all ports except {', '.join(new)}"
        old = {port: {_EVERYONE} for port in new}
    for port, sources in old.items():
        if port not in new:
            yield f"the firewall closes {port}"
        elif _EVERYONE not in new[port] and sources - new[port]:
            yield f"the firewall restricts {port} to {', '.join(sorted(new[port]))}"


def _open_ports(rules: str) -> dict[str, set[str]]:
    """Map each port that is open outside the cluster, such as `22/tcp`, to the networks that may connect."""
    sets = {f"@{name}": elements for name, elements in _ADDRESS_SET.findall(rules)}
    ports: dict[str, set[str]] = {}
    for source, protocol, numbers in _ACCEPT_RULE.findall(rules):
        for number in re.findall(r"\d+", numbers):
            ports.setdefault(f"{number}/{protocol}", set()).update(sets.get(source, source).strip("{ }").split(", "))
    return ports


def _deleted_ufw_rules(before: str, after: str) -> Iterator[str]:
    for rule in before.splitlines():
        if rule and not rule.startswith("#") and rule not in after.splitlines():
            yield f"deletes the ufw rule: {rule}"
