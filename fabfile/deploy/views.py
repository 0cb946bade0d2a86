"""Print plans and deploy progress, as text or JSON."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Collection, Iterator
from threading import Lock
from typing import TYPE_CHECKING

from ..common.formatting import format_bytes
from ..config.model.network import MESH_PORT
from ..console.terminal import create_console
from .plan.diff import describe_host_plan

if TYPE_CHECKING:
    from .plan.planner import DeployPlan
    from .uploads.model import SourceUpload

# Maps the verb of a script's `step VERB ...` line to its phase. The verbs are fixed tokens of apply.sh and clean.sh.
_PHASES = {
    "check": "validating configuration",
    "put": "placing files",
    "drop": "placing files",
    "remove": "removing managed files",
}


def plan_lines(plan: DeployPlan, diffs: bool) -> Iterator[str]:
    """Yield the lines of a plan, host by host. Unchanged hosts share the last line."""
    unchanged = [name for name in plan.host_plans if name not in plan.changed_hosts]
    for name, host_plan in plan.host_plans.items():
        if not host_plan.is_empty:
            yield f"{name}  [{', '.join(plan.cluster.host(name).roles)}]  {plan.addresses[name].advertise}"
            yield from (f"  {line}" for line in describe_host_plan(host_plan, diffs))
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
    if plan.host_changes:
        yield "published hosts"
        yield from (f"  {line}" for line in plan.host_changes)
        yield ""
    if plan.service_changes or plan.retries:
        yield "services"
        yield from (f"  {line}" for line in service_lines(plan))
        yield ""
    if len(plan.levels) > 1:
        yield f"security is enabled in {len(plan.levels)} passes over all hosts, so that no host is disconnected"
    if plan.moves_to_mesh:
        from .mesh_migration import SUMMARY

        yield SUMMARY
    if plan.new_links:
        yield f"one host of each pair must be reachable on UDP port {MESH_PORT}; the deploy tests the new links first"
    if unchanged:
        label = "host configuration unchanged" if plan.has_changes or plan.retries else "nothing to do"
        yield f"{label}: {', '.join(unchanged)}"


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


def show_plan(plan: DeployPlan, diffs: bool = True) -> None:
    """Print a plan to stdout, colored like a diff if the terminal supports it."""
    from rich.text import Text

    terminal = create_console()
    if not terminal.is_terminal:
        for line in plan_lines(plan, diffs):
            print(line)
        return
    for line in plan_lines(plan, diffs):
        sign = line.strip()[:1]
        style = {"+": "green", "-": "red", "~": "yellow", ">": "cyan", "@": "dim"}.get(sign, "")
        terminal.print(Text(line, style=style if line.startswith("  ") else "bold"), soft_wrap=True)


def plan_json(plan: DeployPlan, diffs: bool = True) -> dict[str, object]:
    """Return the plan for `--json`, optionally with unified diffs."""
    return {
        "cluster": plan.cluster.name,
        "changes": len(plan.changed_hosts),
        "acl": plan.acl_stale,
        "acl_drift": list(plan.acl_drift),
        "published_hosts": list(plan.host_changes),
        "services": list(service_lines(plan)),
        "packages": {name: list(packages) for name, packages in plan.packages.items()},
        "engines": list(plan.docker_installs),
        "sources": list(source_archive_lines(plan)),
        "images": list(image_lines(plan)),
        "passes": len(plan.levels),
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


class ConsoleProgress:
    """Progress on stderr: one line per host and event, prefixed with the elapsed seconds.

    Lines are never redrawn, so the output stays readable in a log or a pipe.
    """

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._lock = Lock()
        self._last: dict[str, str] = {}

    def _print_line(self, text: str) -> None:
        with self._lock:
            print(f"{time.monotonic() - self._started_at:6.1f}s  {text}", file=sys.stderr, flush=True)

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._started_at

    def plan(self, plan: DeployPlan, diffs: bool) -> None:
        """Show the plan that is about to be applied."""
        show_plan(plan, diffs)

    def wave(self, title: str, hosts: Collection[str]) -> None:
        self._print_line(f"{title}: {', '.join(hosts)}")

    def step(self, host: str, text: str) -> None:
        """Print a step. Consecutive steps of the same phase, such as placing files, share one line."""
        if phase := self._phase(host, text):
            self._print_line(f"  {host:<10} {phase}")

    def _phase(self, host: str, text: str) -> str:
        """Return the text to print for a step, or "" if it repeats the host's current phase."""
        phase = _PHASES.get(text.split(" ")[0])
        with self._lock:
            repeated = phase is not None and self._last.get(host) == phase
            self._last[host] = phase or text
        return "" if repeated else phase or text

    def done(self, host: str, text: str) -> None:
        self._print_line(f"  {host:<10} done: {text}")

    def failed(self, host: str, text: str) -> None:
        self._print_line(f"  {host:<10} FAILED: {text}")


class JsonProgress(ConsoleProgress):
    """Progress on stdout: one JSON object per line.

    Each object has `event` (plan, wave, step, done, failed or end) and the elapsed `seconds`.
    """

    def _emit(self, event: str, **fields: object) -> None:
        line = json.dumps({"event": event, "seconds": round(self.seconds, 1), **fields})
        with self._lock:
            print(line, flush=True)

    def plan(self, plan: DeployPlan, diffs: bool) -> None:  # noqa: ARG002  JSON progress has no diffs
        self._emit("plan", **plan_json(plan, diffs=False))

    def wave(self, title: str, hosts: Collection[str]) -> None:
        self._emit("wave", text=title, hosts=list(hosts))

    def step(self, host: str, text: str) -> None:
        if phase := self._phase(host, text):
            self._emit("step", host=host, text=phase)

    def done(self, host: str, text: str) -> None:
        self._emit("done", host=host, text=text)

    def failed(self, host: str, text: str) -> None:
        self._emit("failed", host=host, text=text)

    def end(self, code: int) -> None:
        """Emit the final event. If the deploy raises an error instead, the final event has `error` in place of `code`."""
        self._emit("end", code=code)
