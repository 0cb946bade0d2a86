"""Build the plan of a deploy or a rollback.

A `DeployPlan` holds everything that is known before the first change. `inv plan` prints it, and `deploy.rollout` applies it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.network import DesiredHosts
from nexus_agents.protocol.rollouts import Rollout
from nexus_agents.protocol.timing import TimingProfile

from ...artifacts import agents, binaries
from ...common.errors import HostError
from ...common.formatting import Reporter
from ...config.model.backups import diff_policies, policies_to_publish
from ...config.model.cluster import Cluster, Host
from ...config.model.image import ImagePlan
from ...config.model.network import host_address
from ...config.model.secrets import Secrets
from ...config.model.service import Published, Services
from ...config.model.service_diff import diff_services
from ...config.services.keys.certificates import find_expiring_certificates
from ...config.services.warnings import find_reported_volume_warnings, find_service_warnings, find_volume_owner_warnings
from ...consul_client import acl_policies
from ...facts import firewalls, identity, paths
from ...facts.addresses import HostAddress, resolve_addresses
from ...facts.identity import existing_node_ids
from ...facts.managers import (
    check_quorum_preserved,
    demotion_warnings,
    reachable_managers,
    running_managers,
    stopped_managers,
)
from ...facts.model import Facts
from ...network import checks as network_checks
from ...network.peers import vantage_of
from ...network.timing import Distance, check_rollback_timing, choose_profile, deployed_profile
from ...volumes.risks import DataRisk
from ...workspace import services_file
from ...workspace.state import StateDirectory
from ...workspace.vault.store import Vault
from ..desired.firewall import known_chains
from ..desired.host import ClusterContext, desired_manifest
from ..desired.services import with_secret_digests
from ..uploads.model import SourceUpload, rollback_warnings, with_rolled_back_versions
from ..uploads.replication_plan import ReplicationPlan
from ..uploads.sources import plan_source_uploads
from . import checks
from .binaries import Binaries, resolve_binaries, vulnerability_warnings
from .diff import HostPlan, diff_host
from .dns import check_public_addresses, diff_records
from .hosts import desired_hosts, diff_hosts
from .network import links_to_test
from .service_files import ServiceFilesPlan, plan_service_files
from .waves import managers_joining_first


@dataclass(frozen=True, slots=True)
class DeployPlan:
    """The observed state of the cluster and the changes to make. Mappings are keyed by host name.

    Attributes:
        unreachable: The errors of the hosts that could not be probed.
        host_plans: The plans of the selected hosts.
        deployed_hosts: The reachable hosts that have been deployed before.
        acl_stale: Whether Consul's policies and tokens differ from the desired ones.
        service_changes: Lines that describe how the desired services differ from the published ones.
        docker_installs: The hosts on which Docker or a missing part of it is installed first.
        acl_drift: Lines that describe how the ACLs differ, if Consul could be queried.
        packages: The packages that each host needs for the cluster network.
        new_links: The peers whose links each host tests before anything depends on them.
        source_uploads: The source archives to upload to each host.
        images: The resolved images of the services, and the hosts to upload them to.
        service_files: The secrets, project files, logins and certificates to install.
        host_changes: Lines that describe how the hosts differ from the published list, if Consul could be queried.
        record_changes: Lines that describe the effect on the public DNS records.
        backup_changes: Lines that describe how the backup policies differ from the published ones.
        data_risks: The changes that the operator must accept by ID. The rollout publishes no others.
        publishes: Whether the rollout ends by publishing the hosts and the services.
        rollouts: The unfinished and failed rollouts of the desired versions, by service.
        placement_notes: Lines that describe how memory and architectures restrict the services.
        timing: The timing profile that the selected hosts get. None in a rollback.
        deployed_timing: The profile that the cluster has, if any.
        distances: The round trips that this deploy has measured so far, longest first.
        replication: The published versions that hosts get from other hosts.
        repeats_first_start: Whether this deploy has only just started the managers, so there is no quorum to protect.
    """

    cluster: Cluster
    facts: Mapping[str, Facts]
    unreachable: tuple[HostError, ...]
    addresses: Mapping[str, HostAddress]
    host_plans: Mapping[str, HostPlan]
    binaries: Binaries
    secrets: Secrets
    deployed_hosts: frozenset[str]
    acl_stale: bool
    services: Services = field(default_factory=Services)
    service_changes: tuple[str, ...] = ()
    docker_installs: tuple[str, ...] = ()
    acl_drift: tuple[str, ...] = ()
    source_uploads: Mapping[str, tuple[SourceUpload, ...]] = field(default_factory=dict)
    images: ImagePlan = field(default_factory=ImagePlan)
    packages: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    new_links: Mapping[str, frozenset[str]] = field(default_factory=dict)
    host_changes: tuple[str, ...] = ()
    publishes: bool = True
    record_changes: tuple[str, ...] = ()
    rollouts: Mapping[str, Rollout] = field(default_factory=dict)
    placement_notes: tuple[str, ...] = ()
    timing: TimingProfile | None = None
    deployed_timing: TimingProfile | None = None
    distances: tuple[Distance, ...] = ()
    repeats_first_start: bool = False
    backup_changes: tuple[str, ...] = ()
    data_risks: tuple[DataRisk, ...] = ()
    replication: ReplicationPlan = field(default_factory=ReplicationPlan)
    service_files: ServiceFilesPlan = field(default_factory=ServiceFilesPlan)

    @property
    def retries(self) -> dict[str, str]:
        """The failed revisions that the deploy tries again, by service."""
        return {name: record.revision for name, record in self.rollouts.items() if record.has_failed}

    def hosts_to_publish(self, published: DesiredHosts | None) -> DesiredHosts:
        """Return the list of hosts that replaces `published` once this plan is applied."""
        return desired_hosts(self.cluster, self.secrets, self.addresses, self.facts, published, self.host_plans)

    @property
    def changed_hosts(self) -> list[str]:
        """The names of the hosts that have changes."""
        return [
            name
            for name, plan in self.host_plans.items()
            if not plan.is_empty or name in (*self.docker_installs, *self.source_uploads, *self.packages)
        ]

    @property
    def has_changes(self) -> bool:
        """Whether a deploy would change anything."""
        published = self.host_changes or self.service_changes or self.backup_changes
        uploads = self.images.has_work or self.replication.has_work or self.service_files.has_work
        return bool(self.changed_hosts or self.acl_stale or published or uploads)

    def joining_first(self) -> tuple[str, ...]:
        """Return the new managers that must become voters before the running ones restart."""
        return managers_joining_first(self.cluster, self.facts, self.host_plans)

    def reachable_managers(self) -> list[Host]:
        """Return the managers that answered the probe."""
        return reachable_managers(self.cluster, self.facts)

    def running_managers(self) -> list[Host]:
        """Return the managers on which Consul is running as a server."""
        return [] if self.repeats_first_start else running_managers(self.cluster, self.facts)

    def stopped_managers(self) -> list[Host]:
        """Return the deployed managers on which Consul is not running."""
        return stopped_managers(self.cluster, self.facts)


def plan_deploy(
    cluster: Cluster,
    services: Services,
    selected: Collection[Host],
    facts: Mapping[str, Facts],
    errors: tuple[HostError, ...],
    report: Reporter,
    warn: bool = True,
    published: Published | None = None,
    drift: tuple[str, ...] | None = None,
    distances: tuple[Distance, ...] = (),
) -> DeployPlan:
    """Check the preconditions, and compute the desired state and the changes of each selected host.

    No host is changed. New IDs, addresses, versions and secrets are saved in the state directory.

    Args:
        services: The desired services.
        errors: The errors of the unreachable hosts.
        report: Receives warnings and download progress.
        warn: Report warnings. A deploy that plans again has already shown them.
        published: The services that are published in Consul.
        drift: The result of `fetch_acl_drift`.
        distances: The round trips that were measured for this deploy.
    """
    state = StateDirectory(cluster.state)
    identities, cluster_id = _check_identity(cluster, facts)
    checks.check_datacenter(cluster, [facts[name] for name in identities])
    former_workers = [host for host in identity.hosts_losing_role("worker", cluster, identities) if host in selected]
    checks.check_former_worker_volumes(former_workers, (published or Published()).volume_hosts)
    cluster_id = cluster_id or state.ensure_cluster_id()
    host_addresses = resolve_addresses(cluster, facts, state.addresses())
    network_checks.check_range_unchanged(cluster, identities)
    joining = {h.name: facts[h.name] for h in selected if h.name not in identities}
    network_checks.check_range_unused(cluster, joining, {h.name: host_addresses[h.name] for h in selected})
    check_public_addresses(cluster, selected, host_addresses)
    checks.check_ssh_port_conflicts(cluster, services, facts)
    check_quorum_preserved(cluster, facts, selected)
    checks.check_admin_access(cluster, facts, host_addresses)
    docker_installs = checks.hosts_without_engine(services, selected, facts)
    checks.check_docker_installable(docker_installs, facts)
    checks.check_firewall_coexistence(selected, facts)
    builds = resolve_binaries(cluster, selected, facts, state, report)
    secrets = Vault(cluster.state).ensure(cluster)
    host_addresses = _with_mesh_addresses(cluster, host_addresses, secrets)
    network_checks.check_managers_keep_subnets(cluster, facts, host_addresses)
    state.save_addresses(host_addresses)
    nodes = {h.name: secrets.mesh[h.name] for h in selected}
    network_checks.check_peers_known({name: facts[name] for name in identities if name not in nodes}, nodes)
    services = with_rolled_back_versions(with_secret_digests(services, secrets), published)
    changes = diff_services(published, services)
    source_uploads = plan_source_uploads(services, selected, facts, published)
    if warn:
        for line in (
            *vulnerability_warnings(builds),
            *rollback_warnings(services),
            *find_volume_owner_warnings(services, published),
        ):
            report(f"warning: {line}")
        for line in demotion_warnings(cluster, facts):
            report(f"warning: {line}")
        for warning in (
            *find_service_warnings(services, cluster),
            *find_reported_volume_warnings(services, published),
            *find_expiring_certificates(services, time.time()),
        ):
            report(f"warning: {warning}")
        if services.source is None and published and published.services:
            report(
                f"warning: no {services_file.SERVICES_FILE} next to {cluster.source.name}: "
                "the cluster's services are left unchanged"
            )
    listed = published.hosts if published else None
    hosts = desired_hosts(cluster, secrets, host_addresses, facts, listed, {h.name for h in selected})
    deployed_timing = deployed_profile(identities.values())
    context = ClusterContext(
        cluster,
        cluster_id,
        host_addresses,
        secrets,
        agents.build_agents(binaries.cache_dir(os.environ)),
        vantages={h.name: vantage_of(facts[h.name]) for h in selected},
        ssh_ports={name: (fact.ssh_port,) for name, fact in facts.items() if fact.ssh_port},
        ufw=frozenset(name for name, fact in facts.items() if fact.ufw),
        legacy_ufw=frozenset(name for name, fact in facts.items() if fact.legacy_ufw),
        node_ids=existing_node_ids(facts),
        unmanaged_chains=known_chains(facts),
        allocatable_mb={name: host.allocatable_mb for name, host in hosts.hosts.items()},
        timing=choose_profile(cluster, deployed_timing, distances),
    )
    plans = _plan_hosts(context, selected, builds, facts)
    if warn:
        coexist = [h.name for h in selected if h.firewall_coexist]
        for warning in firewalls.firewall_warnings(
            facts, [name for name, plan in plans.items() if not plan.is_empty], coexist
        ):
            report(f"warning: {warning}")
    # The digest of the last sync is only a fallback, because another operator may have synced since.
    acl_stale = (
        state.acl_digest() != acl_policies.acl_digest(acl_policies.desired_acls(cluster, secrets))
        if drift is None
        else bool(drift)
    )
    established = listed.hosts.keys() & identities.keys() if listed else ()
    return DeployPlan(
        cluster,
        facts,
        errors,
        host_addresses,
        plans,
        builds,
        secrets,
        frozenset(identities),
        acl_stale,
        services,
        changes,
        docker_installs,
        drift or (),
        source_uploads,
        packages={
            h.name: names
            for h in selected
            if (names := network_checks.missing_packages(h, facts[h.name], cluster.has_mesh, cluster.dns))
        },
        new_links=links_to_test(
            plans, facts, {n: a.mesh for n, a in host_addresses.items()}, secrets.management is None, established
        ),
        host_changes=diff_hosts(listed, hosts) if published else (),
        record_changes=tuple(diff_records(cluster, services, published or Published(), hosts)),
        timing=context.timing,
        deployed_timing=deployed_timing,
        distances=distances,
        backup_changes=_backup_changes(cluster, services, published or Published()),
        rollouts=_desired_rollouts(services, published),
        service_files=plan_service_files(
            cluster, {h.name: facts[h.name] for h in selected}, published, secrets, services if services.source else None
        ),
    )


def _backup_changes(cluster: Cluster, services: Services, published: Published) -> tuple[str, ...]:
    if not (cluster.backups or published.backups):
        return ()
    return diff_policies(published.backups, policies_to_publish(cluster, services, published.backups, time.time()))


def _desired_rollouts(services: Services, published: Published | None) -> dict[str, Rollout]:
    records = published.versions.rollouts if published and published.versions else {}
    return {s.name: records[s.name] for s in services if s.name in records and records[s.name].revision == s.spec().revision}


def _check_identity(cluster: Cluster, facts: Mapping[str, Facts]) -> tuple[Mapping[str, identity.HostIdentity], str | None]:
    """Return the identity of each deployed host, and the cluster ID.

    Raises:
        RefusedError: The hosts or the local secrets belong to another cluster, or the local secrets are out of date.
    """
    identities = identity.read_identities(facts)
    cluster_id = identity.resolve_cluster_id(cluster, StateDirectory(cluster.state).cluster_id, identities)
    identity.check_host_names(cluster, identities)
    stored = Vault(cluster.state).load()
    identity.check_secrets_current(cluster, identities, stored.serial if stored else None)
    return identities, cluster_id


def _with_mesh_addresses(cluster: Cluster, addresses: Mapping[str, HostAddress], secrets: Secrets) -> dict[str, HostAddress]:
    """Return the addresses with the mesh address that the vault assigns to each host."""
    network = cluster.network
    return {name: replace(a, mesh=host_address(network, secrets.mesh[name].subnet)) for name, a in addresses.items()}


def _plan_hosts(
    context: ClusterContext, selected: Collection[Host], builds: Binaries, facts: Mapping[str, Facts]
) -> dict[str, HostPlan]:
    plans = {}
    for host in selected:
        fact = facts[host.name]
        arch = fact.arch
        assert arch is not None  # noqa: S101  check_host_requirements rejects unsupported architectures
        desired = desired_manifest(
            context, host, {program: by_arch[arch] for program, by_arch in builds.items() if arch in by_arch}
        )
        plans[host.name] = diff_host(host.name, desired, fact)
    return plans


def plan_rollback(
    cluster: Cluster,
    selected: Collection[Host],
    facts: Mapping[str, Facts],
    errors: tuple[HostError, ...],
) -> DeployPlan:
    """Plan a return to the previous generation on the hosts that have one. Its files are in each host's blob store.

    Args:
        errors: The errors of the unreachable hosts.
    """
    identities, _ = _check_identity(cluster, facts)
    plans = {}
    for host in selected:
        previous = facts[host.name].previous
        if previous is not None:
            previous_identity = next((f.content for f in previous.files if f.path == paths.IDENTITY_FILE), None)
            identity.check_rollback(host.name, previous, identities.get(host.name))
            network_checks.check_rollback_peers(host.name, previous, facts[host.name])
            check_rollback_timing(host.name, identity.parse_identity(previous_identity), identities.get(host.name))
            checks.check_rollback_tokens(host.name, previous, facts[host.name].manifest)
            if host.has_role("manager"):
                checks.check_rollback_consul_version(
                    host.name, previous, [facts[h.name] for h in running_managers(cluster, facts)]
                )
            plans[host.name] = diff_host(host.name, previous, facts[host.name])
    host_addresses = resolve_addresses(cluster, facts, StateDirectory(cluster.state).addresses())
    secrets = Vault(cluster.state).ensure(cluster)
    return DeployPlan(cluster, facts, errors, host_addresses, plans, {}, secrets, frozenset(), False, publishes=False)
