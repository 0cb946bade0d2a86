"""Expand the databases of services.yml into the services that a deploy publishes. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from nexus_agents.protocol.spec import CheckKind, ContainerOptions, Group, HealthCheck, Replicas

from ..config.model import postgres
from ..config.model.cluster import Cluster
from ..config.model.image import ImageBuild
from ..config.model.postgres import Layout, PostgresSettings, apply_layout
from ..config.model.service import Service, Services, VolumeBackup
from ..config.services.keys.image import database_data_directory
from ..config.services.postgres import member_names_of

_DEFAULT_BACKUP = VolumeBackup(every=3600.0, keep=30 * 86400.0)
_PROXY_MEMORY_MB = 128
_GROUP_CHECK = HealthCheck(
    kind=CheckKind.HTTP, path=postgres.READY_PATH, port=postgres.STATUS_PORT, timeout=2.0, readiness_only=True
)


def with_default_backups(services: Services, cluster: Cluster) -> Services:
    """Schedule dumps of each database whose volume has no `backup` setting, if the cluster has a repository."""

    def schedule(service: Service) -> Service:
        if not (cluster.backups and service.postgres) or service.volume_backups:
            return service
        return replace(service, volume_backups=dict.fromkeys(service.pinned_volumes, _DEFAULT_BACKUP))

    return replace(services, entries=tuple(map(schedule, services)))


def with_layouts(services: Services, layouts: Mapping[str, Layout]) -> Services:
    """Replace each database that has a layout, by qualified name, with its proxy and its members."""
    entries: list[Service] = []
    for service in services:
        if service.postgres and (layout := layouts.get(service.name)):
            entries += (apply_layout(part, layout) for part in _replicate(service, service.postgres))
        else:
            entries.append(service)
    return replace(services, entries=tuple(entries))


def _replicate(server: Service, settings: PostgresSettings) -> Sequence[Service]:
    network = f"members.{server.name}"  # no name in services.yml has a dot, so no other service can join it
    identity = {postgres.NAME_VARIABLE: server.short_name}
    member = replace(
        server,
        postgres=None,
        image="nexus-postgres",
        image_build=ImageBuild(context=postgres.SOURCES, args={"BASE": str(server.image)}, recipe=postgres.RECIPE),
        env={**server.env, **identity},
        options=replace(server.options, entrypoint=postgres.MEMBER_ENTRYPOINT),
        check=_GROUP_CHECK,
        drain_timeout=0.0,
        networks=(network,),
        aliases=(),
        ports=(),
    )
    image_volume = str(database_data_directory(f"postgres:{settings.version}"))
    proxy = Service(
        name=server.name,
        app=server.app,
        engine=server.engine,
        group=Group(name=server.name),
        image=member.image,
        image_build=member.image_build,
        user="postgres",
        env=identity,
        options=ContainerOptions(entrypoint=postgres.PROXY_ENTRYPOINT, stop_signal="SIGTERM", tmpfs=(image_volume,)),
        memory_mb=_PROXY_MEMORY_MB,
        check=_GROUP_CHECK,
        replicas=Replicas(all=True),
        prefer_local=True,
        member_labels=server.labels,
        port=server.port,
        target_port=server.target_port,
        ports=server.ports,
        networks=tuple(sorted((*server.networks, network))),
        internal=server.internal,
        aliases=server.aliases,
        line=server.line,
        key_lines=server.key_lines,
    )
    names = enumerate(member_names_of(server.name), start=1)
    return [proxy, *(replace(member, name=name, group=Group(name=server.name, member=number)) for number, name in names)]
