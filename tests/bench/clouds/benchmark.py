"""Run three distant hosts under load: first without a fault, then while each in turn loses power."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

from fabfile.common.errors import HostError, NexusError
from fabfile.health.primary import promote_manager
from fabfile.health.queries import fetch_consul_status
from fabfile.session.console.inputs import load_inventory
from fabfile.session.consul_client.api import Consul, member_liveness
from tests.bench.change import django_site
from tests.bench.clouds import report
from tests.bench.clouds.client import DnsCache, DnsClient, resolve
from tests.bench.clouds.cluster import ADDRESSES, DNS_SERVER, DOMAIN, SITE, deployed_cluster
from tests.bench.clouds.report import Phase, Recovery
from tests.bench.failover.primary_scenarios import AFTER_HANDOVER
from tests.bench.harness import machine
from tests.bench.harness.measure import Progress
from tests.bench.lab.cluster import LabCluster, history_violations, last_election, process_changes
from tests.e2e.support import public_dns
from tests.e2e.support.lab import Lab, eventually

_LEAD = 2.0  # seconds of load before a fault, so that requests are in flight
_POLL_PAUSE = 0.2  # seconds; faster polling would load the small hosts
_RECOVERY_LIMIT, _STEADY_LIMIT = 90.0, 240.0  # seconds
_resolve = partial(resolve, DNS_SERVER, DOMAIN)


def measure(minutes: int, progress: Progress) -> tuple[list[str], bool]:
    """Return the parts of the Markdown section, and whether all goals were met. Replaces the lab.

    Raises:
        NexusError: The cluster could not be deployed. Later failures are part of the result.
    """
    try:
        with deployed_cluster(progress) as lab, closing(LabCluster(load_inventory(str(lab.inventory)))) as cluster:
            bench = CloudsBench(lab, cluster, progress)
            bench.wait_until_steady()
            heading = bench.describe()
            phases = bench.run(minutes)
    except AssertionError as error:  # from the helpers that are shared with the end-to-end tests
        raise NexusError(f"cannot set up the cluster: {error}") from error
    return [heading, *report.render(phases), report.NOTES], not any(phase.missed_goals() for phase in phases)


class CloudsBench:
    """The phases of the benchmark on a deployed cluster."""

    def __init__(self, lab: Lab, cluster: LabCluster, progress: Progress) -> None:
        self._lab, self._cluster, self._progress = lab, cluster, progress
        self._phases: list[Phase] = []

    def describe(self) -> str:
        """Return the machine, the versions and the settings that the results depend on."""
        caddy = self._lab.run("m1", "caddy version").split()[0].lstrip("v")
        return (
            f"{machine.size()}. Consul {self._cluster.watcher().version()}. Caddy {caddy}.\n"
            f"Timing profile: {self._lab.status()['timing']}. TTL: {_resolve().ttl} s. Site: {django_site.describe(SITE)}.\n"
        )

    def run(self, minutes: int) -> list[Phase]:
        """Run all phases. An error is recorded in the latest phase, and skips the remaining ones."""
        try:
            self.soak(minutes)
            remaining = list(ADDRESSES)
            while remaining:
                leader = self._raft_leader()
                host = leader if leader in remaining else remaining[0]
                remaining.remove(host)
                self.power_cycle(host)
        except (NexusError, AssertionError) as error:
            self._progress(str(error))
            self._phases[-1].errors.append(f"the benchmark was aborted: {str(error).splitlines()[0]}")
        return self._phases

    def wait_until_steady(self) -> None:
        """Wait until each host has a replica and a DNS record, and `status` is healthy. Raises AssertionError otherwise."""
        watcher = self._cluster.watcher()

        def is_spread() -> bool:
            hosts = {instance.host for service in watcher.services_health().services for instance in service.instances}
            return hosts == set(ADDRESSES) and watcher.settled()

        eventually(
            lambda: _resolve().addresses == set(ADDRESSES.values()) and is_spread() and self._lab.status()["healthy"],
            _STEADY_LIMIT,
            lambda: f"the cluster is not steady\n{_resolve()}\n{self._lab.inv('status').stdout}",
        )

    def soak(self, minutes: int) -> None:
        """Apply the load without a fault."""
        phase = Phase(f"{minutes} min without a fault")
        with self._recording(phase, ADDRESSES):
            before = self._cluster.pids()
            time.sleep(minutes * 60)
            phase.errors += process_changes(before, self._cluster.pids())

    def power_cycle(self, host: str) -> None:
        """Make the host the primary, power it off until no client uses it, and wait for its return."""
        if self._cluster.watcher().lock()[0] != host:
            promote_manager(self._cluster.session, host)
            time.sleep(AFTER_HANDOVER)
            self.wait_until_steady()
        phase = Phase(f"{host} off (primary{', Raft leader' if self._raft_leader() == host else ''})", Recovery())
        survivors = [name for name in ADDRESSES if name != host]
        with self._recording(phase, survivors):
            time.sleep(_LEAD)
            try:
                phase.recovery = recovery = self._power_off(host, survivors)
                self._progress(f"  {recovery}")
                time.sleep(_resolve().ttl)
            finally:
                self._cluster.power_on(host)
            self.wait_until_steady()

    def _power_off(self, host: str, survivors: Collection[str]) -> Recovery:
        watcher = self._cluster.watcher(host)
        consul, epoch = Consul(self._cluster.session[watcher.name]), watcher.lock()[1]
        pending: dict[str, Callable[[], bool]] = {
            "detected": lambda: not member_liveness(consul).get(host),
            "primary": lambda: watcher.lock()[1] > epoch,
            "replicas": lambda: watcher.settled(host),
            "dns": lambda: _resolve().addresses == {ADDRESSES[name] for name in survivors},
        }
        seconds, started_at = {}, time.monotonic()
        self._cluster.power_off(host)
        while pending and time.monotonic() - started_at < _RECOVERY_LIMIT:
            for name, condition in list(pending.items()):
                with suppress(HostError):
                    if condition():
                        seconds[name] = round(time.monotonic() - started_at, 2)
                        del pending[name]
            time.sleep(_POLL_PAUSE)
        return Recovery(**seconds)

    @contextmanager
    def _recording(self, phase: Phase, witnesses: Collection[str]) -> Iterator[None]:
        """Apply the load during the block, then count the changes. `witnesses` are the hosts that keep their logs."""
        self._progress(f"bench.clouds: {phase.name}")
        self._phases.append(phase)
        earlier, serial, started_at = self._cluster.primary_actions(), self._zone_serial(), int(time.time())
        with (
            DnsClient(DOMAIN, DnsCache(_resolve), fallback=False) as single,
            DnsClient(DOMAIN, DnsCache(_resolve), fallback=True) as fallback,
        ):
            phase.single, phase.fallback = single.samples, fallback.samples
            yield
        actions = self._cluster.primary_actions()
        log = "".join(self._lab.run(host, f"journalctl -q -o cat -u consul --since @{started_at}") for host in witnesses)
        kinds = [action.kind for action in actions if action.order > earlier[-1].order]
        phase.changes = report.count_changes(log, kinds, self._zone_serial() - serial)
        phase.errors += history_violations(actions, last_election(earlier))
        self._progress(f"  {phase.changes}")
        for name, client in (("one address", single), ("with fallback", fallback)):
            for error, count in Counter(sample.error for sample in client.failed()).most_common():
                self._progress(f"  {name}: {count} of {len(client.samples)} requests failed: {error}")

    def _raft_leader(self) -> str:
        return fetch_consul_status(self._cluster.session.managers).leader or ""

    def _zone_serial(self) -> int:
        return int(self._lab.run(public_dns.NODE, f"kdig +short @{DNS_SERVER} {public_dns.ZONE} SOA").split()[2])
