"""Run one scheduled drill on the primary's host and record the result.

A timer on each manager starts this program. No operator is connected, so it injects only faults that this host can apply
to itself and revert automatically, one at a time, and only while the cluster is completely healthy. The result is stored
in Consul in the same format as that of a manual drill.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ..common.consul import Consul, ConsulError, KvSnapshot, encode_value
from ..common.notify import log
from ..common.runtime import now, on_stop_signal, sleep, wall_time
from ..protocol import keys, monitoring
from ..protocol.codec import to_data, try_from_data
from ..protocol.drills import SCHEDULED_FAULTS, DrillRun, ScheduledFault, Verdict, compare_to_limit, guarantee_for
from ..protocol.timing import configured_profile
from .preconditions import choose_target_instance, find_blockers, find_problems, has_healthy_standby
from .scripts import HostScripts, ScriptError

COOLDOWN = 6 * 3600.0  # minimum seconds between drills; after a failover, the new primary's timer may still be due
POLL_INTERVAL = 0.25  # seconds
SETTLE_TIMEOUT = 120.0  # seconds for the cluster to become healthy after the fault is reverted
SAVE_TIMEOUT = 240.0  # seconds to keep retrying to save the result; systemd allows 600 for the whole drill
MAX_RECORDS = 50
KV_PREFIXES = (
    keys.PRIMARY_LOCK,
    keys.EPOCH,
    keys.DESIRED_SERVICES,
    keys.ASSIGNMENTS,
    keys.REPORTS,
    keys.STALE_REPORTS,
    keys.REPLICA_COUNTS,
    keys.BLOCKED_SERVICES,
    keys.RELEASES,
    keys.ROLLOUTS,
    keys.HOST_REQUESTS,
    keys.VOLUMES,
    keys.DRILL_HOLD,
    keys.DRILL_RUNS,
    keys.DRIFT_REPORTS,
    keys.ALERT_STATE,
)


def main(settings: Mapping[str, Any], token: str) -> int:
    """Run one drill if possible, and log the outcome. `settings` has "cluster", "host" and "only" (the allowed faults)."""
    drill = ScheduledDrill(Consul(token), HostScripts(secrets.token_hex(6)), settings)
    on_stop_signal(drill.stop)
    try:
        log(drill.run())
    except (ConsulError, ScriptError) as error:
        log(f"drill skipped: {error}")
    return 0


class ScheduledDrill:
    """One run of a scheduled drill."""

    def __init__(self, consul: Consul, scripts: HostScripts, settings: Mapping[str, Any]) -> None:
        self._consul, self._scripts = consul, scripts
        self._host, self._cluster, self._only = settings["host"], settings["cluster"], settings["only"]
        self._timing = configured_profile(settings)
        self._stopping = False
        self._values = KvSnapshot()

    def stop(self) -> None:
        """Revert the fault as soon as possible and abort the drill."""
        self._stopping = True

    def run(self) -> str:
        """Run the drill if this host is the primary and nothing blocks it. Return a summary for the journal.

        Raises:
            ConsulError: The cluster state could not be read, or the result could not be saved.
            ScriptError: The cluster is locked, or a script failed.
        """
        primary = self._read_cluster()[2]
        if primary != self._host:
            return f"drill skipped: it runs on the primary, {primary}" if primary else "drill skipped: there is no primary"
        self._scripts.lock(f"{self._host} (scheduled)", "a drill")
        try:
            outcome = self._run_locked()
        finally:
            self._scripts.unlock()
        if isinstance(outcome, str):
            return outcome
        self._save_with_retries(outcome)
        return f"{outcome.verdict}: {outcome.drill} on {outcome.target}: {outcome.why}"

    def _run_locked(self) -> str | DrillRun:
        """Return the drill's result, or the reason why it was skipped."""
        values, checks, _ = self._read_cluster()
        if reasons := list(dict.fromkeys((*self._scripts.leftover_faults(), *find_blockers(values, checks, wall_time())))):
            return f"drill skipped: {'; '.join(reasons[:5])}"
        name, instance = self._choose_fault(values, has_healthy_standby(checks, self._host))
        if name is None:
            return f"drill skipped: no other manager could take over, and no service on {self._host} has a second instance"
        if not self._claim_turn(name):
            return "drill skipped: another one ran within the last 6 hours, or drills were just put on hold"
        return self._run_fault(name, SCHEDULED_FAULTS[name], instance, values)

    def _read_cluster(self) -> tuple[KvSnapshot, Sequence[Mapping[str, Any]], str | None]:
        """Return the KV values, the health checks and the primary's host, using consistent reads."""
        trees = [{"KV": {"Verb": "get-tree", "Key": prefix}} for prefix in KV_PREFIXES]
        entries = [result["KV"] for result in self._consul.put("/v1/txn?consistent", trees, timeout=10)["Results"] or ()]
        _, checks = self._consul.get("/v1/health/state/any?consistent", timeout=10)
        self._values = KvSnapshot(entries, self._values)
        holder = self._values.primary()
        return self._values, checks or (), holder.host if holder else None

    def _choose_fault(self, values: KvSnapshot, has_standby: bool) -> tuple[str | None, str | None]:
        """Return the least recently run fault that would cause no outage now, and its target instance, if any."""
        last = {name: "" for name in self._only if name in SCHEDULED_FAULTS}
        for key, run in values.below(DrillRun, keys.DRILL_RUNS).items():
            if run.drill in last:
                last[run.drill] = key
        instance = choose_target_instance(self._host, values)
        eligible = [name for name in last if (instance if SCHEDULED_FAULTS[name].on_service else has_standby)]
        chosen = min(eligible, key=lambda name: last[name], default=None)
        return chosen, instance if chosen and SCHEDULED_FAULTS[chosen].on_service else None

    def _claim_turn(self, name: str) -> bool:
        """Try to claim this drill with a check-and-set write, so that a new primary does not run another one."""
        index, stored = self._consul.read(keys.LAST_SCHEDULED_DRILL, consistent=True)
        previous = try_from_data(monitoring.ScheduledDrill, stored)
        if previous and abs(wall_time() - previous.at) < COOLDOWN:
            return False
        value = encode_value(to_data(monitoring.ScheduledDrill(at=round(wall_time()), host=self._host, drill=name)))
        hold = {"Verb": "check-not-exists", "Key": keys.DRILL_HOLD}
        try:
            self._consul.transact([hold, {"Verb": "cas", "Key": keys.LAST_SCHEDULED_DRILL, "Value": value, "Index": index}])
        except ConsulError as error:
            if error.code != 409:
                raise
            return False
        return True

    def _run_fault(self, name: str, fault: ScheduledFault, instance: str | None, before: KvSnapshot) -> DrillRun:
        """Inject the fault and measure the recovery. Once armed, it is always reverted, here or by the host's timer."""
        fault = replace(fault, guarantee=guarantee_for(name, fault.guarantee, self._timing))
        unit = keys.unit_name(instance) if instance else ""
        pid, started, started_unix = self._scripts.main_pid(unit) if unit else "", now(), wall_time()
        self._scripts.arm(name, fault.ttl, *([instance] if instance else []))
        fault_at, recovered, interruption = now(), None, ""
        try:
            if not self._stopping:  # the host may be shutting down, or a deploy may be updating the unit
                self._scripts.inject()
            while (
                recovered is None
                and not self._stopping
                and now() - fault_at < max(30.0, 3 * (fault.guarantee.recover_s or 0))
            ):
                sleep(POLL_INTERVAL)
                if self._has_recovered(unit, pid, before):
                    recovered = round(now() - fault_at, 2)
        except ScriptError as error:  # the fault may have taken effect anyway
            interruption = f"The drill was interrupted: {error}."
        finally:
            undo_error = self._undo()
        healed_at = now()
        problem = undo_error or self._wait_until_healthy()
        verdict: Verdict
        verdict, reason = (
            ("ABORTED", interruption) if interruption and not problem else self._verdict(fault, recovered, problem)
        )
        return DrillRun(
            drill=name,
            verdict=verdict,
            why=reason,
            began=started_unix,
            cluster=self._cluster,
            target=f"{instance} on {self._host}" if instance else f"{self._host}, the primary",
            hosts=(self._host,),
            promise=fault.guarantee,
            recovered_s=recovered,
            error_s=2 * POLL_INTERVAL,
            ttl_s=float(fault.ttl),
            fault_at_s=round(fault_at - started, 2),
            healed_at_s=round(healed_at - started, 2),
            undo_failed=bool(undo_error),
        )

    def _verdict(self, fault: ScheduledFault, recovered: float | None, problem: str) -> tuple[Verdict, str]:
        """Return the verdict and its reason. As in a manual drill, a recovery that was never observed is a failure."""
        if problem:
            return "FAIL", f"{problem[:1].upper()}{problem[1:]}."
        if self._stopping:
            return "ABORTED", "The drill's unit was stopped."
        if recovered is None:
            return "FAIL", f"Never recovered, expected within {fault.guarantee.recover_s:g} s."
        met = compare_to_limit(recovered, fault.guarantee.recover_s, 2 * POLL_INTERVAL) != "broken"
        return (
            "PASS" if met else "FAIL",
            f"Recovered after {recovered:.2f} s, expected within {fault.guarantee.recover_s:g} s.",
        )

    def _has_recovered(self, unit: str, pid: str, before: KvSnapshot) -> bool:
        """Return whether the cluster is healthy and `unit` has a new process or, without a unit, a new epoch has begun."""
        try:
            values, checks, primary = self._read_cluster()
        except ConsulError:
            return False
        if unit:
            if self._scripts.main_pid(unit) in ("", pid):
                return False
        elif primary is None or (values.get(int, keys.EPOCH) or 0) <= (before.get(int, keys.EPOCH) or 0):
            return False
        return not any(find_problems(values, checks, "" if unit else self._host))

    def _undo(self) -> str:
        """Revert the fault. Return the error, or "" on success. After a failure, the host's timer tries again."""
        reason = ""
        for _ in range(3):
            try:
                self._scripts.revert()
            except ScriptError as error:
                reason = f"the undo failed: {error}"
                sleep(1.0)
            else:
                return ""
        return reason

    def _wait_until_healthy(self) -> str:
        """Wait until the cluster is healthy. Return the remaining problems after a timeout, otherwise ""."""
        deadline, problems = now() + SETTLE_TIMEOUT, ["the cluster state could not be read"]
        while problems and not self._stopping and now() < deadline:
            with suppress(ConsulError):
                values, checks, primary = self._read_cluster()
                problems = [*find_problems(values, checks), *([] if primary else ["there is no primary"])]
            if problems:
                sleep(POLL_INTERVAL)
        if self._stopping or not problems:
            return ""
        return f"still unhealthy {SETTLE_TIMEOUT:.0f} s after the fault was reverted: {'; '.join(problems[:5])}"

    def _save_with_retries(self, record: DrillRun) -> None:
        """Save the result, which matters most if the drill has broken Consul. The cluster lock is already released."""
        deadline = now() + SAVE_TIMEOUT
        while True:
            try:
                return self._write(record)
            except ConsulError:
                if self._stopping or now() > deadline:
                    raise
            sleep(4 * POLL_INTERVAL)

    def _write(self, record: DrillRun) -> None:
        """Store the result and delete the oldest ones beyond `MAX_RECORDS`."""
        key = f"{keys.DRILL_RUNS}{round(record.began):011d}"
        _, stored = self._consul.get(f"/v1/kv/{keys.DRILL_RUNS}?keys")
        old = sorted(stored or ())[: -MAX_RECORDS + 1]
        operations = [{"Verb": "delete", "Key": old_key} for old_key in old[:60]]
        self._consul.transact([*operations, {"Verb": "set", "Key": key, "Value": encode_value(to_data(record))}])
