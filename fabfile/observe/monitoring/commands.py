"""The `alerts.*`, `metrics` and `audit` commands."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path

from invoke.context import Context
from invoke.exceptions import Exit

from ...common.atomic_write import write_atomically
from ...common.errors import InputError, RefusedError
from ...common.formatting import format_local_time, quote_value
from ...common.paths import display_path
from ...common.refusals import Refusal
from ...config.inventory.alerts import RULE_NAMES
from ...config.model.cluster import Cluster
from ...config.yaml.schema import with_suggestion
from ...operations.hosts.commands.maintenance import parse_duration_option
from ...operations.hosts.drain import require_host
from ...session.audit.model import filter_records, format_record
from ...session.audit.store import PendingRecords, read_records
from ...session.console.audit_hooks import record_change_start
from ...session.console.command import command
from ...session.console.inputs import load_inventory, select_hosts
from ...session.console.output import confirm, print_errors, print_json, print_message, print_table
from ...session.context import Session
from ...session.ssh.journal import parse_time_option
from ...session.state.operations import require_state_present
from ...session.workspace.state import StateDirectory
from ...session.workspace.vault.store import Vault
from . import alerts
from .metrics import read_metrics
from .model import AlertState, Silence
from .prometheus import SCRAPE_CONFIG_FILE, merge_metrics, parse_metrics, render_scrape_files

_MAX_NOTIFICATIONS_SHOWN = 10


@command(name="list")
def list_(c: Context, inventory_: str = "", json: bool = False, debug: bool = False) -> None:
    """Show open alerts, recent notifications with their delivery status, and silences."""
    cluster = _require_alerts(load_inventory(inventory_))
    with Session(cluster) as session:
        require_state_present(session)
        state, suppressions = alerts.read_alert_state(session), alerts.read_suppressions(session)
    if json:
        print_json({**state.json(), "suppressed": suppressions})
        return
    _show_alerts(state)
    for reason in suppressions.values():
        print_message(f"{reason}: alerts are suppressed in the meantime")


def _show_alerts(state: AlertState) -> None:
    if state.open:
        times = [
            (
                format_local_time(incident.since),
                format_local_time(incident.notified_at, "%H:%M:%S") if incident.notified_at else "not yet",
            )
            for incident in state.open
        ]
        rows = [
            [since, incident.rule, incident.text, notified]
            for incident, (since, notified) in zip(state.open, times, strict=True)
        ]
        print_table(["since", "rule", "problem", "notified"], rows)
    elif not state.stale:
        print_message("no open alerts")
    if state.sent:
        rows = [
            [
                format_local_time(notification.at),
                notification.title,
                _format_delivery(notification.sent, notification.pending_channels),
            ]
            for notification in state.sent[:_MAX_NOTIFICATIONS_SHOWN]
        ]
        print_table(["sent", "message", "by"], rows)
    _show_silences(state.silences)
    if not state.evaluator:
        print_message("no alert agent has checked the cluster yet; inv deploy --hosts all installs the agents")
    elif state.stale:
        print_message(
            f"alerts were last evaluated at {format_local_time(state.updated_at)}; new problems go unreported: inv status"
        )


def _show_silences(silences: Iterable[Silence]) -> None:
    for silence in silences:
        reason = f": {silence.reason}" if silence.reason else ""
        print_message(
            f"{silence.scope}: silenced until {format_local_time(silence.until)} by {silence.requested_by}{reason}"
        )


def _format_delivery(sent: object, pending: tuple[str, ...]) -> str:
    delivered = [f"{channel} from {host}" for channel, host in sorted(sent.items())] if isinstance(sent, dict) else []
    return ", ".join([*delivered, *(f"{channel}: not yet" for channel in pending)])


@command(name="test", help={"host": "send only from this host, to test that it can reach the receivers (default: any host)"})
def send_test(c: Context, host: str = "", inventory_: str = "", json: bool = False, debug: bool = False) -> None:
    """Send a test notification from the cluster on every channel."""
    cluster = _require_alerts(load_inventory(inventory_))
    if host:
        require_host(cluster, host)
    with Session(cluster, changes=True) as session:
        record_change_start("send a test notification on every alert channel")
        sent = alerts.send_test_notification(session, host)
    if json:
        print_json({"sent": sent.sent, "pending_channels": sent.pending_channels, "failed": sent.failed})
    else:
        for channel, name in sorted(sent.sent.items()):
            print(f"{channel}: sent by {name}")
        for channel in sent.pending_channels:
            print(f"{channel}: not sent")
    if sent.pending_channels:
        raise Exit(code=1)


@command(
    help={
        "for_": "duration, such as 30m or 2h, up to 7 days (default: 1h)",
        "rule": "silence only this rule, as named in hosts.yml, such as disk (default: all)",
        "host": "silence only alerts about this host (default: all)",
        "reason": "a note for other operators, shown by alerts.list",
        "end": "end the matching silence now",
    },
)
def silence(
    c: Context,
    for_: str = "1h",
    rule: str = "",
    host: str = "",
    reason: str = "",
    end: bool = False,
    inventory_: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Silence alerts for a period of time. Alerts that are still open afterwards are sent then."""
    seconds = parse_duration_option(for_, "inv alerts.silence --for 30m")
    if rule and rule not in RULE_NAMES:
        message = with_suggestion(f"--rule {quote_value(rule)}: unknown rule", rule, RULE_NAMES)
        raise InputError([message], f"the rules are {', '.join(RULE_NAMES)}")
    cluster = _require_alerts(load_inventory(inventory_))
    if host:
        require_host(cluster, host)
    scope = (rule or "all alerts") + (f" on {host}" if host else "")
    with Session(cluster, changes=True) as session:
        if end:
            record_change_start(f"end the silence of {scope}")
            ended, others = alerts.remove_silence(session, rule, host)
            print_message(f"{scope}: silence ended" if ended else f"{scope}: no matching silence found")
            _show_silences(others)
            return
        confirm(f"Silence {scope} for {for_}?", yes)
        alerts.add_silence(session, seconds, reason, rule, host)
    options = "".join(f" --{name} {value}" for name, value in (("rule", rule), ("host", host)) if value)
    print_message(f"{scope}: silenced for {for_}; to end it early: inv alerts.silence --end{options}")


