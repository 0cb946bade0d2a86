"""The interface of a step, and the context that the steps of one deploy share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import ClassVar

from nexus_agents.protocol.network import DesiredHosts

from ...config.model.application import ApplicationState
from ...config.model.service import Published
from ...session.consul_client.application_lock import ApplicationLock
from ...session.consul_client.kv import Delete, Put
from ...session.context import Session
from ...session.facts.managers import reachable_managers, running_managers
from ...session.ssh.remote import Remote
from ..outcome import Readings
from ..plan.model import ApplicationPlan, DeployPlan, PlannedStep
from ..plan.observe import LockedState
from ..progress_views import ConsoleProgress


@dataclass(slots=True, kw_only=True, repr=False, eq=False)
class Run:
    """One run of the application flow: its inputs, and what each step leaves for the later ones.

    Attributes:
        plan: Starts as the `application` of `deploy`, and gains the digests that only the hosts can provide.
        hosts: The result of `apply_cluster`.
        awaited: The services that must be ready in the end. By default, those of the application if it changes.
        is_recovery: The services are stopped, and their volumes are restored afterwards.
        lock: Set once the flow holds it.
        state: The cluster's state after the delivery.
        interim: What is published in place of `plan.after`, until a later step publishes that.
        writes: Further operations of the transaction that publishes the application.
        published_at: The `time.monotonic()` value after that transaction.
        prunes_early: Whether to prune while a new version is watched for failures, which saves time.
    """

    session: Session
    deploy: DeployPlan
    plan: ApplicationPlan
    progress: ConsoleProgress
    hosts: DesiredHosts | None = None
    awaited: Collection[str] = ()
    is_recovery: bool = False

    lock: ApplicationLock = field(init=False)
    state: LockedState = field(init=False)
    interim: ApplicationState | None = None
    writes: list[Put | Delete] = field(default_factory=list)
    published_at: float = 0.0
    prunes_early: bool = False
    has_pruned: bool = False
    readings: Readings = field(default_factory=Readings)

    @property
    def reachable(self) -> Session:
        """The session that uses only the reachable managers. Those on which Consul was running come first."""
        cluster, facts = self.session.cluster, self.plan.facts
        running = running_managers(cluster, facts)
        managers = sorted(reachable_managers(cluster, facts), key=lambda host: host not in running)
        return self.session.via(self.session.select(managers))

    @property
    def workers(self) -> list[Remote]:
        """The reachable workers."""
        workers = self.session.cluster.hosts_with_role("worker")
        return self.session.select(host for host in workers if host.name in self.plan.facts)

    @property
    def observed(self) -> Published:
        """What was published when the plan was made."""
        return self.deploy.observed.published or Published()


class Step(PlannedStep, ABC):
    """One action of a deploy. Its fields hold what was planned for it, and their defaults mean that nothing was.

    Attributes:
        needs_publication: Whether to skip the step in a deploy that publishes nothing.
    """

    needs_publication: ClassVar[bool] = False

    @abstractmethod
    def apply(self, run: Run) -> None:
        """Perform the step. It is called even without `work`, and must be safe to repeat after an interruption."""
