"""The `requests` command."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from json import dumps, loads
from typing import get_type_hints

from invoke.context import Context
from invoke.exceptions import Exit
from voluptuous import Invalid

from nexus_agents.protocol import calls, keys
from nexus_agents.protocol.requests import MAX_REQUESTS, LoggedRequest, PathSummary, RequestQuery

from ...common.concurrency import start_in_background
from ...common.errors import HostError, InputError, parsing_host_data
from ...common.formatting import quote_value
from ...config.model.cluster import Cluster
from ...config.yaml.schema import with_suggestion
from ...config.yaml.validators import duration_validator
from ...session.console.command import command
from ...session.console.inputs import load_inventory
from ...session.console.names import fetch_service_scope, spell_name
from ...session.console.options import parse_comma_list
from ...session.console.output import print_errors, print_json, print_message, print_table
from ...session.context import Session
from ...session.ssh.errors import command_error
from ...session.ssh.execute import CommandResult
from ...session.ssh.fleet import for_each_host
from ...session.ssh.follow import HostReconnected, follow_in_order
from ...session.ssh.host_call import stream_call
from ...session.ssh.journal import parse_time_option
from ...session.ssh.remote import Remote
from . import request_views as views
from .logs import own_services, show_followed

_DEFAULT_LINES, _LINES_WITH_SINCE = 100, 10_000
_DEFAULT_TOP_PERIOD = "24h"
_FOLLOW_SECONDS = 60.0  # for each call
_UNKNOWN_CALL = 2  # the exit code of agents that lack the call
_FIELD_TYPES = {kind: [*get_type_hints(kind).values()] for kind in (LoggedRequest, PathSummary)}


@command(
    json_lines=True,
    help={
        "service": "show only the requests to this service",
        "since": f"a duration (10m, 2h) or a local time ('2026-01-31 09:30') (default with --top: {_DEFAULT_TOP_PERIOD})",
        "status": "show only these statuses, such as 5xx or 404,429",
        "slower_than": "show only requests that took longer, such as 1s or 250ms",
        "top": "list the slowest and the most failing paths instead",
        "lines": f"number of requests (default: {_DEFAULT_LINES}, or {_LINES_WITH_SINCE} with --since)",
        "follow": "stream new requests until Ctrl-C",
        "json": "print one JSON object per request, or one document with --top",
    },
)
def requests(
    c: Context,
    service: str = "",
    since: str = "",
    status: str = "",
    slower_than: str = "",
    top: bool = False,
    lines: int = -1,
    follow: bool = False,
    json: bool = False,
    env: str = "",
    inventory_: str = "",
    debug: bool = False,
) -> None:
    """Show the requests of all load balancers, merged by time. Query strings, cookies and credentials are omitted.

    In a project without hosts.yml, or with --env, the default is the services of that application.
    """
    if top and (follow or lines >= 0):
        raise InputError(["--top: cannot be combined with --follow or --lines"], "inv requests --top --since 1h")
    query = build_query(since or (_DEFAULT_TOP_PERIOD if top else ""), status, slower_than, lines)
    cluster = load_inventory(inventory_, accepts_key=True)
    if not cluster.hosts_with_role("loadbalancer"):
        raise InputError([f"{cluster.source.name}: no host has the role loadbalancer"], "give a host that role, and deploy")
    query = replace(query, services=_select_services(cluster, service, env), summarizes=top)
    with Session(cluster) as session:
        balancers = session.select(cluster.hosts_with_role("loadbalancer"))
        errors = _show_top(balancers, query, json) if top else _show_requests(session, balancers, query, json, follow)
    if errors:  # some requests may be missing
        raise Exit(code=1)


def build_query(since: str, status: str, slower_than: str, lines: int) -> RequestQuery:
    """Build a query from the command's options. Raises InputError if one is invalid."""
    statuses = parse_comma_list("--status", status.lower())
    if invalid := [text for text in statuses if not re.fullmatch("[1-5](xx|[0-9][0-9x])", text)]:
        raise InputError([f"--status {quote_value(invalid[0])}: is not a status such as 404 or 5xx"], "--status 404,5xx")
    if lines > MAX_REQUESTS:
        raise InputError([f"--lines {lines}: the limit is {MAX_REQUESTS}"], "select fewer requests, or use --top")
    try:
        seconds = float(duration_validator(0.001, 86400)(slower_than)) if slower_than else 0.0
    except Invalid as error:
        raise InputError([f"--slower-than {quote_value(slower_than)}: {error.msg}"], "--slower-than 1s") from None
    start = parse_time_option(since)
    return RequestQuery(
        since=min(float(start[:-1]), -0.001) if start.startswith("-") else max(float(start[1:] or 0), 0),
        statuses=tuple(text.rstrip("x") for text in statuses),
        slower_than=seconds,
        limit=lines if lines >= 0 else _LINES_WITH_SINCE if since else _DEFAULT_LINES,
    )


