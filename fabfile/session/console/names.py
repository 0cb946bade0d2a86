"""Resolve the service and volume names of a command line to their cluster-wide names.

In the project of the application `shop`, `web` means `shop_web`, and with `--env staging` it means `shop-staging_web`.
`blog_web` is accepted everywhere. The default application's `web` is `default_web` in another application's project.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from nexus_agents.protocol.applications import DEFAULT_APP, qualified_name, short_name
from nexus_agents.protocol.spec import member_names

from ...common.errors import InputError, RefusedError
from ...common.formatting import join_truncated, quote_value
from ...common.refusals import Refusal
from ...config.model.application import list_applications
from ...config.model.cluster import Cluster
from ...config.model.service import Published
from ..consul_client.kv import KvStore
from ..consul_client.published_services import read_published_services
from ..ssh.fleet import Fleet
from ..workspace.services_file import load_application

_DEFAULT_PREFIX = f"{DEFAULT_APP}_"
_MAX_SUGGESTIONS = 5


@dataclass(frozen=True, slots=True)
class NameScope:
    """The names of one kind, services or volumes, as seen from an application's project.

    Attributes:
        owners: The application of each existing name. The value is empty for a volume that no application claims.
        is_environment: Whether `--env` was given, which excludes all other applications.
    """

    app: str
    owners: Mapping[str, str]
    is_environment: bool = False

    def resolve(self, name: str) -> str:
        """Return the cluster-wide name, which need not exist. Raises InputError if another application has taken it."""
        own = qualified_name(self.app, name)
        if self.app == DEFAULT_APP or self.owners.get(name) == self.app:
            return name
        if self.owners.get(own) in (self.app, ""):
            return own
        if not self.is_environment:
            if name.startswith(_DEFAULT_PREFIX):
                return name.removeprefix(_DEFAULT_PREFIX)
            if self._is_qualified(name):
                return name
        resolved = name if name.startswith(qualified_name(self.app, "")) else own
        if owner := self.owners.get(resolved):
            hint = f"to use it anyway, write {spell_name(self.app, owner, resolved)}"
            raise InputError([f"{resolved} belongs to the application {owner}, not to {self.app}"], hint)
        return resolved

    def _is_qualified(self, name: str) -> bool:
        """Return whether the name starts with that of an application. A plain name may also contain `_`."""
        prefix, separator, _ = name.partition("_")
        if not separator or self.owners.get(name) == DEFAULT_APP:
            return False
        return name in self.owners or prefix in self.owners.values()

    def suggest(self, name: str) -> str:
        """Return `did you mean blog_web?` if other applications have this short name, or else an empty string."""
        others = [
            spell_name(self.app, owner, other)
            for other, owner in sorted(self.owners.items())
            if owner not in (self.app, "") and short_name(owner, other) == name
        ]
        return f"did you mean {join_truncated(others, _MAX_SUGGESTIONS)}?" if others else ""


def spell_name(project: str, owner: str, name: str) -> str:
    """Return the argument that selects `name`, a cluster-wide name of `owner`, in the project of another application."""
    return f"{_DEFAULT_PREFIX}{name}" if owner == DEFAULT_APP != project else name


def project_app(cluster: Cluster, env: str = "") -> str:
    """Return the application of the project and `--env`. Raises InputError if either is invalid, or RefusedError."""
    app = load_application(cluster.source.parent, env).name
    require_app_of_key(cluster, app)
    return app


def require_app_of_key(cluster: Cluster, app: str) -> None:
    """Raise RefusedError if this machine has a deploy key for another application."""
    if (key := cluster.deploy_key) and key.app != app:
        hint = f"add --env {key.app.removeprefix(f'{app}-')}" if key.app.startswith(f"{app}-") else "check `app` and --env"
        raise RefusedError(Refusal.OTHER_APPLICATION, f"the deploy key {key.name} is for {key.app}, not for {app}", hint)


def resolve_service(cluster: Cluster, name: str, env: str = "") -> str:
    """Return the cluster-wide name of a service, or "" for "". Queries a manager only in a named application's project.

    The caller reports a service that does not exist, unless other applications have one of that name.

    Raises:
        InputError: The name selects no service of this application, but one of another.
    """
    if not name or project_app(cluster, env) == DEFAULT_APP:
        return name
    scope = fetch_service_scope(cluster, env)
    resolved = scope.resolve(name)
    if resolved not in scope.owners and (suggestion := scope.suggest(name)):
        raise InputError([f"{quote_value(name)}: service not found in {scope.app}; {suggestion}"], "inv service.list")
    return resolved


def fetch_member_names(cluster: Cluster, names: Collection[str]) -> list[str]:
    """Return the names of these services' members. There are none if no manager responds."""
    specs = _fetch_published(cluster).services if names else {}
    return [member for name in names for member in member_names(specs, name)]


def fetch_service_scope(cluster: Cluster, env: str = "") -> NameScope:
    """Return the deployed services as seen from the project. There are none if no manager responds."""
    app, specs = project_app(cluster, env), _fetch_published(cluster).services
    return NameScope(app, {name: spec.app for name, spec in specs.items()}, bool(env))


def resolve_volume(cluster: Cluster, name: str, env: str = "") -> str:
    """Like `resolve_service`, for a volume. It need not exist, because its backups outlive it."""
    if (app := project_app(cluster, env)) == DEFAULT_APP:
        return name
    published = _fetch_published(cluster)
    retained = {volume: owner.name for owner in list_applications(published) for volume in owner.volumes}
    used = {mount.source: spec.app for spec in published.services.values() for mount in spec.volumes if mount.is_named}
    return NameScope(app, dict.fromkeys(published.volume_hosts, "") | retained | used, bool(env)).resolve(name)


def _fetch_published(cluster: Cluster) -> Published:
    """Return an empty state if no manager responds, because logs, exec and live backups work without one."""
    with Fleet(cluster, cluster.hosts_with_role("manager")) as managers:
        return read_published_services(KvStore(managers, stale=True)) or Published()
