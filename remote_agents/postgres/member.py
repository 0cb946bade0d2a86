"""Run etcd and Patroni for one member, and serve its status. server.sh has prepared the volume.

Usage: member.py run|isolated

Patroni elects the leader and PostgreSQL replicates. This program only starts them in order, and stops them in reverse.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any, cast

import member_etcd as etcd
from member_handover import START_FREE, Defect, free_bytes
from member_monitor import Monitor, has_been_replaced, has_other_leader, stopped_status
from member_settings import (
    DATA,
    GENERATION,
    INITIAL_SHARED_CONFIG,
    SHARED_PARAMETERS,
    STATUS_PORT,
    VOLUME,
    WAL_KEEP_MB,
    patroni_config,
)

# Seconds for which a member stays ready. A handover interrupts all members, and an unready one may be restarted.
READY_GRACE = 12.0
POLL_INTERVAL = 0.3  # seconds
HANDOVER_STEP_TIMEOUT = 10.0  # seconds

monitor, stopping = Monitor(), threading.Event()


class StatusHandler(BaseHTTPRequestHandler):
    """Answers the worker's check, the proxies, the operator and the other members."""

    timeout = 5

    def do_GET(self) -> None:
        status = monitor.status
        passes = {
            "/status": True,
            "/ready": time.monotonic() - monitor.ready_at < READY_GRACE and not stopping.is_set(),
            f"/writable/{GENERATION}": status.is_writable,
        }
        self.respond(passes.get(self.path, False), json.dumps(asdict(status)), status.note or monitor.remark)

    def do_POST(self) -> None:
        self.rfile.read(len("{}"))
        try:
            self.respond(True, json.dumps(etcd.answer_peer(self.path, self.headers.get("Authorization", ""))))
        except OSError as error:
            self.respond(False, str(error))

    def respond(self, is_ok: bool, body: str = "", reason: str = "") -> None:
        with suppress(ConnectionError):
            self.send_response_only(200 if is_ok else 503, reason or None)
            self.send_header("Content-Length", str(len(body.encode())))
            if monitor.status.is_writable:
                self.send_header("Nexus-Role", "leader")  # for load balancers, through the worker's check
            self.end_headers()
            self.wfile.write(body.encode())


class IsolatedHandler(StatusHandler):
    """Answers the check of a restore's isolated copy, which is a single server."""

    def do_GET(self) -> None:
        self.respond(subprocess.call(["pg_isready", "--quiet", "--host=127.0.0.1"]) == 0)


