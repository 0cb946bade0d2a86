"""What a deploy has observed, and the plans of its two flows. Mappings are keyed by host name unless noted.

`inv plan` prints a `DeployPlan`, and `inv deploy` applies the one that was confirmed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.network import DesiredHosts
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.timing import TimingProfile
from nexus_agents.protocol.view import KvView

from ...common.errors import HostError
from ...config.model.ancestry import Ancestry
from ...config.model.application import ApplicationState, with_application
from ...config.model.cluster import Cluster, Host
from ...config.model.handover import Handover
from ...config.model.overrides import Override, list_overrides
from ...config.model.resolved import ResolvedServices
from ...config.model.secrets import Secrets
from ...config.model.service import Published, Service
from ...session.artifacts.model import Binaries
from ...session.facts.addresses import HostAddress
from ...session.facts.managers import reachable_managers, running_managers, stopped_managers
from ...session.facts.model import Facts
from ...session.network.timing import Distance
from ...storage.postgres.plan import DatabaseChanges, DatabasePlan
from ...storage.volumes.risks import DataRisk
from ...storage.volumes.standby.plan import StandbyPlan
from ..delivery.application_build import ApplicationBuild
from ..delivery.file_plan import ServiceFilesPlan
from ..delivery.plan import DeliveryPlan
from .diff import HostPlan
from .hosts import desired_hosts
from .waves import managers_joining_first


@dataclass(frozen=True, slots=True)
class Observation:
    """The state of the cluster before a deploy.

    Attributes:
        facts: Those of the reachable hosts.
        unreachable: The errors of the other hosts.
        published: None if no manager can be queried.
        values: The view from which `published` was parsed.
    """

    facts: Mapping[str, Facts]
    unreachable: tuple[HostError, ...] = ()
    published: Published | None = None
    values: KvView = field(default_factory=KvView, repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Supply:
    """What the hosts lack to run certain versions of services.

    Attributes:
        docker_installs: The hosts on which Docker or a missing part of it is installed.
        files: Secrets, project files, registry logins and certificates.
        artifacts: Images, sources and static files.
    """

    docker_installs: tuple[str, ...] = ()
    files: ServiceFilesPlan = field(default_factory=ServiceFilesPlan)
    artifacts: DeliveryPlan = field(default_factory=DeliveryPlan)

    @property
    def packages(self) -> dict[str, tuple[str, ...]]:
        """The parts of Docker that each host needs, as install-packages.sh names them."""
        builders = (t.builder for t in self.artifacts.transfers if t.build and t.build.needs_buildkit)
        return dict.fromkeys(self.docker_installs, ("docker",)) | dict.fromkeys(builders, ("docker", "buildx"))

    @property
    def has_work(self) -> bool:
        """Whether any host gets anything."""
        return bool(self.docker_installs) or self.files.has_work or self.artifacts.has_work


@dataclass(frozen=True, slots=True)
class ClusterPlan:
    """The changes that make the hosts match hosts.yml.

    Attributes:
        host_plans: The plans of the selected hosts.
        deployed_hosts: The reachable hosts that have been deployed before.
        acl_stale: Whether Consul's policies and tokens differ from the desired ones.
        acl_drift: Lines that describe how they differ, if Consul could be queried.
        packages: The packages that each host needs for the cluster network.
        new_links: The peers whose links each host tests before anything depends on them.
        host_changes: Lines that describe how the hosts differ from the published list, if Consul could be queried.
        backup_changes: Lines that describe how the repositories differ from the published ones.
        supply: What the selected hosts lack to run the published applications.
        starts_upgrade: Whether Consul's servers get a new version, which requires a snapshot first.
        timing: The timing profile that the selected hosts get. None in a rollback.
        deployed_timing: The profile that the cluster has, if any.
        distances: The round trips that this deploy has measured so far, longest first.
        repeats_first_start: Whether this deploy has only just started the managers, so there is no quorum to protect.
    """

    cluster: Cluster
    facts: Mapping[str, Facts]
    addresses: Mapping[str, HostAddress]
    host_plans: Mapping[str, HostPlan]
    secrets: Secrets
    binaries: Binaries = field(default_factory=dict)
    deployed_hosts: frozenset[str] = frozenset()
    acl_stale: bool = False
    acl_drift: tuple[str, ...] = ()
    packages: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    new_links: Mapping[str, frozenset[str]] = field(default_factory=dict)
    host_changes: tuple[str, ...] = ()
    backup_changes: tuple[str, ...] = ()
    supply: Supply = field(default_factory=Supply)
    starts_upgrade: bool = False
    timing: TimingProfile | None = None
    deployed_timing: TimingProfile | None = None
    distances: tuple[Distance, ...] = ()
    repeats_first_start: bool = False

    @property
    def selected(self) -> tuple[Host, ...]:
        return tuple(map(self.cluster.host, self.host_plans))

    @property
    def changed_hosts(self) -> list[str]:
        """The names of the hosts whose configuration or packages change."""
        return [name for name, plan in self.host_plans.items() if not plan.is_empty or name in self.packages]

    @property
    def has_changes(self) -> bool:
        return bool(self.changed_hosts or self.acl_stale or self.host_changes or self.backup_changes or self.supply.has_work)

    def hosts_to_publish(self, published: DesiredHosts | None) -> DesiredHosts:
        """Return the list of hosts that replaces `published` once this plan is applied."""
        return desired_hosts(self.cluster, self.secrets, self.addresses, self.facts, published, self.host_plans)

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


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplicationPlan:
    """The changes that make one application match its services.yml.

    Attributes:
        facts: Those of the reachable hosts that are deployed by the time this plan is applied.
        changes: Lines that describe how `after` differs from `before`.
        backup_changes: Likewise for the backup policies.
        rollouts: The unfinished and failed rollouts of the desired versions, by service.
        failed_releases: The services whose release command has failed, and runs again.
        undone_releases: The services whose release command runs again, because a restore may have undone it.
        ancestry: How the checkout relates to the deployed commit.
        handover: The routes that move to another service.
        absent_paths: The host paths that the deploy unmounts, and that no worker has.
        standby: The changes to the application's standby volumes, or None if there are none.
    """

    build: ApplicationBuild
    facts: Mapping[str, Facts]
    databases: DatabaseChanges
    before: ApplicationState
    after: ApplicationState
    changes: tuple[str, ...] = ()
    backup_changes: tuple[str, ...] = ()
    supply: Supply = field(default_factory=Supply)
    rollouts: Mapping[str, Rollout] = field(default_factory=dict)
    failed_releases: tuple[str, ...] = ()
    undone_releases: tuple[str, ...] = ()
    ancestry: Ancestry = Ancestry.CURRENT
    handover: Handover = field(default_factory=Handover)
    absent_paths: frozenset[str] = frozenset()
    standby: StandbyPlan | None = None

    @property
    def secrets(self) -> Secrets:
        return self.databases.secrets

    @property
    def services(self) -> ResolvedServices:
        return self.build.services

    @property
    def publishes(self) -> bool:
        """Whether anything in Consul changes."""
        return bool(self.changes or self.backup_changes)

    @property
    def has_changes(self) -> bool:
        return self.publishes or self.supply.has_work or self.standby is not None

    @property
    def has_work(self) -> bool:
        """Whether a deploy changes something, retries a failure, or resumes a rollout."""
        return self.has_changes or self.affects_services

    @property
    def affects_services(self) -> bool:
        """Whether a deploy has to wait for the services."""
        retries_pulls = any(self.after.name in fact.failing_pulls for fact in self.facts.values())
        return bool(self.changes or self.failed_releases or self.updated_services or self.standby or retries_pulls)

    @property
    def retries(self) -> dict[str, str]:
        """The failed revisions that the deploy tries again, by service. The cause of a shared revert comes first."""
        ordered = sorted(self.rollouts.items(), key=lambda item: bool(item[1].reverted_with))
        return {name: record.revision for name, record in ordered if record.has_failed}

    @property
    def new_services(self) -> tuple[Service, ...]:
        return tuple(service for service in self.services if service.name not in self.before.specs)

    @property
    def updated_services(self) -> frozenset[str]:
        """The services with a new revision, and those whose rollout is retried or was left unfinished."""
        known = self.before.specs
        changed = (
            name for name, spec in self.after.specs.items() if name in known and spec.revision != known[name].revision
        )
        resumed = (name for name, record in self.rollouts.items() if record.state is not RolloutState.MONITORING)
        return frozenset((*changed, *resumed))

    @property
    def releasing_services(self) -> frozenset[str]:
        """The services whose release command this deploy may start."""
        names = {*self.updated_services, *self.failed_releases, *self.undone_releases, *(s.name for s in self.new_services)}
        return frozenset(name for name in names if self.after.specs[name].release)

    def with_undone_releases(self, names: tuple[str, ...]) -> ApplicationPlan:
        """Return the plan that also repeats the release commands of these services."""
        lines = (f"~ {name} (its release command runs again, because of a restore or a promotion)" for name in names)
        return replace(self, undone_releases=names, changes=(*self.changes, *lines))

    def with_members(self, names: Collection[str]) -> set[str]:
        """Return these services, and the members of the databases among them."""
        return {*names, *(name for name, spec in self.after.specs.items() if spec.entry_name in names)}


@dataclass(frozen=True, slots=True)
class DeployPlan:
    """The plans of the flows that a command runs, and their combined effects.

    Attributes:
        hosts: None if the cluster flow does not run.
        application: None if the application flow does not run.
        record_changes: Lines that describe the effect on the public DNS records.
        placement_notes: Lines that describe how memory and architectures restrict the services.
        data_risks: The changes that the operator must accept by ID. The deploy publishes no others.
        moves: The databases of other applications than `application` whose members change hosts.
        standbys: The changes to the standby volumes of applications other than `application`.
    """

    cluster: Cluster
    observed: Observation
    hosts: ClusterPlan | None = None
    application: ApplicationPlan | None = None
    record_changes: tuple[str, ...] = ()
    placement_notes: tuple[str, ...] = ()
    data_risks: tuple[DataRisk, ...] = ()
    moves: tuple[DatabasePlan, ...] = ()
    standbys: tuple[StandbyPlan, ...] = ()

    @property
    def flows(self) -> tuple[ClusterPlan | ApplicationPlan, ...]:
        return tuple(plan for plan in (self.hosts, self.application) if plan)

    @property
    def has_changes(self) -> bool:
        """Whether a deploy would change anything. A retry is not a change."""
        return bool(self.moves or self.standbys) or any(plan.has_changes for plan in self.flows)

    @property
    def member_changes(self) -> tuple[str, ...]:
        return tuple(line for move in self.moves for line in move.lines())

    @property
    def standby_plans(self) -> tuple[StandbyPlan, ...]:
        """The standby plans of all applications, including `application`."""
        return tuple(filter(None, (*self.standbys, self.application.standby if self.application else None)))

    @property
    def standby_changes(self) -> tuple[str, ...]:
        """The lines that describe `standby_plans`."""
        return tuple(line for plan in self.standby_plans for line in plan.lines())

    @property
    def backup_changes(self) -> tuple[str, ...]:
        return tuple(line for plan in self.flows for line in plan.backup_changes)

    @property
    def overrides(self) -> tuple[Override, ...]:
        """The stops and maintenance pages that remain. A deploy of only one application omits those of the others."""
        after = self.observed.published or Published()
        after = with_application(after, self.application.after) if self.application else after
        specs = self.application.after.specs if self.application and not self.hosts else after.services
        return list_overrides(specs, after.routes, after.stops)

    @property
    def first_packages(self) -> dict[str, tuple[str, ...]]:
        """What the cluster flow installs first. A host that needs apt for the network gets Docker in the same run."""
        docker = {host: names for plan in self.flows for host, names in plan.supply.packages.items()}
        return {host: (*names, *docker.get(host, ())) for host, names in self.hosts.packages.items()} if self.hosts else {}

    @property
    def docker_installs(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for plan in self.flows for name in plan.supply.docker_installs))

    @property
    def changed_hosts(self) -> list[str]:
        """The names of the hosts whose configuration or packages change, in the order of hosts.yml."""
        changed = {*(self.hosts.changed_hosts if self.hosts else ()), *self.docker_installs}
        return [host.name for host in self.cluster.hosts if host.name in changed]
