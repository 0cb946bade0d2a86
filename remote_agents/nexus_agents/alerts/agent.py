"""The main loop of nexus-alerts, which runs on every host.

Every host publishes its own facts and takes its turn at sending notifications. The managers also evaluate the rules
(see `evaluator`). When Consul has no leader, one host sends an alert directly (see `no_leader`).
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ..common.atomic_files import write_atomically
from ..common.consul import Consul, ConsulError, read_prefixes
from ..common.notify import log, notify, ping_watchdog
from ..common.runtime import Event, now, on_stop_signal, wall_time
from ..protocol import keys
from ..protocol.alerts import Condition, HostFacts, Incident, Notification, NotificationState
from ..protocol.codec import decode, encode, to_data, wire
from . import incidents, messages, no_leader, outbox
from .certificates import CertificateMonitor
from .cluster_state import AlertInputs
from .dispatcher import Dispatcher, deliver
from .evaluator import Evaluator
from .host_facts import collect_facts
from .silences import hosts_in_maintenance, mute_filter

POLL_INTERVAL = 3.0  # seconds
FACTS_INTERVAL = 30.0  # seconds between collections of this host's facts
FACTS_REFRESH_INTERVAL = 300.0  # seconds until unchanged facts are published again
SYSTEMD_UNRESPONSIVE_AFTER = 600.0  # seconds; high load does not explain a longer wait
START_GRACE = 90.0  # seconds after the agent starts, in which the local Consul or the whole cluster may be starting too
RETRY_DELAY = 60.0  # seconds between attempts to send a notification directly
_SYSTEMD_UNRESPONSIVE = "is not responding to the alert agent, so its units are not monitored; is dbus running?"
_MUTING_PREFIXES = (keys.SILENCES, keys.HOST_REQUESTS)


@dataclass(frozen=True, slots=True, kw_only=True)
class _LocalState:
    """The state that the agent stores on disk, for use while Consul has no leader."""

    incidents: Mapping[str, Incident] = field(default_factory=dict, metadata=wire(lenient=True, skip_invalid=True))
    joined: bool = False  # whether this host has ever seen a leader


class AlertAgent:
    """The alert agent of one host.

    Args:
        settings: The agent's settings, as written by the deploy.
        program: The command that runs the agents' program, used to start `sender` subprocesses.
    """

    def __init__(self, consul: Consul, settings: Mapping[str, Any], program: list[str]) -> None:
        self._consul, self._settings, self._program = consul, settings, program
        self._managers = [name for name, roles in settings["hosts"].items() if "manager" in roles]
        self._file = Path(settings["state"]) / "alone.json"
        self._local_state = self._load()
        self._dispatcher = Dispatcher(consul, settings, program)
        self._certificates = CertificateMonitor(consul, settings, program)
        is_manager = settings["host"] in self._managers
        self._evaluator = Evaluator(consul, settings, self._managers) if is_manager else None
        self._started = self._leader_seen_at = now()
        self._leader_seen_unix = wall_time()
        self._facts_collected_at = self._facts_published_at = self._tried_at = self._isolated_at = float("-inf")
        self._published_facts: HostFacts | None = None
        self._systemd_responded_at = now()
        self._muting_state = AlertInputs()  # the last known silences, drains and pauses
        self._unsent: Notification | None = None  # sent directly, and not yet accepted by every channel
        self._stopped = Event()

    def run(self) -> None:
        on_stop_signal(self._stopped.set)
        self._dispatcher.start()
        if self._evaluator:
            self._certificates.start()
        notify("READY=1")
        while not self._stopped.is_set():
            self.tick()
            self._stopped.wait(POLL_INTERVAL)
        log("stopped")

    def tick(self) -> None:
        """Run one iteration of the main loop."""
        if has_leader := self._has_leader():
            self._leader_seen_at, self._leader_seen_unix = now(), wall_time()
            with suppress(ConsulError):  # the unit's status reports the error
                self._sync_with_cluster()
        self._check_no_leader(has_leader)
        self._retry_unsent(has_leader)
        ping_watchdog(self._consul.connection_status.status())

    def _has_leader(self) -> bool:
        try:
            return bool(self._consul.get("/v1/status/leader")[1])
        except ConsulError:
            return False

    def _sync_with_cluster(self) -> None:
        values = read_prefixes(self._consul, keys.ALERT_OUTBOX, *_MUTING_PREFIXES, previous=self._muting_state.values)
        self._muting_state = AlertInputs(values)
        self._dispatcher.update(values)
        self._publish_facts()
        if self._evaluator:
            queued = {keys.ALERT_OUTBOX + name: message for name, message in values.all(keys.ALERT_OUTBOX).items()}
            self._evaluator.tick(queued, self._certificates.certificates)

    def _publish_facts(self) -> None:
        if now() - self._facts_collected_at < FACTS_INTERVAL:
            return
        self._facts_collected_at = now()
        self._members()  # the local Consul agent accepts the token during an outage only if it has cached it before
        facts = collect_facts(self._settings)
        if facts.failing_units is None:  # systemd did not respond, so assume that the known failures persist
            unresponsive = (
                {"systemd": _SYSTEMD_UNRESPONSIVE} if now() - self._systemd_responded_at > SYSTEMD_UNRESPONSIVE_AFTER else {}
            )
            known = self._published_facts.failing_units if self._published_facts else None
            facts = replace(facts, failing_units={**(known or {}), **unresponsive})
        else:
            self._systemd_responded_at = now()
        without_times = replace(facts, at=0.0, last_snapshot_at=None)
        if without_times != self._published_facts or now() - self._facts_published_at >= FACTS_REFRESH_INTERVAL:
            self._consul.put(f"/v1/kv/{keys.HOST_FACTS.of(self._settings['host'])}", to_data(facts))
            self._published_facts, self._facts_published_at = without_times, now()

    def _check_no_leader(self, has_leader: bool) -> None:
        """Send the no-leader alert when it is due. The host that sent it also sends its resolution."""
        if not self._local_state.joined:
            if has_leader:
                self._save(replace(self._local_state, joined=True))
            return  # the cluster is still being bootstrapped
        before = self._local_state.incidents
        if "no_primary" not in self._settings["rules"] or now() - self._started < START_GRACE or (has_leader and not before):
            return
        at, conditions = wall_time(), [] if has_leader else self._no_leader_conditions(now() - self._leader_seen_at)
        updated = incidents.update_incidents(before, conditions, lambda _: not has_leader, at)
        is_muted = mute_filter(self._muting_state, frozenset(), at)
        due = incidents.due_notification(updated, is_muted, [], self._settings["repeat"], at)
        if due and now() - self._tried_at >= RETRY_DELAY:
            updated = incidents.mark_notified(updated, due, at) if self._notify_directly(due, at) else updated
        if updated != before:
            self._save(replace(self._local_state, incidents=updated))

    def _no_leader_conditions(self, leaderless_for: float) -> list[Condition]:
        members = self._members()
        host, threshold = self._settings["host"], self._settings["rules"]["no_primary"]
        if no_leader.is_isolated(host, members):
            self._isolated_at = now()
        elif now() - self._isolated_at < threshold:  # it has just rejoined, and an election takes a few seconds
            return []
        delay = no_leader.send_delay(host, self._settings["order"], members)
        threshold += no_leader.maintenance_grace(
            self._managers, members, hosts_in_maintenance(self._muting_state, wall_time())
        )
        if delay is None or leaderless_for < threshold + delay:
            return []
        return [no_leader.no_leader_condition(host, self._managers, members, threshold + delay, self._leader_seen_unix)]

    def _members(self) -> dict[str, bool]:
        """Return whether each host is alive according to gossip. Empty if the local Consul agent is unreachable."""
        try:
            return {str(m["Name"]): m["Status"] == 1 for m in self._consul.get("/v1/agent/members")[1] or ()}
        except ConsulError:
            return {}

    def _notify_directly(self, due: incidents.DueIncidents, at: float) -> bool:
        """Send a notification without using the outbox. Return whether any channel accepted it."""
        host = self._settings["host"]
        message = replace(messages.format_message(self._settings["cluster"], due, host, at), id=f"{host}-{at:.0f}")
        delivered = self._send(outbox.new_message(message, list(self._settings["channels"]), host, at))
        log(f"{message.title}: sent directly" if delivered else "could not send the notification to any channel")
        return delivered

    def _send(self, message: Notification) -> bool:
        """Send `message` to its pending channels. Return whether any channel has accepted it so far."""
        self._tried_at = now()
        attempted = outbox.record_attempt(
            message, self._settings["host"], deliver(self._program, self._settings, message), wall_time()
        )
        self._unsent = attempted if attempted.sent and attempted.pending_channels else None
        return bool(attempted.sent)

    def _retry_unsent(self, has_leader: bool) -> None:
        """Retry the failed channels while the message is still accurate. Once there is a leader, move it to the outbox."""
        message = self._unsent
        if message is None or has_leader != (message.state is NotificationState.RESOLVED):
            return
        if has_leader:
            with suppress(ConsulError):
                self._consul.put(f"/v1/kv/{keys.ALERT_OUTBOX}{message.id}?cas=0", to_data(message))
                self._unsent = None
        elif now() - self._tried_at >= outbox.RETRY_ROUND_DELAY:
            self._send(message)

    def _load(self) -> _LocalState:
        try:
            return decode(_LocalState, self._file.read_bytes())
        except (OSError, ValueError):
            return _LocalState()

    def _save(self, state: _LocalState) -> None:
        self._local_state = state
        with suppress(OSError):  # a full disk must not prevent alerts
            write_atomically(self._file, encode(state).decode(), 0o600)


def main(settings: Mapping[str, Any], token: str) -> int:
    """Run the agent until it is stopped, and return the exit code."""
    AlertAgent(Consul(token), settings, settings.get("program") or [sys.executable, "-I", sys.argv[0]]).run()
    return 0