def _require_alerts(cluster: Cluster) -> Cluster:
    if cluster.alerts is None:
        raise RefusedError(
            Refusal.NOT_CONFIGURED,
            f"{cluster.source.name} has no alerts",
            "docs/guides/monitoring.md#set-up-alerts",
        )
    return cluster


@command(help={"prometheus": "write a Prometheus scrape job, token and CA certificate to this directory instead"})
def metrics(
    c: Context, hosts: str = "all", prometheus: str = "", json: bool = False, inventory_: str = "", debug: bool = False
) -> None:
    """Print the metrics of hosts, services, orchestrators, Consul and Caddy in OpenMetrics format."""
    cluster = load_inventory(inventory_)
    if prometheus:
        return _write_scrape_files(cluster, Path(prometheus).expanduser())
    with Session(cluster, select_hosts(cluster, hosts)) as session:
        texts, errors = read_metrics(session)
    if json:
        print_json({host: parse_metrics(text) for host, text in texts.items()})
    elif texts:
        print(merge_metrics(texts), end="")
    print_errors(*errors)
    if errors:
        raise Exit(code=1)
    return None


def _write_scrape_files(cluster: Cluster, directory: Path) -> None:
    if not cluster.metrics_from:
        raise RefusedError(
            Refusal.NOT_CONFIGURED,
            f"{cluster.source.name} does not allow any address to scrape the hosts",
            "set metrics_from: [address of your Prometheus], then run inv deploy",
        )
    secrets = Vault(cluster.state).load()
    addresses = {name: address.advertise for name, address in StateDirectory(cluster.state).addresses().items()}
    if secrets is None or (unknown := [host.name for host in cluster.hosts if host.name not in addresses]):
        raise RefusedError(
            Refusal.NOT_DEPLOYED if secrets else Refusal.SECRETS_MISSING,
            f"the address of {', '.join(unknown)} is not known yet" if secrets else "there are no secrets yet",
            "inv deploy",
        )
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in render_scrape_files(cluster, secrets, addresses, str(directory.resolve())).items():
        write_atomically(directory / name, text.encode())
    print_message(
        f"wrote {display_path(directory / SCRAPE_CONFIG_FILE)}, ca.pem and token (a secret). Prometheus needs all three"
    )


@command(
    help={
        "since": "a duration such as 7d, or a time (default: all retained records)",
        "host": "show only records that mention this host",
    }
)
def audit(
    c: Context, since: str = "", host: str = "", json: bool = False, inventory_: str = "", debug: bool = False
) -> None:
    """Show who changed what, when, from where, and the result, oldest first. Records never contain secrets."""
    start_time = _parse_since(since)
    cluster = load_inventory(inventory_)
    with Session(cluster) as session:
        stored = read_records(session.managers)
    records = {record.id: record for record in (*stored, *PendingRecords(cluster.state).all())}
    matching = filter_records(records.values(), start_time, host)
    if json:
        print_json([record.to_json() for record in matching])
        return
    for record in matching:
        print("\n".join(format_record(record)))
    if not matching:
        print_message("no matching audit records" if since or host else "no audit records yet")


def _parse_since(since: str) -> float:
    """Convert `--since` to Unix seconds, or 0 if it is empty. Raises InputError if it is invalid."""
    text = parse_time_option(since)
    if text.startswith("@"):
        return float(text[1:])
    return time.time() - float(text[1:-1]) if text else 0.0
