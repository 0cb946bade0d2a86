"""Observe the local member, and request the repairs that Patroni leaves to an operator."""

from __future__ import annotations

import math
import os
import subprocess
import time
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import psycopg2
from member_etcd import claim_handover, has_joined, read_config, request, update_config
from member_handover import HANDOVER_INTERVAL, MIN_FREE, REPORT_AFTER, Defect, Symptoms, free_bytes
from member_settings import (
    ADMIN,
    DATA,
    GENERATION,
    NAME,
    PASSWORD,
    PATRONI_PORT,
    PEERS,
    SCOPE,
    SHARED_NAMES,
    SHARED_PARAMETERS,
    SOCKETS,
    STATUS_PORT,
    VOLUME,
)

INTERVAL = 1.0  # seconds between observations, and between test commits
MAX_AGE = 5.0  # seconds for which either counts
MAX_LAG = 16 << 20  # bytes that a ready standby may have yet to replay
STUCK_AFTER = 15.0  # seconds without streaming or progress
RECOVERY_STUCK_AFTER = 180.0  # seconds of recovery, if it started before the leader's oldest log
REPAIR_INTERVAL = 60.0  # seconds between restarts or new copies
PROBE_INTERVAL = 2.0  # seconds between new connections
INSPECT_INTERVAL = 8.0  # seconds between logins as the owner

_RECOVERING = "PostgreSQL is starting or recovering"
_COPYING_AGAIN = "copying the data again: the leader no longer has the log that this copy lacks"
_STANDBYS = """SELECT application_name, sync_state = 'sync', greatest(0, pg_current_wal_lsn() - replay_lsn)::bigint
    FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn IS NOT NULL"""
_OLDEST_SEGMENT = """SELECT min(substr(name, 9)), pg_size_bytes(current_setting('wal_segment_size'))
    FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'"""
_DROP_LOST_SLOTS = """SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
    WHERE wal_status = 'lost' AND slot_type = 'physical' AND NOT active"""


@dataclass(frozen=True)
class Status:
    """The operator's `MemberStatus`, and what other members need to know."""

    generation: int = GENERATION
    role: str = "waiting"
    is_ready: bool = False
    is_writable: bool = False
    is_paused: bool = False
    timeline: int = 0
    position: int = 0
    standbys: list[dict[str, Any]] = field(default_factory=list)
    note: str = ""
    oldest_position: int = 0  # from which the leader can still stream
    needs_restart: bool = False
    free: int = field(default_factory=lambda: free_bytes(VOLUME))
    parameters: dict[str, str] = field(default_factory=SHARED_PARAMETERS.copy)


def _connect() -> psycopg2.extensions.connection:
    options = "-c search_path=pg_catalog -c statement_timeout=0 -c log_statement=none -c log_min_duration_statement=-1"
    connection = psycopg2.connect(
        host=SOCKETS, user=ADMIN, password=PASSWORD, dbname="postgres", connect_timeout=3, options=options
    )
    connection.autocommit = True
    return connection


def _patroni(path: str, body: dict[str, Any] | None = None, timeout: float = 2) -> dict[str, Any]:
    return request("127.0.0.1", PATRONI_PORT, path, body, timeout=timeout, login=True)


def _members_by_role() -> dict[str, str]:
    """Any member's Patroni can answer. The local one needs a new thread for that, which the container may not get."""
    for host in ("127.0.0.1", *PEERS):
        with suppress(OSError):
            cluster = request(host, PATRONI_PORT, "/cluster")
            if cluster.get("scope", SCOPE) == SCOPE:
                return {member["role"]: member["name"] for member in cluster["members"]}
    raise OSError("no member's Patroni responds")


def _peer_status(name: str) -> Status:
    known = Status.__dataclass_fields__  # the peer may have a newer image
    return Status(**{key: value for key, value in request(name, STATUS_PORT, "/status").items() if key in known})


def _responding_peers() -> dict[str, Status]:
    statuses = {}
    for name in PEERS:
        with suppress(OSError):
            statuses[name] = _peer_status(name)
    return statuses


def has_other_leader() -> bool:
    """Return whether another member takes writes."""
    return any(status.is_writable for status in _responding_peers().values())


