"""Compute and describe the difference between a host's actual and desired state.

`inv plan` prints a `HostPlan` with `describe_host_plan`. `inv deploy` sends the same plan to the host with `render_actions`.
"""

from __future__ import annotations

import difflib
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum

from ...common.formatting import sanitize
from ...health.drift import (
    coexist_rules_drift,
    edit_possibly_loaded_at_start,
    edit_possibly_reloaded,
    firewall_drift,
    units_needing_daemon_reload,
)
from ...session.facts.manifest import Account, File, Manifest, Unit
from ...session.facts.model import Facts, FileFact, UnitFact
from ...session.facts.paths import CADDY_BINARY, CONSUL_BINARY, FIREWALL_UNIT


class ChangeKind(Enum):
    """The kind of change to a file. The value is its symbol in a plan."""

    CREATE = "+"
    UPDATE = "~"
    REMOVE = "-"


class UnitAction(Enum):
    """An action on a unit. The value is the systemctl verb."""

    START = "start"
    RELOAD = "reload"
    RESTART = "restart"
    STOP = "stop"


@dataclass(frozen=True, slots=True)
class FileChange:
    """A change to one file. `desired` is None if the file is removed, and `actual` is None if it is created."""

    kind: ChangeKind
    path: str
    desired: File | None
    actual: FileFact | None


@dataclass(frozen=True, slots=True)
class UnitChange:
    """An action on one unit. `reason` is for display only."""

    action: UnitAction
    name: str
    reason: str


@dataclass(frozen=True, slots=True)
class HostPlan:
    """The changes to make on one host.

    Attributes:
        base: ID of the generation that the plan starts from, or "-" for none. apply.sh rejects the plan on any other.
        stored_blobs: Checksums of the files that are already in the host's blob store.
        interrupted: Whether the host has an interrupted commit, which its next boot would finish.
        needs_daemon_reload: Units whose files systemd must reload. apply.sh detects this independently.
    """

    host: str
    desired: Manifest
    base: str
    stored_blobs: frozenset[str]
    interrupted: bool = False
    accounts: tuple[Account, ...] = ()
    files: tuple[FileChange, ...] = ()
    units: tuple[UnitChange, ...] = ()
    needs_daemon_reload: tuple[str, ...] = ()

    @property
    def is_recorded(self) -> bool:
        """Whether the host has recorded the desired generation as current. False after an interrupted commit."""
        return self.base == self.desired.id

    @property
    def is_empty(self) -> bool:
        """Whether nothing would change, including the recorded generation."""
        return self.is_recorded and not (
            self.interrupted or self.accounts or self.files or self.units or self.needs_daemon_reload
        )

    @property
    def is_new_host(self) -> bool:
        """Whether the host has no generation yet."""
        return self.base == "-"

    def without_additions(self) -> HostPlan:
        """Return only the changes to files and units that the host already has."""
        files = tuple(change for change in self.files if change.kind is not ChangeKind.CREATE)
        return replace(
            self, accounts=(), files=files, units=tuple(u for u in self.units if u.action is not UnitAction.START)
        )

    def restarts(self, unit: str) -> bool:
        """Return whether the plan restarts this unit."""
        return any(u.name == unit and u.action is UnitAction.RESTART for u in self.units)

    def missing_blobs(self) -> tuple[File, ...]:
        """Return the files to upload: one for each checksum that the host's blob store lacks."""
        unique = {f.sha256: f for f in self.desired.files if f.sha256 not in self.stored_blobs}
        return tuple(unique.values())


def diff_host(host: str, desired: Manifest, facts: Facts) -> HostPlan:
    """Return the changes that take a host from the state in `facts` to the desired state."""
    return HostPlan(
        host,
        desired,
        facts.current or "-",
        facts.store,
        facts.pending is not None,
        tuple(a for a in desired.accounts if a.name not in facts.users),
        tuple(_file_changes(desired, facts)),
        tuple(_unit_changes(desired, facts)),
        units_needing_daemon_reload(desired, facts),
    )