class Server(ThreadingTCPServer):
    """Unlike HTTPServer, it does not wait for DNS when it starts."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = 64

    def process_request(self, request: Any, client_address: Any) -> None:
        """Answer also if the container has reached its limit of processes."""
        try:
            super().process_request(request, client_address)
        except RuntimeError:
            self.process_request_thread(request, client_address)


def _start_thread(target: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread


def _pause(children: list[subprocess.Popen[bytes]]) -> None:
    """Wait briefly. Raises SystemExit after a stop signal, or if a program has exited."""
    time.sleep(POLL_INTERVAL)
    if stopping.is_set():
        sys.exit(0)
    for child in children:
        if child.poll() is not None:
            sys.exit(f"error: {cast(list[str], child.args)[0]} exited with code {child.returncode}")


def _retry(step: Callable[[], None], note: str, children: list[subprocess.Popen[bytes]]) -> None:
    monitor.report(stopped_status(note))
    logged = set()
    while True:
        try:
            return step()
        except OSError as error:
            if str(error) not in logged:
                logged.add(str(error))
                print(f"{note} ({error})", flush=True)
        _pause(children)


def _share_parameters() -> None:
    """Store changed parameters. A member that restarts in its old version must not undo those of an update."""

    def change(config: dict[str, Any]) -> dict[str, Any]:
        config = config or INITIAL_SHARED_CONFIG
        stored = config["postgresql"].get("parameters", {}).get("wal_keep_size")  # the operator's would be a string
        smallest = min(WAL_KEEP_MB, stored) if isinstance(stored, int) else WAL_KEEP_MB
        parameters = {"wal_keep_size": smallest, **SHARED_PARAMETERS}
        return {**config, "postgresql": {**config["postgresql"], "parameters": parameters}}

    record, own = etcd.DIRECTORY / "parameters.json", {"wal_keep_size": WAL_KEEP_MB, **SHARED_PARAMETERS}
    if not (etcd.read_config() and record.exists() and json.loads(record.read_text()) == own):
        etcd.update_config(change)
        etcd.write_file(record, json.dumps(own))


def _set_aside_partial_copy() -> None:
    """pg_basebackup writes pg_control last, and Patroni does not resume an interrupted copy."""
    if DATA.exists() and not (DATA / "global/pg_control").exists():
        partial = DATA.with_name("stale-partial")
        shutil.rmtree(partial, ignore_errors=True)
        DATA.rename(partial)


def _require_space() -> None:
    """A rewind would fail on a full disk, and Patroni would then delete the data. Without a leader, this copy is needed."""
    if free_bytes(VOLUME) < START_FREE and has_other_leader():
        raise OSError("it rejoins once there is free space")


def _kill_postgres() -> None:
    """Kill every process, because a hung postmaster does not stop its children."""
    for file in Path("/proc").glob("[0-9]*/comm"):
        with suppress(OSError):
            if file.read_bytes() == b"postgres\n":
                os.kill(int(file.parent.name), signal.SIGKILL)


def _hand_over(patroni: subprocess.Popen[bytes], defect: Defect) -> None:
    """Stop Patroni, which releases the leader key once PostgreSQL is down. etcd stays for the election."""
    patroni.terminate()
    with suppress(subprocess.TimeoutExpired):
        patroni.wait(1 if defect is Defect.HUNG else HANDOVER_STEP_TIMEOUT)
    _kill_postgres()
    with suppress(subprocess.TimeoutExpired):
        patroni.wait(HANDOVER_STEP_TIMEOUT)
    patroni.kill()
    _kill_postgres()  # Patroni may have started it again
    deadline = time.monotonic() + 3 * HANDOVER_STEP_TIMEOUT
    while time.monotonic() < deadline and not has_been_replaced():
        _pause([])
    sys.exit(f"error: this member has stopped, because {defect.value}")


def _supervise(children: list[subprocess.Popen[bytes]]) -> None:
    if free_bytes(VOLUME) < START_FREE:
        shutil.rmtree(DATA / "base/pgsql_tmp", ignore_errors=True)  # as PostgreSQL would when it starts
        _retry(_require_space, Defect.DISK_FULL.value, children)
    if not etcd.has_joined():
        _retry(etcd.join, "it is waiting for a quorum to admit it", children)
    _set_aside_partial_copy()
    arch = {"ETCD_UNSUPPORTED_ARCH": "arm64"} if os.uname().machine == "aarch64" else {}  # for Debian 12's etcd
    children.append(subprocess.Popen(etcd.command(), env={"PATH": os.environ["PATH"], **arch}))
    _retry(etcd.become_voter, "it is waiting for a quorum", children)
    _retry(_share_parameters, "it is waiting for a quorum", children)
    config = Path(os.environ["PATRONICTL_CONFIG_FILE"])
    config.write_text(json.dumps(patroni_config()))
    children.append(subprocess.Popen(["/usr/local/bin/patroni", config]))  # member_patroni.py
    loops = (monitor.observe_forever, monitor.commit_forever, monitor.probe_forever, monitor.inspect_forever)
    threads = list(map(_start_thread, loops))
    while all(thread.is_alive() for thread in threads):
        _pause(children)
    if monitor.handover:
        _hand_over(children[-1], monitor.handover)
    sys.exit("error: the member's monitor has failed")


def _stop(children: list[subprocess.Popen[bytes]]) -> None:
    """Stop Patroni first, because a leader needs etcd to hand over."""
    stopping.set()
    if children and children[0].poll() is not None:  # a restart is faster than Patroni's attempts to reach it
        etcd.forget_invalid_admission()
        for patroni in children[1:]:
            patroni.kill()
    for child in reversed(children):
        child.terminate()
        child.wait()
        if (DATA / "postmaster.pid").exists():  # Patroni was paused or killed
            subprocess.call(["pg_ctl", "stop", "--silent", "--mode=fast", "--pgdata", DATA])


def main(verb: str) -> None:
    """Run a subcommand."""
    os.umask(0o077)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopping.set())
    _start_thread(Server(("", STATUS_PORT), IsolatedHandler if verb == "isolated" else StatusHandler).serve_forever)
    children: list[subprocess.Popen[bytes]] = []
    while verb == "isolated":
        _pause(children)
    try:
        _supervise(children)
    finally:
        _stop(children)


if __name__ == "__main__":
    main(sys.argv[1])
