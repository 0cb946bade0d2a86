"""Destroy a cluster, or some of its hosts, wave by wave."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from ...common.errors import HostError
from ...config.model.cluster import Host
from ...deploy.delivery.progress import ProgressListener
from ...session.consul_client.api import Consul
from ...session.context import Session
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from .checks import destroy_waves
from .clean import CleanResult, Footprint, clean_host, fetch_footprint, undo_faults


@dataclass(frozen=True, slots=True)
class DestroyPlan:
    """What `destroy` found on the hosts before changing anything.

    Attributes:
        footprints: What Nexus Ops has put on each host, by host name.
        unreachable: The error for each host that could not be inspected.
    """

    footprints: Mapping[str, Footprint] = field(default_factory=dict)
    unreachable: Mapping[str, HostError] = field(default_factory=dict)

    def hosts_to_clean(self, *, volumes: bool) -> list[str]:
        """Return the names of the hosts that have something to remove."""
        return [
            name for name, footprint in self.footprints.items() if footprint.is_present or (volumes and footprint.volumes)
        ]


def plan_destroy(
    session: Session, hosts: Collection[Host], cluster_id: str, unreachable: Collection[HostError]
) -> DestroyPlan:
    """Inspect the hosts. `unreachable` has the errors of hosts that failed the probe, which are skipped."""
    skipped = {error.host: error for error in unreachable if session.cluster.host(error.host) in hosts}
    remotes = session.select(h for h in hosts if h.name not in skipped)
    footprints, errors = for_each_host(remotes, lambda remote: fetch_footprint(remote, cluster_id))
    return DestroyPlan(footprints, {**skipped, **{error.host: error for error in errors}})


def destroy_hosts(
    session: Session,
    plan: DestroyPlan,
    cluster_id: str,
    remaining: Collection[Host],
    reachable: Collection[str],
    *,
    volumes: bool,
    progress: ProgressListener,
) -> tuple[dict[str, CleanResult], list[HostError]]:
    """Clean the hosts wave by wave. A failure on one host does not stop the others.

    Args:
        remaining: The hosts that stay in the cluster. If there are none, the orchestrators are stopped first, so that
            they do not move instances.
        reachable: The names of the reachable hosts. A dead manager cannot be locked, and must not block the command.

    Returns:
        The result for each cleaned host, and the errors of the others.
    """
    names = plan.hosts_to_clean(volumes=volumes)
    hosts = [session.cluster.host(name) for name in names]
    locked = session.select(h for h in hosts if plan.footprints[h.name].is_present)
    locked += [session[h.name] for h in remaining if h.has_role("manager") and h.name in reachable]
    cleaned: dict[str, CleanResult] = {}
    errors: list[HostError] = []
    with session.reporting_to(lambda text: progress.notice("cluster", text)).cluster_lock(locked, "destroy"):
        if not remaining:
            for_each_host([session[h.name] for h in hosts if h.has_role("manager")], _stop_orchestrator)

        def clean(remote: Remote) -> CleanResult:
            if remaining:
                undo_faults(remote, cluster_id)
                _stop_orchestrator(remote)  # before Consul stops, so that the leader lock is released
                leave_and_stop_consul(remote)
            report = _step_reporter(progress, remote.host.name)
            return clean_host(remote, cluster_id, volumes=volumes, whole=not remaining, on_step=report)

        def on_done(remote: Remote, result: CleanResult | HostError) -> None:
            if isinstance(result, HostError):
                progress.failed(remote.host.name, result.reason)
            else:
                progress.done(remote.host.name, "clean")

        for wave in destroy_waves(hosts):
            progress.wave(wave.title, wave.hosts)
            results, failed = for_each_host([session[name] for name in wave.hosts], clean, on_done)
            cleaned.update(results)
            errors += failed
    return cleaned, errors


def _step_reporter(progress: ProgressListener, host: str) -> Callable[[str], None]:
    return lambda text: progress.step(host, text)


def _stop_orchestrator(remote: Remote) -> None:
    remote.run(["systemctl", "stop", "nexus-orchestrator.service", "nexus-alerts.service"])  # no alerts for a planned stop


def leave_and_stop_consul(remote: Remote) -> None:
    """Make the host's Consul agent leave gracefully, and stop it. If it is not running, the others see it as failed."""
    with suppress(HostError):
        Consul(remote).request("PUT", "/v1/agent/leave")
    remote.run(["systemctl", "stop", "consul.service"])  # otherwise systemd restarts it and it rejoins
