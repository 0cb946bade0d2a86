"""Decide which secrets, project files, registry logins and certificates each host lacks.

They are not part of a host's generation, so deploying an application changes no host. Specs and routes identify them by
digest, so a plan needs neither a checkout nor their content.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.delivery import ArtifactKind, list_needs, list_stored_files

from ...common.formatting import join_truncated
from ...config.model.cluster import Cluster
from ...config.model.resolved import ResolvedServices
from ...config.model.secrets import Secrets
from ...config.model.service import Published
from ...session.facts.model import Facts
from ...session.facts.service_files import ServiceFile, app_of_path, is_installed, service_file_paths
from .file_contents import login_files, service_files_of
from .model import describe_host
from .plan import catalog_of
from .variants import host_architectures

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
    services: ResolvedServices | None = None,
) -> ServiceFilesPlan:
    """Compare the files that the hosts need with those that the probe has listed.

    Args:
        facts: The facts of the hosts to plan for.
        published: The cluster's services, with their routes and versions.
        services: Those of the application to deploy. None plans for all
            applications as they are published, so a secret that was set since their deploy is not handed out.
    """
    app = services.app if services is not None else None
    if cluster.deploy_key:  # it changes no file, and a host that has missed one gets it from the managers
        return ServiceFilesPlan(app)
    by_host, stored = list_needed_files(cluster, published or Published(), secrets, services)
    missing, present, has_unneeded = {}, {}, False
    for name, fact in facts.items():
        needed = by_host[name].values()
        present[name] = frozenset(path for path in service_file_paths(fact) if app in (None, app_of_path(path)))
        has_unneeded |= bool(present[name] - {file.path for file in needed})
        if lacking := tuple(file for file in needed if not is_installed(file, fact)):
            missing[name] = lacking
    desired = service_files_of(services, secrets) if services is not None else {}
    logins = {file.path: file.content for file in stored if file.content}
    return ServiceFilesPlan(app, missing, present, desired, has_unneeded, logins)


def list_needed_files(
    cluster: Cluster, published: Published, secrets: Secrets, services: ResolvedServices | None = None
) -> tuple[dict[str, dict[str, ServiceFile]], list[ServiceFile]]:
    """Return the files that each host needs, by host and path, and those that Consul must store."""
    catalog = catalog_of(published, services)
    specs = (*catalog.desired.values(), *catalog.versions.specs)
    logins = {file.path: file for file in login_files(specs, cluster.registries, secrets.services)}
    catalog = replace(catalog, logins={path: file.digest for path, file in logins.items()})
    architectures = host_architectures({}, published)
    hosts = {host.name: describe_host(host, architectures.get(host.name)) for host in cluster.hosts}
    stored = {a: logins.get(a.name) or ServiceFile(a.name, a.build, a.label) for a in list_stored_files(catalog)}
    by_host: dict[str, dict[str, ServiceFile]] = {name: {} for name in hosts}
    for need in list_needs(catalog, hosts):
        if need.artifact.kind == ArtifactKind.FILE:
            by_host[need.host][need.artifact.name] = stored[need.artifact]
    return by_host, list(stored.values())