def _select_services(cluster: Cluster, name: str, env: str) -> tuple[str, ...]:
    """Return the cluster-wide names, or none for all requests. Raises InputError for a service that is not deployed."""
    if not (name or env) and cluster.has_hosts_file:
        return ()
    scope = fetch_service_scope(cluster, env)
    if not name:
        return own_services(scope)
    if scope.owners and scope.resolve(name) not in scope.owners:
        known = [spell_name(scope.app, owner, service) for service, owner in scope.owners.items()]
        raise InputError([with_suggestion(f"{quote_value(name)}: service not found", name, known)], "inv service.list")
    return (scope.resolve(name),)


def _check(remote: Remote, result: CommandResult) -> None:
    if result.code == _UNKNOWN_CALL:
        raise HostError(remote.host.name, "its agents cannot list requests", "upgrade them: inv deploy --hosts all")
    if result.code:
        raise command_error(remote.host, result)


def _parse[Row: (LoggedRequest, PathSummary)](kind: type[Row], remote: Remote, line: str | bytes) -> Row:
    with parsing_host_data(remote.host.name, "the log of requests"):
        return kind(*(convert(value) for convert, value in zip(_FIELD_TYPES[kind], loads(line), strict=True)))


def _read_all[Row: (LoggedRequest, PathSummary)](
    kind: type[Row], balancers: Sequence[Remote], query: RequestQuery
) -> tuple[dict[str, list[Row]], list[HostError]]:
    def read(remote: Remote) -> list[Row]:
        _check(remote, result := stream_call(remote, calls.READ_REQUESTS, query))
        return [_parse(kind, remote, line) for line in result.stdout.splitlines()]

    return for_each_host(balancers, read)


def _show_top(balancers: Sequence[Remote], query: RequestQuery, as_json: bool) -> list[HostError]:
    by_host, errors = _read_all(PathSummary, balancers, query)
    top = views.top_paths(summary for summaries in by_host.values() for summary in summaries)
    if as_json:
        print_json({kind: list(map(views.summary_json, summaries)) for kind, summaries in top.items()})
    elif top["slowest"]:
        print("Slowest paths")
        print_table(views.TOP_COLUMNS, list(map(views.summary_row, top["slowest"])))
        print("\nPaths with the most errors" if top["failing"] else "\nNo request has failed with 5xx.")
        if top["failing"]:
            print_table(views.TOP_COLUMNS, list(map(views.summary_row, top["failing"])))
    elif not errors:
        print_message("no matching requests; try an earlier --since, or fewer filters")
    print_errors(*errors)
    return errors


def _show_requests(
    session: Session, balancers: Sequence[Remote], query: RequestQuery, as_json: bool, follow: bool
) -> list[HostError]:
    started, naming = time.monotonic(), start_in_background(lambda: _fetch_instance_names(session))
    by_host, errors = _read_all(LoggedRequest, balancers, query)
    merged = sorted(request for found in by_host.values() for request in found)

    def show(request: LoggedRequest) -> None:
        instance = naming.result().of(request)
        print(
            dumps(views.request_json(request, instance)) if as_json else views.request_line(request, instance), flush=follow
        )

    for request in merged[max(len(merged) - query.limit, 0) :]:
        show(request)
    print_errors(*errors)
    if follow:
        newest = {host: max(found).at for host, found in by_host.items() if found}
        show_followed(_follow(balancers, query, newest, started, errors), show)
    if query.since and len(merged) >= query.limit > 0:
        print_message(f"note: these are the newest {query.limit} requests; use --lines for more, or --top")
    elif not (merged or errors):
        print_message("no matching requests; try an earlier --since, or fewer filters")
    return errors


def _fetch_instance_names(session: Session) -> views.InstanceNames:
    with suppress(HostError):  # the log is needed most when something is down
        return views.InstanceNames(session.stale_store.read(keys.NETWORK_TABLE))
    return views.InstanceNames(None)


def _follow(
    balancers: Sequence[Remote], query: RequestQuery, shown: Mapping[str, float], started: float, errors: Sequence[HostError]
) -> Iterator[LoggedRequest | HostError | HostReconnected]:
    """Follow each log from its newest `shown` time or, without one, from the monotonic time `started`."""
    newest = dict(shown)

    def read(remote: Remote, emit: Callable[[LoggedRequest], None]) -> CommandResult:
        def handle_line(line: str) -> None:
            emit(request := _parse(LoggedRequest, remote, line))
            newest[remote.host.name] = max(request.at, newest.get(remote.host.name, 0))

        since = newest.get(remote.host.name) or -math.ceil(time.monotonic() - started)
        following = replace(query, since=since, follow=_FOLLOW_SECONDS)
        return stream_call(remote, calls.READ_REQUESTS, following, on_line=handle_line)

    return follow_in_order(balancers, read, _check, {error.host for error in errors})
