"""Apply the automatic fixes of `doctor --fix`.

A fix is automatic only if it is idempotent and cannot harm a healthy cluster, such as starting a stopped managed unit.
For everything else, `doctor` suggests a command.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from ...common.errors import HostError, RefusedError
from ...common.refusals import Refusal
from ...session.context import Session
from ...session.facts.paths import MESH_UNIT, NETWORK_UNIT, ROUTER_UNIT
from ...session.ssh.queries import UNIT_START_TIMEOUT
from .model import Finding

_START_ORDER = {NETWORK_UNIT: 0, MESH_UNIT: 1, "consul.service": 2, ROUTER_UNIT: 3}  # the other units depend on these


@contextmanager
def hold_cluster_lock(session: Session, hosts: Iterable[str]) -> Iterator[None]:
    """Hold the cluster lock on `hosts`, the reachable ones.

    Raises:
        LockBusyError: Another command holds the lock, and may be causing the findings.
        RefusedError: No host is reachable, or one has newer agents.
    """
    remotes = [session[name] for name in hosts]
    if not remotes:
        raise RefusedError(Refusal.HOST_UNREACHABLE, "all hosts are unreachable, so nothing can be fixed", "inv detect")
    session.check_versions(remotes)
    with session.cluster_lock(remotes, "doctor --fix"):
        yield


def start_units(session: Session, findings: Iterable[Finding], report: Callable[[str], None]) -> list[HostError]:
    """Start the units that the findings name, and return an error for each one that fails to start."""
    units = [
        (finding.auto_fix.unit, host)
        for finding in findings
        if finding.auto_fix and finding.auto_fix.action == "start"
        for host in finding.hosts
    ]
    errors = []
    for unit, host in sorted(units, key=lambda pair: (_START_ORDER.get(pair[0], len(_START_ORDER)), pair)):
        try:
            remote = session[host]
            remote.run(["systemctl", "reset-failed", unit], repeat=True)  # clears systemd's start rate limit
            result = remote.run(["systemctl", "start", unit], timeout=UNIT_START_TIMEOUT, repeat=True)
            if result.code != 0:
                raise HostError(
                    host,
                    f"{unit} failed to start: {result.stderr.strip().partition(chr(10))[0]}",
                    f"inv deploy --hosts {host}",
                )
            report(f"{host}: started {unit}")
        except HostError as error:
            errors.append(error)
    return errors