def has_been_replaced() -> bool:
    """Return whether another member takes writes, or leads and can commit only once this one is its standby."""
    peers = _responding_peers().values()
    return any(peer.is_writable or (peer.role == "leader" and len(peers) < len(PEERS)) for peer in peers)


def _answers_new_connection() -> bool:
    """A refused login and "too many clients" are answers. pg_isready exits with 2 after a timeout or a failed fork."""
    program = f"/usr/lib/postgresql/{os.environ['NEXUS_PG_VERSION']}/bin/pg_isready"  # without Debian's wrapper in Perl
    options = ["--quiet", "--host=127.0.0.1", f"--username={ADMIN}", "--dbname=postgres", "--timeout=4"]
    try:
        return subprocess.call([program if os.path.exists(program) else "pg_isready", *options]) != 2
    except OSError:  # the container has reached its limit of processes
        return False


def _copied_bytes() -> int:
    with suppress(OSError):  # Patroni deletes a failed copy
        return sum(path.stat().st_size for path in DATA.glob("base/*/*"))
    return 0


def _control_position(*keys: str) -> int:
    """Return the highest of these locations in the control file, in bytes, or 0 if it cannot be read."""
    result = subprocess.run(["pg_controldata", DATA], env={**os.environ, "LC_ALL": "C"}, capture_output=True, check=False)
    lines = (line.partition(":") for line in result.stdout.decode().splitlines())
    locations = (value.split("/") for key, _, value in lines if key in keys)
    return max(((int(high, 16) << 32) + int(low, 16) for high, low in locations), default=0)


def _revoke_shrink() -> None:
    """Delete the seed of an abandoned shrink. This copy can become stale again, so it must not run as a single server."""
    with suppress(OSError):
        if (seed := VOLUME / ".nexus-seed").read_bytes() == b"single\n":
            seed.unlink()


def stopped_status(note: str) -> Status:
    """Describe a member whose PostgreSQL does not respond. Only a complete copy has a position."""
    if not has_joined() or (DATA / "backup_label").exists():
        return Status(note=note)
    return Status(
        note=note,
        timeline=max((int(path.name[:8], 16) for path in DATA.glob("pg_wal/" + "[0-9A-F]" * 24)), default=0),
        position=_control_position("Latest checkpoint location", "Minimum recovery ending location"),
    )