def _file_changes(desired: Manifest, facts: Facts) -> Iterator[FileChange]:
    for file in desired.files:
        actual = facts.files.get(file.path)
        if actual is None:
            yield FileChange(ChangeKind.CREATE, file.path, file, None)
        elif (actual.sha256, actual.mode, actual.owner, actual.group) != (
            file.sha256,
            file.mode,
            file.owner,
            file.group,
        ):
            yield FileChange(ChangeKind.UPDATE, file.path, file, actual)
    desired_paths = {f.path for f in desired.files}
    for old in facts.manifest.files:
        if old.path not in desired_paths and old.path in facts.files:
            yield FileChange(ChangeKind.REMOVE, old.path, None, facts.files[old.path])


def _unit_changes(desired: Manifest, facts: Facts) -> Iterator[UnitChange]:
    desired_names = {u.name for u in desired.units}
    for name in sorted(facts.stamps):  # the host retains a unit's stamp until the unit has been stopped
        if name not in desired_names:
            yield UnitChange(UnitAction.STOP, name, "no longer needed on this host")
    for unit in desired.units:
        actual = facts.units.get(unit.name)
        change = _escalate_for_edits(unit.name, facts, _unit_change(unit, actual, facts.stamps.get(unit.name)))
        # Starting a running unit does not load the rules. Any action enables the unit, so a reload can replace the start.
        idle = change is None or (change.action is UnitAction.START and actual is not None and actual.running)
        if (
            idle
            and unit.name == FIREWALL_UNIT
            and (
                reason := firewall_drift(desired, facts.rules)
                or coexist_rules_drift(desired, facts)
                or _unconfirmed_firewall_reason(facts)
            )
        ):
            change = UnitChange(UnitAction.RELOAD, unit.name, reason)
        if change:
            yield change


def _escalate_for_edits(unit: str, facts: Facts, change: UnitChange | None) -> UnitChange | None:
    """Escalate `change` to a reload or restart if the running process may have loaded a manual edit."""
    action, actual = change.action if change else None, facts.units.get(unit)
    if action is UnitAction.RESTART or actual is None or not actual.running:
        return change
    if path := edit_possibly_loaded_at_start(unit, facts):
        return UnitChange(UnitAction.RESTART, unit, f"may have started with an edit of {path}")
    if action is not UnitAction.RELOAD and (path := edit_possibly_reloaded(unit, facts)):
        return UnitChange(UnitAction.RELOAD, unit, f"may have read the edit of {path}")
    return change


def _unconfirmed_firewall_reason(facts: Facts) -> str | None:
    """Detect a deploy that was interrupted between loading new rules and confirming them. The next one repeats that step."""
    return "its rules are unconfirmed, and the host would revert them" if facts.firewall_rollback_armed else None


def _unit_change(unit: Unit, actual: UnitFact | None, stamp: str | None) -> UnitChange | None:
    if actual is None or actual.load == "not-found":
        if stamp is None or stamp == unit.stamp:
            return UnitChange(UnitAction.START, unit.name, "unit file was missing" if stamp else "new")
        # The process may still be running without its unit file.
        return UnitChange(UnitAction.RESTART, unit.name, "unit file was missing, and its files changed")
    if not actual.running:
        return UnitChange(UnitAction.RESTART, unit.name, f"is {actual.active} ({actual.sub})")
    restart, _, reload = (stamp or "? ?").partition(" ")
    if restart != unit.restart_stamp:
        return UnitChange(UnitAction.RESTART, unit.name, "its files changed" if stamp else "not started by Nexus Ops")
    if reload != unit.reload_stamp:
        return UnitChange(UnitAction.RELOAD, unit.name, "its files changed")
    if not actual.enabled:
        return UnitChange(UnitAction.START, unit.name, "would not start at boot")
    return None


