"""The `logs` command, and its aliases `service.logs` and `host.logs`."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import NoReturn

from invoke.context import Context
from invoke.exceptions import Exit
from rich.text import Text

from nexus_agents.protocol import naming

from ...common.errors import HostError, InputError
from ...common.formatting import format_local_time, quote_value
from ...config.yaml.schema import did_you_mean
from ...session.console.command import command
from ...session.console.inputs import load_inventory, select_hosts
from ...session.console.names import NameScope, fetch_member_names, fetch_service_scope, resolve_service
from ...session.console.options import parse_comma_list
from ...session.console.output import print_errors, print_message
from ...session.console.terminal import create_console
from ...session.context import Session
from ...session.ssh.follow import HostReconnected
from ...session.ssh.journal import (
    JournalLine,
    JournalQuery,
    follow_journals_in_order,
    parse_time_option,
    read_journals,
)
from ...session.ssh.log_levels import PRIORITIES
from ...session.ssh.queries import find_unit

_ERROR_PRIORITY, _WARNING_PRIORITY = 3, 4
_SERVICE_UNIT_PREFIX = "nexus-svc-"  # stripped, so that a service's unit is shown as the service name
_CLUSTER_UNITS = ["nexus-*", "consul.service", "caddy.service"]
_HELP = {
    "service": "show only these services, such as web,api",
    "unit": "show only these units, such as caddy,consul; quote glob patterns",
    "since": "show lines since a duration ago (10m, 2h) or a local time ('2026-01-31 09:30')",
    "until": "show lines up to this time, in the same format as --since",
    "grep": "show only lines that match this regular expression; case-insensitive if all lower case",
    "priority": "minimum priority: err, warning, notice, info, debug; a service's line has the level that it names",
    "lines": "number of lines (default: 100, or all with --since)",
    "follow": "stream new lines until Ctrl-C",
    "json": "print one JSON object per line: at, host, app, unit, message, priority",
}


@command(json_lines=True, help=_HELP)
def logs(
    c: Context,
    service: str = "",
    unit: str = "",
    hosts: str = "all",
    since: str = "",
    until: str = "",
    grep: str = "",
    priority: str = "",
    lines: int = -1,
    follow: bool = False,
    json: bool = False,
    env: str = "",
    inventory_: str = "",
    debug: bool = False,
) -> None:
    """Show the logs of services, units and load balancers from all hosts, merged by time.

    In a project without hosts.yml, or with --env, the default is the services of that application.
    """
    _show_logs(
        inventory_,
        hosts,
        prefers_application=True,
        service=service,
        env=env,
        unit=unit,
        until=until,
        priority=priority,
        since=since,
        grep=grep,
        lines=lines,
        follow=follow,
        as_json=json,
    )


@command(name="logs", json_lines=True, positional=["name"], help={**_HELP, "name": "service name"})
def service_logs(
    c: Context,
    name: str,
    follow: bool = False,
    lines: int = -1,
    since: str = "",
    grep: str = "",
    json: bool = False,
    env: str = "",
    inventory_: str = "",
    debug: bool = False,
) -> None:
    """Show a service's logs from all instances. Short for `logs --service NAME --hosts workers`."""
    _show_logs(
        inventory_, "workers", service=name, env=env, since=since, grep=grep, lines=lines, follow=follow, as_json=json
    )


@command(
    name="logs",
    json_lines=True,
    positional=["hosts"],
    help={**_HELP, "hosts": "comma-separated: all, roles, names, globs, or !name to exclude"},
)
def host_logs(
    c: Context,
    hosts: str,
    unit: str = "",
    follow: bool = False,
    lines: int = -1,
    since: str = "",
    grep: str = "",
    json: bool = False,
    inventory_: str = "",
    debug: bool = False,
) -> None:
    """Show the hosts' journals, merged by time. Short for `logs --hosts HOSTS`."""
    _show_logs(inventory_, hosts, unit=unit, since=since, grep=grep, lines=lines, follow=follow, as_json=json)


def _show_logs(
    inventory: str,
    hosts: str,
    *,
    since: str,
    grep: str,
    lines: int,
    follow: bool,
    as_json: bool,
    service: str = "",
    env: str = "",
    unit: str = "",
    until: str = "",
    priority: str = "",
    prefers_application: bool = False,
) -> None:
    """Print the lines that the options of `logs` select. Exit with code 1 if a host is unreadable."""
    services, units = _parse_services(service), parse_comma_list("--unit", unit)
    query = _build_log_query(units, lines, since, until, grep, priority)
    if env and unit and not service:
        raise InputError(["--env: does not apply to --unit"], f"inv logs --env {quote_value(env)}")
    if follow and until:
        raise InputError(["--until: cannot be combined with --follow"], "omit --follow or --until")
    cluster = load_inventory(inventory, accepts_key=bool(service or prefers_application) and not unit)
    if service and hosts == "workers" and not cluster.hosts_with_role("worker"):
        raise InputError(
            [f"{cluster.source.name}: no host has the role worker, so no services are running"],
            "give a host that role, or run inv add-worker ADDRESS",
        )
    selected = select_hosts(cluster, hosts)
    services = [resolve_service(cluster, name, env) for name in services]
    sources = (*services, *fetch_member_names(cluster, services))
    if prefers_application and not (services or units) and (env or not cluster.has_hosts_file):
        sources = own_services(fetch_service_scope(cluster, env))
    query = replace(
        query, units=[*(unit for name in sources for unit in naming.service_units(name)), *units] or _CLUSTER_UNITS
    )
    view = LogView(
        max(len(host.name) for host in selected),
        as_json,
        follow,
        fetch_service_scope(cluster, env).owners if as_json else {},
    )
    with Session(cluster, selected) as session:
        started = time.monotonic()
        result = read_journals(session, query)
        may_hide_typo = not result.lines or len(services) + len(units) > 1
        if services and may_hide_typo and not result.errors:
            _require_known_services(session, services, fetch_service_scope(cluster, env))
        for line in result.lines:
            view.show(line)
        print_errors(*result.errors)
        if follow:
            show_followed(follow_journals_in_order(session, query, result, started), view.show)
        if result.errors:  # some lines may be missing
            raise Exit(code=1)
        if not result.lines:
            _report_no_lines(session, units)