class Monitor:
    """The latest observation. Each `*_forever` method needs a thread, because a commit or a connection can block.

    Attributes:
        remark: The output of `server.sh inspect`.
        handover: The defect because of which this member must stop.
    """

    def __init__(self) -> None:
        self._status = Status(note="it is starting")
        self._observed_at = self._progress_at = time.monotonic()
        self.ready_at = self._committed_at = self._repaired_at = -math.inf
        self._connection: psycopg2.extensions.connection | None = None
        self._symptoms, self.remark = Symptoms(), ""
        self.handover: Defect | None = None

    @property
    def status(self) -> Status:
        if self._status.is_ready and time.monotonic() - self._observed_at > MAX_AGE:
            return replace(self._status, is_ready=False, is_writable=False, note="PostgreSQL or Patroni does not respond")
        return self._status

    def report(self, status: Status) -> None:
        """Store an observation, and log it if the role or the problem has changed."""
        if status.role == "waiting" and status.free < MIN_FREE:
            status = replace(status, note=Defect.DISK_FULL.value)
        if (status.role, status.note) != (self._status.role, self._status.note):
            print(f"{status.role}: {status.note or 'ready'}", flush=True)
        self._observed_at = time.monotonic()
        if status.is_ready:
            self.ready_at = self._observed_at
        if status.is_ready and not (status.is_paused and status.role == "leader"):
            _revoke_shrink()
        if status.is_ready or (status.position, status.note) != (self._status.position, self._status.note):
            self._progress_at = self._observed_at
        self._status = status

    def commit_forever(self) -> None:
        """While this member leads, commit a record that changes no table, but waits for the synchronous standby."""
        while True:
            time.sleep(INTERVAL / 5)
            if self._status.role != "waiting":  # a standby connects too, because clients may fill a new leader at once
                with suppress(psycopg2.Error), closing(_connect()) as connection:
                    while True:
                        while self._status.role != "leader":
                            time.sleep(INTERVAL / 5)
                        connection.cursor().execute("SELECT pg_logical_emit_message(true, 'nexus', '')")
                        self._committed_at = time.monotonic()
                        time.sleep(INTERVAL)
                self._committed_at = -math.inf

    def probe_forever(self) -> None:
        """Compare new connections with an existing session, and hand over if only another member can serve."""
        newest = None
        while not self.handover:
            started_at = time.monotonic()
            time.sleep(PROBE_INTERVAL)
            if self._status.role == "waiting" and not self._symptoms.hung:
                self._symptoms = Symptoms()
                if free_bytes(VOLUME) < MIN_FREE and has_other_leader():  # it has crashed, and cannot rejoin without space
                    self.handover = Defect.DISK_FULL
                continue
            has_connected, queried_at = _answers_new_connection(), time.monotonic()
            try:
                # In a flood of connections, those of other clients can succeed while this one times out.
                [(started,)] = self._query("SELECT max(backend_start) FROM pg_stat_activity")
                has_connected, newest = has_connected or not newest or started > newest, started
            except psycopg2.Error:
                queried_at = -math.inf
            now = time.monotonic()
            self._symptoms = self._symptoms.after(
                min(now - started_at, REPORT_AFTER - 1),  # the host may have been frozen
                has_connected=has_connected,
                query_seconds=now - queried_at,
                free=free_bytes(VOLUME),
            )
            with suppress(OSError):
                if self._symptoms.defect and self._has_successor() and claim_handover(HANDOVER_INTERVAL):
                    self.handover = self._symptoms.defect

    def _has_successor(self) -> bool:
        roles = _members_by_role()
        if roles.get("leader") != NAME or "sync_standby" not in roles or read_config().get("pause"):
            return False
        ready = {name: status for name, status in _responding_peers().items() if status.is_ready}
        standby = ready.get(roles["sync_standby"])
        return standby is not None and self._symptoms.justify_handover(standby.free, is_third_ready=len(ready) == len(PEERS))

    def inspect_forever(self) -> None:
        """Look for the problems that are only reported. No client connects to a standby."""
        argv = ["timeout", "15", "bash", str(Path(__file__).with_name("server.sh")), "inspect"]
        while True:
            time.sleep(INSPECT_INTERVAL)
            with suppress(OSError):
                output = subprocess.run(argv, capture_output=True, check=False).stdout if self._status.is_ready else b""
                line = " ".join(output.decode("ascii", "ignore").split())
                self.remark = line if self._status.role == "leader" or line.startswith("unsafe") else ""

    def observe_forever(self) -> None:
        """Update the status, and repair."""
        while True:
            with suppress(OSError):
                self.report(self._observe())
                self._restart_for_parameters()
            time.sleep(INTERVAL)

    def _query(self, sql: str) -> list[Any]:
        if self._connection is None or self._connection.closed:
            self._connection = _connect()
        with self._connection.cursor() as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall())

    def _observe(self) -> Status:
        try:
            own = _patroni("/patroni")
        except OSError:
            return self._observe_without_patroni()
        if own["state"] != "running" or "xlog" not in own:
            return replace(self._observe_stopped(own["state"]), is_paused=own.get("pause", False))
        status = Status(
            is_paused=own.get("pause", False),
            timeline=own.get("timeline") or stopped_status("").timeline,
            position=max(own["xlog"].get(key) or 0 for key in ("location", "received_location", "replayed_location")),
            needs_restart=not SHARED_NAMES.isdisjoint(own.get("pending_restart_reason", ())),
        )
        try:
            config = read_config()
            roles = _members_by_role()
        except OSError:
            return replace(status, note="it is waiting for a quorum")
        if "leader" not in roles or (roles["leader"] == NAME) == (own["role"] == "replica"):
            return replace(status, note="it is waiting for the election of a leader")
        try:
            if roles["leader"] == NAME:
                if "sync_standby" in roles and "synchronous_mode_strict" not in config:
                    update_config(lambda current: {**current, "synchronous_mode_strict": True})
                return self._observe_leader(status)
            can_fail_over = "synchronous_mode_strict" in config and (
                "sync_standby" in roles or not config.get("synchronous_mode")
            )
            return self._observe_standby(status, _peer_status(roles["leader"]), can_fail_over=can_fail_over)
        except (OSError, psycopg2.Error):
            return replace(status, note="the leader does not respond")

    def _observe_without_patroni(self) -> Status:
        """A leader that cannot start a thread still streams. Its standbys must stay ready, so that one can take over."""
        note = "Patroni does not respond"
        with suppress(OSError, psycopg2.Error):
            if self._status.role == "leader" and _members_by_role().get("leader") == NAME:
                leader = self._observe_leader(self._status)
                return replace(leader, is_ready=False, is_writable=False, note=leader.note or note)
        return stopped_status(note)

    def _observe_stopped(self, state: str) -> Status:
        if state == "creating replica":
            return Status(note=f"it is copying the leader's data ({_copied_bytes() / 1e9:.0f} GB)")
        if not (DATA / "PG_VERSION").exists():
            return Status(note="it is waiting for a leader to copy from")
        if state != "starting":
            return stopped_status(f"PostgreSQL: {state}")
        # After pg_rewind, recovery would wait forever for log that the leader no longer has.
        is_stuck = self._status.note == _RECOVERING and time.monotonic() - self._progress_at > RECOVERY_STUCK_AFTER
        for name in PEERS if is_stuck else ():
            with suppress(OSError):
                if _peer_status(name).oldest_position > _control_position("Latest checkpoint's REDO location"):
                    self._repair("/reinitialize", _COPYING_AGAIN)
        return Status(note=_RECOVERING)

    def _observe_leader(self, status: Status) -> Status:
        self._query(_DROP_LOST_SLOTS)  # Patroni creates them again
        [(segment, size)] = self._query(_OLDEST_SEGMENT)
        rows = sorted(row for row in self._query(_STANDBYS) if row[0] in PEERS)
        is_read_only = self._query("SHOW default_transaction_read_only") == [("on",)]
        commits = time.monotonic() - self._committed_at < MAX_AGE and not is_read_only
        note = "" if commits else "it does not commit" if rows else "commits are waiting for a standby"
        if self._symptoms.defect is Defect.HUNG:  # with a full disk, clients can still read and delete
            note = Defect.HUNG.value
        return replace(
            status,
            role="leader",
            is_ready=not note,
            is_writable=not note,
            standbys=[{"name": name, "is_synchronous": is_synchronous, "lag": lag} for name, is_synchronous, lag in rows],
            oldest_position=(int(segment[:8], 16) << 32) + int(segment[8:], 16) * size,
            note=note,
        )

    def _observe_standby(self, status: Status, leader: Status, *, can_fail_over: bool) -> Status:
        lag = next((standby["lag"] for standby in leader.standbys if standby["name"] == NAME), None)
        if defect := self._symptoms.defect:
            note = defect.value
        elif lag is None:
            note = "it is not streaming from the leader"
            if status.position < leader.oldest_position and time.monotonic() - self._progress_at > STUCK_AFTER:
                self._repair("/reinitialize", _COPYING_AGAIN)
        elif lag > MAX_LAG:
            note = "it is catching up"
        else:
            note = "" if can_fail_over else "the leader is choosing a synchronous standby"
        return replace(status, role="standby", is_ready=not note, note=note)

    def _restart_for_parameters(self) -> None:
        """A standby cannot have a lower limit than its leader, so a rolling update alone never lowers one."""
        if self._status.needs_restart:
            members = {NAME: self._status, **{name: _peer_status(name) for name in PEERS}}
            is_settled = all(other.is_ready and other.parameters == SHARED_PARAMETERS for other in members.values())
            _, first = min((other.role != "leader", name) for name, other in members.items() if other.needs_restart)
            if is_settled and first == NAME:
                self._repair("/restart", "restarting PostgreSQL to apply its parameters")

    def _repair(self, path: str, note: str) -> None:
        if time.monotonic() - self._repaired_at > REPAIR_INTERVAL:
            self._repaired_at, self.ready_at = time.monotonic(), -math.inf
            self.report(replace(self._status, is_ready=False, is_writable=False, note=note))
            _patroni(path, {}, timeout=REPAIR_INTERVAL)
