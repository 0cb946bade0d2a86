"""Decide which secrets, project files, registry logins and certificates each host needs.

They are not part of a host's generation, so deploying an application changes no host. Specs and routes identify them by
digest, so a plan needs neither a checkout nor their content.

- A worker needs the secrets and project files of each version that it may have to start, and the logins of the registries
  from which it pulls those versions.
- A load balancer needs the certificates of all routes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.versions import with_current_settings

from ..common.formatting import join_truncated
from ..config.model.cluster import Cluster, Host
from ..config.model.secrets import Secrets
from ..config.model.service import Published, Services, desired_routes
from ..facts.model import Facts
from ..facts.service_files import (
    ServiceFile,
    app_of_path,
    certificate_file,
    files_of_spec,
    is_installed,
    service_file_paths,
)
from .file_contents import can_run_on, login_files, service_files_of

_MAX_NAMED_FILES = 4


@dataclass(frozen=True, slots=True)
class ServiceFilesPlan:
    """The service files to install. `ServiceFilesPlan()` changes nothing.

    Attributes:
        app: The application that is deployed, or None if the plan covers all applications.
        missing: The files that each host lacks or has in an altered form. Hosts that lack none are left out.
        present: The paths of the files that each host has, for `app` only.
        desired: The content of the files that services.yml describes, by path. Consul must store them.
        has_unneeded: Whether a host has a file that no version needs.
        logins: The content of the registry logins that any version needs, by path. Consul must store them too.
    """

    app: str | None = None
    missing: Mapping[str, tuple[ServiceFile, ...]] = field(default_factory=dict)
    present: Mapping[str, frozenset[str]] = field(default_factory=dict)
    desired: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    has_unneeded: bool = False
    logins: Mapping[str, bytes] = field(default_factory=dict, repr=False)

    @property
    def has_work(self) -> bool:
        """Whether a host lacks a file."""
        return bool(self.missing)

    @property
    def has_files(self) -> bool:
        """Whether any file is involved. If not, there is nothing to prune."""
        return bool(self.missing or self.desired or any(self.present.values()))

    @property
    def lines(self) -> list[str]:
        """One line per group of hosts that get the same files: `+ secrets of web, nginx.conf of proxy to w1, w2`."""
        hosts: dict[tuple[str, ...], list[str]] = {}
        for name, files in self.missing.items():
            hosts.setdefault(tuple(dict.fromkeys(file.label for file in files)), []).append(name)
        return [f"+ {join_truncated(labels, _MAX_NAMED_FILES)} to {', '.join(names)}" for labels, names in hosts.items()]


def plan_service_files(
    cluster: Cluster,
    facts: Mapping[str, Facts],
    published: Published | None,
    secrets: Secrets,
    services: Services | None = None,
) -> ServiceFilesPlan:
    """Compare the files that the hosts need with those that the probe has listed.

    Args:
        facts: The facts of the hosts to plan for.
        published: The cluster's services, with their routes and versions.
        services: The application to deploy, after `with_secret_digests` and with resolved images. None plans for all
            applications as they are published, so a secret that was set since their deploy is not handed out.
    """
    app, needs = services.app if services is not None else None, FileNeeds.of(published or Published(), services)
    missing, present, has_unneeded = {}, {}, False
    for name, fact in facts.items():
        needed = needs.on_host(cluster, cluster.host(name), secrets)
        present[name] = frozenset(path for path in service_file_paths(fact) if app in (None, app_of_path(path)))
        has_unneeded |= bool(present[name] - {file.path for file in needed})
        if lacking := tuple(file for file in needed if not is_installed(file, fact)):
            missing[name] = lacking
    desired = service_files_of(services, secrets) if services is not None else {}
    return ServiceFilesPlan(app, missing, present, desired, has_unneeded, needs.logins(cluster, secrets))


@dataclass(frozen=True, slots=True)
class FileNeeds:
    """The versions and routes whose files must exist.

    Attributes:
        desired: The specs by name. A removed service needs no files, because each instance has its own copies.
        active: The other versions that the primary may start.
        previous: The targets of `service.rollback`.
        volume_hosts: Volume -> the host that has its data.
    """

    desired: Mapping[str, ServiceSpec]
    active: tuple[ServiceSpec, ...]
    previous: tuple[ServiceSpec, ...]
    routes: tuple[Route, ...]
    volume_hosts: Mapping[str, str]

    @classmethod
    def of(cls, published: Published, services: Services | None = None) -> FileNeeds:
        """Return the needs of `services` once they are published, or by default those of all published services."""
        desired = published.services if services is None else {service.name: service.spec() for service in services}
        routes = published.routes if services is None else desired_routes(services).routes

        def of_desired(specs: Iterable[ServiceSpec]) -> tuple[ServiceSpec, ...]:
            # An unverified spec comes from a worker's disk, which could name the files of any version.
            return tuple(s for s in specs if s.name in desired and s.app == desired[s.name].app and not s.unverified)

        versions = published.versions
        active = of_desired(versions.active if versions else published.services.values())
        return cls(desired, active, of_desired(versions.previous if versions else ()), routes, published.volume_hosts)

    def on_host(self, cluster: Cluster, host: Host, secrets: Secrets) -> list[ServiceFile]:
        """Return the files that the host needs, without duplicates."""
        specs = list(self._specs(host))
        files = [
            *(file for spec in specs for file in files_of_spec(spec)),
            *login_files(specs, cluster.registries, secrets.services),
            *(self._certificates() if host.has_role("loadbalancer") else ()),
        ]
        return list({file.path: file for file in files}.values())

    def logins(self, cluster: Cluster, secrets: Secrets) -> dict[str, bytes]:
        """Return the content of the registry logins that any host may need, by path."""
        files = login_files(self._specs(None), cluster.registries, secrets.services)
        return {file.path: file.content for file in files if file.content}

    def in_consul(self) -> set[str]:
        """Return the paths of the files that Consul must store, even if no current host needs them."""
        files = (file for spec in self._specs(None) for file in files_of_spec(spec))
        return {file.path for file in (*files, *self._certificates())}

    def _specs(self, host: Host | None) -> Iterator[ServiceSpec]:
        """Yield the versions that the host, or any host, may have to start."""

        def may_run(spec: ServiceSpec) -> bool:
            return host is None or can_run_on(spec, host, self.volume_hosts)

        yield from filter(may_run, (*self.desired.values(), *self.active))
        # A rollback keeps the current labels. Wider ones must not spread the secrets of an earlier version.
        for spec in filter(may_run, self.previous):
            if may_run(current := self.desired[spec.name]):
                yield with_current_settings(spec, current)

    def _certificates(self) -> Iterator[ServiceFile]:
        for route in self.routes:
            if route.custom_certificate and route.service in self.desired:
                yield certificate_file(self.desired[route.service].app, route)