def own_services(scope: NameScope) -> tuple[str, ...]:
    """Return the application's deployed services. Raises InputError if there are none."""
    if names := tuple(name for name, owner in scope.owners.items() if owner == scope.app):
        return names
    problem = f"{scope.app} is not deployed"
    if not scope.owners:
        problem += ", or no manager responds"
    raise InputError([problem], "name a service, or show all logs: inv host.logs all")


def _parse_services(service: str) -> list[str]:
    """Split `--service`. Raises InputError if a name is invalid."""
    services = parse_comma_list("--service", service)
    for name in services:
        if not name.replace("-", "").replace("_", "").isalnum():
            raise InputError([f"--service {quote_value(name)}: is not a valid service name"], "inv service.list")
    return services


def _build_log_query(units: list[str], lines: int, since: str, until: str, grep: str, priority: str) -> JournalQuery:
    """Build a journal query from the command's options. Raises InputError if one is invalid."""
    if priority and priority not in PRIORITIES:
        raise InputError(
            [f"--priority {quote_value(priority)}: must be one of {', '.join(PRIORITIES)}"], "--priority warning"
        )
    limit = lines if lines >= 0 else None if since else 100
    return JournalQuery(units, limit, parse_time_option(since), grep, parse_time_option(until, "--until"), priority)


def show_followed[T](events: Iterable[T | HostError | HostReconnected], show: Callable[[T], None]) -> NoReturn:
    """Print the events of `follow_in_order` until Ctrl-C. Exit with code 1 if every host rejects the query."""
    for event in events:
        if isinstance(event, HostReconnected):
            print_message(f"{event.host}: reconnected, following its logs again")
        elif isinstance(event, HostError):
            print_errors(event)
        else:
            show(event)
    raise Exit(code=1)


def _require_known_services(session: Session, names: list[str], scope: NameScope) -> None:
    """Raise InputError for a name that is not deployed and has never logged. A removed service keeps its logs."""
    for name in (name for name in names if name not in scope.owners):
        past = read_journals(session, JournalQuery(naming.service_units(name), 1))
        if not (past.lines or past.errors):
            # The scope is also empty if no manager responds.
            problem = f"{name}: service not found" if scope.owners else f"{name}: no logs of such a service were found"
            suggestion = scope.suggest(name) or did_you_mean(name, scope.owners)
            raise InputError([f"{problem}; {suggestion}" if suggestion else problem], "inv service.list")


def _report_no_lines(session: Session, units: list[str]) -> None:
    """Report an empty result. For a misspelled unit, `find_unit` raises an error that suggests similar names."""
    for unit in units:
        if not any(character in unit for character in "*?["):
            find_unit(session, unit)
    print_message("no matching log lines; try an earlier --since, or fewer filters")


class LogFormat:
    """The text form of journal entries: time, host, unit and message. `host_width` fits the longest host name."""

    def __init__(self, host_width: int) -> None:
        self._host_width, self._unit_width = host_width, 0

    def rows(self, line: JournalLine) -> list[tuple[str, str]]:
        """Return the prefix and the text of each line of the message. The unit's column widens as needed."""
        unit = line.unit.removeprefix(_SERVICE_UNIT_PREFIX)
        self._unit_width = max(self._unit_width, len(unit))
        timestamp = format_local_time(line.at, "%Y-%m-%d %H:%M:%S.%f")[:23]
        prefix = f"{timestamp}  {line.host:<{self._host_width}}  {unit:<{self._unit_width}}  "
        return [(prefix, text) for text in line.message.rstrip("\n").split("\n")]


class LogView:
    """A printer of journal entries. On a terminal, errors are red and warnings yellow.

    Args:
        width: The length of the longest host name.
        flush: Flush after each line, for following a log.
        apps: The application of each deployed service, because systemd's own lines about a unit do not name it.
    """

    def __init__(self, width: int, as_json: bool, flush: bool, apps: Mapping[str, str]) -> None:
        self._apps = apps
        self._format, self._as_json, self._flush = LogFormat(width), as_json, flush
        self._terminal = create_console() if sys.stdout.isatty() and not as_json else None

    def show(self, line: JournalLine) -> None:
        if self._as_json:
            at = datetime.fromtimestamp(line.at, UTC).isoformat(timespec="microseconds")
            _, _, instance = line.unit.partition(_SERVICE_UNIT_PREFIX)
            app = line.app or self._apps.get(naming.service_of(instance))
            fields = {"at": at, "host": line.host, "app": app, "unit": line.unit, "message": line.message}
            print(json.dumps({**fields, "priority": PRIORITIES[line.priority]}), flush=self._flush)
            return
        for prefix, text in self._format.rows(line):
            self._print(prefix, text, line.priority)

    def _print(self, prefix: str, text: str, priority: int) -> None:
        if self._terminal is None:
            print(prefix + text, flush=self._flush)
            return
        style = "red" if priority <= _ERROR_PRIORITY else "yellow" if priority == _WARNING_PRIORITY else ""
        self._terminal.print(Text.assemble((prefix, "dim"), (text, style)), soft_wrap=True)
