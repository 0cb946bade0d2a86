"""Wait for the records agent: after a deploy, and before a load balancer stops."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator

from nexus_agents.protocol.dns import DnsSettings

from ..common.errors import HostError, RefusedError
from ..common.formatting import Reporter
from ..common.refusals import Refusal
from .dns import addresses_without, describe_records, is_settled, record_problems, withdrawal_blocker
from .public_ports import find_closed_ports, public_targets
from .services import ServicesHealth

RECORDS_TIMEOUT = 20.0  # seconds; every deploy takes this long while the provider fails
WITHDRAWAL_TIMEOUT = 90.0  # seconds: a new primary, and two runs of a slow hook


def report_records(readings: Iterator[ServicesHealth], dns: DnsSettings, domains: Collection[str], report: Reporter) -> None:
    """Wait for the records of `domains`, and report them. A failure is a warning, because the agent keeps retrying."""
    try:
        health = _read_until(readings, lambda health: is_settled(health, dns, domains), RECORDS_TIMEOUT)
    except HostError as error:
        report(f"warning: the DNS records were not checked: {error.first_line}")
        return
    for line in describe_records(health):
        report(f"DNS: {line}")
    for problem in (*record_problems(health, domains), *find_closed_ports(public_targets(health))):
        report(f"warning: {problem.line}")


def wait_until_withdrawn(
    readings: Iterator[ServicesHealth],
    hosts: Collection[str],
    ttl: float,
    report: Reporter,
    *,
    allow_downtime: bool = False,
    timeout: float = WITHDRAWAL_TIMEOUT,
) -> None:
    """Wait until the records no longer contain the load balancers, and then `ttl` seconds for cached ones to expire.

    Returns at once if there is no service or no other load balancer, or if the cluster does not own the records.

    Raises:
        RefusedError: They are still in DNS after `timeout` seconds. With `allow_downtime`, this is only a warning.
    """
    health, names = next(readings), ", ".join(hosts)
    if not (health.ownership.is_owner and health.services and addresses_without(health, hosts)):
        return
    report(f"withdrawing {names} from DNS")
    health = _read_until(readings, lambda health: not withdrawal_blocker(health, hosts), timeout)
    if blocker := withdrawal_blocker(health, hosts):
        message = f"DNS may still send users to {names}: {blocker}"
        if not allow_downtime:
            hint = "fix the cause (inv doctor), then run the command again; host commands also accept --allow-downtime"
            raise RefusedError(Refusal.TIMED_OUT, message, hint)
        report(f"warning: {message}")
    elif health.dns and health.dns.domains:
        for problem in record_problems(health):
            report(f"warning: {problem.line}")
        report(f"waiting {ttl:.0f} s for cached DNS records to expire")
        time.sleep(ttl)


def _read_until(
    readings: Iterator[ServicesHealth], is_done: Callable[[ServicesHealth], bool], timeout: float
) -> ServicesHealth:
    deadline = time.monotonic() + timeout
    return next(health for health in readings if is_done(health) or time.monotonic() >= deadline)
