"""The host.exec, host.shell and host.restart commands."""

from __future__ import annotations

from invoke.context import Context
from invoke.exceptions import Exit

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import HostCommand

from ....common.errors import InputError
from ....common.formatting import format_seconds, pluralize
from ....session.console.attach import AttachedTerminal, run_attached
from ....session.console.command import command
from ....session.console.inputs import load_inventory, select_hosts, trailing_command
from ....session.console.output import confirm, print_errors, print_message
from ....session.console.terminal import flush_output
from ....session.context import Session
from ....session.ssh.parallel_command import ParallelCommand
from ..maintenance.restart import plan_restart, run_restart
from ..views import JsonOutput, PrefixedOutput, restart_notes, summarize_failures

_HOSTS_HELP = "hosts to target, comma-separated: all, roles, names, globs, or !name to exclude"
_USER_HELP = "user to run as on the host (default: root)"
_INTERRUPT_TIMEOUT = 5.0  # seconds for a program to exit after Ctrl-C


@command(
    name="exec",
    positional=["hosts"],
    help={
        "hosts": _HOSTS_HELP,
        "user": _USER_HELP,
        "at_once": "maximum number of hosts in parallel (default: 32)",
        "json": "print one JSON object per host, as it finishes: host, code, stdout, stderr",
    },
)
def exec_(
    c: Context,
    hosts: str,
    user: str = "root",
    at_once: int = 32,
    json: bool = False,
    inventory_: str = "",
    debug: bool = False,
) -> None:
    """Run a program on several hosts, prefixing each line with the host name."""
    program = trailing_command(f"host.exec {hosts} -- uptime")
    cluster = load_inventory(inventory_)
    selected = select_hosts(cluster, hosts)
    output = JsonOutput() if json else PrefixedOutput([h.name for h in selected], lambda: running.terminate(timeout=0))
    running = ParallelCommand(program, user, output.write)
    with Session(cluster, selected) as session:
        try:
            codes, errors = running.run(session, max(at_once, 1), output.done)
        except KeyboardInterrupt as interrupt:
            still_running = running.terminate(_INTERRUPT_TIMEOUT)
            print_message(
                f"interrupted; it may still be running on {', '.join(still_running)}"
                if still_running
                else "interrupted; stopped on all hosts"
            )
            raise Exit(code=getattr(interrupt, "code", 130)) from None
    flush_output()  # exits if the reader has closed the pipe
    print_errors(*errors)
    if failed := summarize_failures(codes, errors):
        print_message(failed)
        raise Exit(code=max(codes.values()) if len(selected) == len(codes) == 1 else 1)
    if len(selected) > 1:
        print_message(f"exit code 0 on {pluralize(len(selected), 'host')}")


@command(positional=["name"], help={"name": "the host's name in hosts.yml", "user": _USER_HELP})
def shell(c: Context, name: str, user: str = "root", inventory_: str = "", debug: bool = False) -> None:
    """Open a shell on a host, or run a program interactively."""
    cluster = load_inventory(inventory_)
    selected = select_hosts(cluster, name)
    if len(selected) > 1:
        raise InputError(
            [f"{name}: matches {len(selected)} hosts, but must match one"], f"inv host.shell {selected[0].name}"
        )
    terminal = AttachedTerminal()
    with Session(cluster, selected) as session:
        [remote] = session
        request = HostCommand(*terminal.arguments, user, trailing_command())
        run_attached(terminal, remote, calls.RUN_ON_HOST, request, f"inv host.shell {remote.host.name}")


@command(
    positional=["hosts"],
    help={
        "hosts": _HOSTS_HELP,
        "unit": "unit to restart; managed units such as consul and caddy get the same safety checks as in a deploy",
    },
)
def restart(c: Context, hosts: str, unit: str = "", inventory_: str = "", yes: bool = False, debug: bool = False) -> None:
    """Restart a unit on one host at a time, waiting until it is healthy."""
    cluster = load_inventory(inventory_)
    selected = select_hosts(cluster, hosts)
    if not unit:
        raise InputError(["host.restart: --unit is required"], f"inv host.restart {hosts} --unit consul")
    with Session(cluster, [h for h in cluster.hosts if h in selected or h.has_role("manager")], changes=True) as session:
        plan = plan_restart(session, selected, unit)
        for line in restart_notes(plan, [h.name for h in selected]):
            print_message(line)
        suffix = ", one at a time" if len(plan.hosts) > 1 else ""
        confirm(f"Restart {plan.unit} on {', '.join(plan.hosts)}{suffix}?", yes)
        run_restart(
            session,
            plan,
            f"host.restart {hosts} --unit {unit}",
            lambda host, seconds: print_message(f"{host}: {plan.unit} restarted and is healthy ({format_seconds(seconds)})"),
        )
