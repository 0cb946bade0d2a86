"""Expand the databases of services.yml into the services that a deploy publishes. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from nexus_agents.protocol.spec import DEFAULT_RESTART_AFTER, CheckKind, ContainerOptions, Group, HealthCheck, Replicas

from ...config.model import postgres
from ...config.model.cluster import Cluster
from ...config.model.image import ImageBuild
from ...config.model.postgres import Database, Layout, PostgresSettings, apply_layout
from ...config.model.service import Service, Services, VolumeBackup
from ...config.services.keys.image import database_data_directory
from ...config.services.postgres import member_names_of

_PROXY_MEMORY_MB = 128
_SHARED_MEMORY_MB = 256  # with Docker's 64, concurrent parallel queries fail
# A WAL sender that is terminated blocks on its last message to a lost standby, and the checkpoint waits for the sender.
# A limit of six retransmissions shortens this wait from 15 minutes to 25 s. PostgreSQL's tcp_user_timeout is not used,
# because it would also disconnect slow readers.
_MEMBER_SYSCTLS = {"net.ipv4.tcp_retries2": "6"}
_GROUP_CHECK = HealthCheck(
    kind=CheckKind.HTTP, path=postgres.READY_PATH, port=postgres.STATUS_PORT, timeout=2.0, readiness_only=True
)


def with_default_backups(services: Services, cluster: Cluster) -> Services:
    """Schedule dumps of each database whose volume has no `backup` setting, if the cluster has a repository."""

    def schedule(service: Service) -> Service:
        if not (cluster.backups and service.postgres) or service.volume_backups:
            return service
        return replace(service, volume_backups=dict.fromkeys(service.pinned_volumes, VolumeBackup()))

    return replace(services, entries=tuple(map(schedule, services)))


def choose_recipe(server: Service, deployed: Database | None) -> int:
    """Return the deployed recipe, unless the database restarts anyway."""
    return postgres.recipe_of(deployed.service) if deployed and not is_replaced(server, deployed) else postgres.RECIPE


def is_replaced(server: Service, deployed: Database) -> bool:
    """Return whether the database is adopted, or gets another image or number of members."""
    if not (deployed.service.engine and server.postgres):
        return True
    spec, recipe = deployed.service, postgres.recipe_of(deployed.service)
    if deployed.members:
        build, built = _member_build(server, recipe), spec.variants.get(str(spec.image), {})
        has_same_image = all(build.recipe_digest(arch) in name for arch, name in built.items())
    else:
        has_same_image = server.local or server.image in (spec.image, str(spec.image).partition("@")[0])
    return not has_same_image or server.postgres.members != (len(deployed.members) or 1)


def with_recipes(services: Services, recipes: Mapping[str, int]) -> Services:
    """Record each database's recipe, by qualified name, and apply its defaults."""

    def apply(service: Service) -> Service:
        if (recipe := recipes.get(service.name, 1)) == 1:
            return service
        options = replace(service.options, shm_size=service.options.shm_size or _SHARED_MEMORY_MB)
        return replace(service, env={**service.env, postgres.RECIPE_VARIABLE: str(recipe)}, options=options)

    return replace(services, entries=tuple(map(apply, services)))


def _member_build(server: Service, recipe: int) -> ImageBuild:
    args = {"BASE": str(server.image)} | ({"DATABASE": server.name} if recipe > 1 else {})
    return ImageBuild(context=postgres.SOURCES, args=args, recipe=recipe)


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
    sysctls = _MEMBER_SYSCTLS if postgres.recipe_of(server) >= postgres.TCP_RETRIES_RECIPE else {}
    member = replace(
        server,
        postgres=None,
        image="nexus-postgres",
        image_build=_member_build(server, postgres.recipe_of(server)),
        env={**server.env, **identity},
        options=replace(
            server.options, entrypoint=postgres.MEMBER_ENTRYPOINT, sysctls={**sysctls, **server.options.sysctls}
        ),
        check=_GROUP_CHECK,
        drain_timeout=0.0,
        restart_after=DEFAULT_RESTART_AFTER,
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
        env=identity | {name: value for name, value in server.env.items() if name == postgres.RECIPE_VARIABLE},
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