def render_actions(plan: HostPlan, actor: str) -> str:
    """Render the plan as the action list that apply.sh executes. `actor` is recorded in the host's history."""
    rows = [("base", plan.base), ("id", plan.desired.id), ("operator", " ".join(actor.split()))]
    puts = {c.path for c in plan.files if c.desired}
    rows += [("put", c.path) for c in plan.files if c.desired]
    rows += [("drop", c.path) for c in plan.files if c.desired is None]
    rows += [("check", check) for check in dict.fromkeys(_config_check(f, puts) for f in plan.desired.files) if check]
    rows += [("unit", f"{u.name}\t{u.action.value}") for u in plan.units]
    return "".join(f"{key}\t{value}\n" for key, value in rows) + "end\n"


def _config_check(file: File, puts: set[str]) -> str | None:
    """Return `validator TAB path` if the file must be validated because it or the program that reads it changes."""
    program = {"consul": CONSUL_BINARY, "caddy": CADDY_BINARY}.get(file.validator or "")
    if file.validator is None or (file.path not in puts and program not in puts):
        return None
    path = os.path.dirname(file.path) if file.validator == "consul" else file.path  # Consul reads the whole directory
    return f"{file.validator}\t{path}"


def describe_host_plan(plan: HostPlan, diffs: bool = True) -> Iterator[str]:
    """Yield the lines that describe a plan: `+`, `~` or `-` for accounts and files, and `>` for units.

    Args:
        diffs: Include unified diffs of text files. The content of a secret file is never shown.
    """
    for account in plan.accounts:
        yield f"+ user {account.name}"
    for change in plan.files:
        yield _headline(change)
        if diffs:
            yield from (f"    {line}" for line in _unified_diff(change))
    if plan.needs_daemon_reload:
        yield f"> daemon-reload (systemd has not loaded the current unit file of {', '.join(plan.needs_daemon_reload)})"
    for unit in plan.units:
        yield f"> {unit.action.value} {unit.name} ({unit.reason})"
    if plan.interrupted:
        yield "~ finish the interrupted change"
    if not plan.is_recorded and not (plan.files or plan.units or plan.needs_daemon_reload):
        yield f"~ record generation {plan.desired.id}"


def summarize_host_plan(plan: HostPlan) -> str:
    """Summarize a plan for a progress line, for example `2 files, restart consul`."""
    parts = []
    if plan.files:
        parts.append(f"{len(plan.files)} file{'s' if len(plan.files) > 1 else ''}")
    parts += ["daemon-reload"] if plan.needs_daemon_reload else []
    parts += [f"{u.action.value} {os.path.splitext(u.name)[0]}" for u in plan.units]
    return ", ".join(parts) or ("nothing" if plan.is_empty else "record")


def _headline(change: FileChange) -> str:
    file, actual = change.desired, change.actual
    if file is None:
        return f"- {change.path}"
    note = f" {file.note}" if file.note else ""
    permissions = f"{file.mode} {file.owner}:{file.group}"
    if actual and (actual.mode, actual.owner, actual.group) != (file.mode, file.owner, file.group):
        permissions = f"{actual.mode} {actual.owner}:{actual.group} → {permissions}"
    return f"{change.kind.value} {change.path}{note} ({permissions})"


def _unified_diff(change: FileChange) -> Iterator[str]:
    """Yield the diff, or nothing if the content is unchanged or unknown (binaries and large files)."""
    before = change.actual.content if change.actual else b""
    after = change.desired.content if change.desired else b""
    if before is None or after is None or before == after:
        return
    if "secret" in change.path:
        yield "(secret, not shown)"
        return
    lines = difflib.unified_diff(_sanitized_lines(before), _sanitized_lines(after), "on the host", "desired", lineterm="")
    if change.kind is ChangeKind.UPDATE:
        yield from lines
    else:
        yield from list(lines)[2:]  # a created or removed file needs no `---` and `+++` lines


def _sanitized_lines(content: bytes) -> list[str]:
    """Split into lines that are safe to print. A host's file must not be able to control the operator's terminal."""
    return [sanitize(line) for line in content.decode("utf-8", "replace").splitlines()]
