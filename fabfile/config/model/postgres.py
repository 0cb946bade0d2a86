"""A PostgreSQL database as ordinary services, and the interface of the programs in remote_agents/postgres.

One member is one service. Three members are a `Group`: a proxy with the database's name, and the services NAME-1 to NAME-3,
which mount the same volume on different hosts. The published specs are the only record of where the members run.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from nexus_agents.protocol.postgres import PARAMETER_PREFIX as PARAMETER_PREFIX
from nexus_agents.protocol.postgres import PROGRAMS as PROGRAMS
from nexus_agents.protocol.postgres import SERVER as SERVER
from nexus_agents.protocol.spec import Replicas, ServiceSpec

ENGINE = "postgres"
MEMBERS = 3  # of a replicated database
ADMIN = "nexus_admin"  # the superuser
PORT = 5432
STATUS_PORT = 8009  # of members and proxies
READY_PATH = "/ready"

SOURCES = "postgres"  # the directory in remote_agents/
# The version of the programs and defaults. A deployed database keeps its own until the operator updates it, or changes its
# `image` or its number of members. 0.4.0 had the first, and did not record it.
RECIPE = 5
ARCHIVE_RECIPE = 3  # the first whose servers retain their write-ahead log for continuous backups
TCP_RETRIES_RECIPE = 4  # the first recipe whose members limit their TCP retransmissions to a lost host
UPDATE_COMMAND = "inv service.deploy --update-databases"
MIN_MEMBER_MEMORY_MB = 256  # an idle member uses about 175
MEMBER_OVERHEAD = 192 << 20  # bytes besides the data: etcd allocates two logs of 64 MB, and PostgreSQL needs its own

MEMBER_ENTRYPOINT = (*SERVER, "member")
PROXY_ENTRYPOINT = ("haproxy", "-db", "-f", f"{PROGRAMS}/haproxy.cfg")

NAME_VARIABLE = "NEXUS_PG_NAME"  # the database's name in services.yml; for members and proxies
GENERATION_VARIABLE = "NEXUS_PG_GENERATION"  # for members and proxies
VERSION_VARIABLE = "NEXUS_PG_VERSION"  # the major version in services.yml
VOLUME_VARIABLE = "NEXUS_PG_VOLUME"  # where the volume is mounted
RECIPE_VARIABLE = "NEXUS_PG_RECIPE"
EXTENSIONS_VARIABLE = "NEXUS_PG_EXTENSIONS"  # those to create at the start, separated by spaces
INTERNAL_VARIABLES = (
    EXTENSIONS_VARIABLE,
    RECIPE_VARIABLE,
    NAME_VARIABLE,
    GENERATION_VARIABLE,
    VERSION_VARIABLE,
    VOLUME_VARIABLE,
)
PASSWORD_VARIABLE = "POSTGRES_PASSWORD"  # the owner's
ADMIN_PASSWORD_VARIABLE = "NEXUS_PG_ADMIN_PASSWORD"


@dataclass(frozen=True, slots=True)
class PostgresSettings:
    """A database as services.yml describes it. `version` is the major version, and `members` is 1 or `MEMBERS`."""

    version: int
    members: int
    parameters: Mapping[str, str]
    extensions: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Layout:
    """Where a replicated database runs. `hosts` has each member's host, or an empty string for a vacancy."""

    generation: int
    hosts: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Database:
    """The specs of a database. `service` is the single server, or else the proxy of the `members`."""

    service: ServiceSpec
    members: tuple[ServiceSpec, ...] = ()

    @property
    def name(self) -> str:
        return self.service.name

    @property
    def specs(self) -> tuple[ServiceSpec, ...]:
        return (self.service, *self.members)

    @property
    def volume(self) -> str:
        return self.specs[-1].pinned_volumes[0]

    @property
    def layout(self) -> Layout | None:
        """None for a single server."""
        return Layout(self.service.generation, tuple(m.member_host for m in self.members)) if self.members else None

    def with_layout(self, layout: Layout) -> Database:
        """Return the published database with another layout. Only a new generation restarts the members that stay."""
        service, *members = (apply_layout(spec, layout) for spec in self.specs)
        if layout.generation != self.service.generation:
            service, *members = (spec.with_computed_revision() for spec in (service, *members))
        return Database(service, tuple(members))


def recipe_of(spec: ServiceSpec) -> int:
    """Return the `RECIPE` of a server, a member or a proxy."""
    return int(spec.env.get(RECIPE_VARIABLE, 1))


def apply_layout[Spec: ServiceSpec](spec: Spec, layout: Layout) -> Spec:
    """Return a proxy or a member with the layout's generation and host."""
    if spec.group is None:
        return spec
    group, env = replace(spec.group, generation=layout.generation), {**spec.env, GENERATION_VARIABLE: str(layout.generation)}
    if not group.member:
        return replace(spec, group=group, env=env)
    if host := layout.hosts[group.member - 1]:
        return replace(spec, group=group, env=env, labels={"host": host}, replicas=Replicas(all=True))
    return replace(spec, group=group, env=env, labels={}, replicas=Replicas(min=0, max=0))


def find_databases(specs: Iterable[ServiceSpec]) -> Mapping[str, Database]:
    """Return the databases among expanded specs, by qualified name."""
    own = sorted((spec for spec in specs if spec.engine == ENGINE), key=lambda spec: spec.name)
    return {
        spec.name: Database(spec, tuple(m for m in own if m.member_of == spec.name)) for spec in own if not spec.is_member
    }
