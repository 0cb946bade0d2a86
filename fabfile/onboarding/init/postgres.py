"""Turn a project's PostgreSQL containers into `postgres` entries, and replicate them if the workers have capacity."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace

from nexus_agents.protocol.capacity import request_mb
from nexus_agents.protocol.network import ClusterHost

from ...common.errors import InvalidFile
from ...config.model.postgres import MEMBERS, MIN_MEMBER_MEMORY_MB, PASSWORD_VARIABLE, PORT
from ...config.model.service import Service, Services
from ...config.placement.capacity import Workload
from ...config.services.keys.image import database_data_directory
from ...storage.postgres.expand import with_layouts
from ...storage.postgres.plan import DatabaseState, Workers, plan_database
from ..importers.builds import read_stage
from ..importers.model import ProjectDraft, ServiceDraft
from ..importers.values import try_interpolate
from .databases import POSTGRES, database_of_image
from .model import Application
from .repository import Repository

_OFFICIAL_IMAGE = re.compile(r"(docker\.io/)?(library/)?postgres(:(?P<version>[0-9]*)[\w.-]*)?(@.*)?")
_DATA_ROOT = "/var/lib/postgresql"
# A `postgres` entry has built-in equivalents of these keys. The services.yml parser accepts or rejects all other keys.
_REPLACED_KEYS = (
    *("image", "pull", "args", "port", "ports", "check", "backup", "restore", "init", "user", "restart", "stop_signal"),
    *("env_file", "secret_files", "hostname"),
)
# The variables that the server needs. Others are dropped: they often come from a file that the application also uses.
_SERVER_VARIABLE = re.compile(r"POSTGRES_(USER|DB|INITDB_\w+)(_FILE)?|PGDATA|TZ|LANG|LC_\w+")
_PARAMETER = re.compile(r"\0(?:-c[\0 ]?|--)([\w.-]+)=([^\0]*)")  # matches in the result of `_arguments`
# Common extensions in the official image that only a superuser can create.
_UNTRUSTED = "pg_stat_statements|earthdistance|dblink|postgres_fdw|file_fdw|bloom|moddatetime|pgstattuple|pg_prewarm|xml2"
_NEEDS_SUPERUSER = (
    rf"(?i:extension\W+(if not exists\W+)?({_UNTRUSTED})\b)|\bCREATE (ROLE|USER|EVENT TRIGGER|PUBLICATION)\b"
    r"|(?im:(^|[;\"'])[ \t]*create (role|user) \S+( *;| (with|(no)?login|password|owner)\b)|disable trigger all)"
    r"|\bsession_replication_role\b|\bBloomExtension\("
)
_CREATES_USER = re.compile(r"\b((?<!py )createuser|(?i:create (role|user) ))\b")
_DEFAULT_BUFFERS_MB = 128


def convert_databases(
    repository: Repository, project: ProjectDraft, workers: Mapping[str, ClusterHost], app: Application
) -> None:
    """Replace each PostgreSQL container in `project` with a `postgres` entry, replicated if possible.

    `project` must already be valid. If a database stays an ordinary container, the reason goes to `app.comments`. If it
    gets only one member, the reason goes to `app.single_reasons`.
    """
    for n, draft in enumerate(project.services):
        image = str(try_interpolate(draft.keys.get("image", ""), repository.lookup))
        if database_of_image(image) is not POSTGRES or draft.is_disabled:
            continue
        obstacles = (*_server_obstacles(draft, image, repository), *_client_obstacles(project, repository))
        if not obstacles:
            entry = project.services[n] = _as_entry(draft, image)
            obstacles = _parser_obstacles(project, repository)
        if obstacles:
            project.services[n] = draft
            app.comments.append(f"{draft.name} stays an ordinary container: {obstacles[0]}")
            continue
        entry.keys["replicas"] = MEMBERS
        invalid = next(iter(_parser_obstacles(project, repository)), "")
        if obstacle := invalid or _placement_obstacle(repository.parse(project), workers):
            del entry.keys["replicas"]
            app.single_reasons[draft.name] = obstacle
        else:
            app.comments.append(f"{draft.name} is replicated on three hosts; queries are slow unless they are in one region")


def _server_obstacles(draft: ServiceDraft, image: str, repository: Repository) -> Iterator[str]:
    """Yield each reason why a `postgres` entry would behave differently from this container."""
    variables = {name: str(try_interpolate(text, repository.lookup)) for name, text in draft.variables.items()}
    if not _OFFICIAL_IMAGE.fullmatch(image):
        yield f"{image} is not the official image"
    if re.search(r":\d+(beta|rc)", image):
        yield f"{image} is a prerelease"
    if "wal_level=logical" in _arguments(draft).replace("-", "_"):
        yield "logical replication needs a superuser"
    if "initdb.d" in f"{draft.keys} {draft.notes}":  # a note names a script that is missing or too large
        yield "it has init scripts"
    if variables.get("POSTGRES_HOST_AUTH_METHOD") == "trust" or not _password_secret(draft):
        yield "its clients may have no password"
    if any(map(_SERVER_VARIABLE.fullmatch, draft.keys.get("secrets", ()))):
        yield "its user or database name is a secret"
    if variables.get("PGPORT", str(PORT)) != str(PORT):
        yield f"it does not use port {PORT}"
    if _PARAMETER.sub("", _arguments(draft)) not in ("", "\0postgres"):
        yield "it has its own command"
    for target in draft.volume_targets:
        if not (target.startswith(_DATA_ROOT) or variables.get("PGDATA", "").startswith(target)):
            yield f"it mounts {target}"


def _client_obstacles(project: ProjectDraft, repository: Repository) -> Iterator[str]:
    """Yield the signs that the application relies on the official image's superuser."""
    for path, text in {**repository.sources, **repository.sql_migrations}.items():
        if re.search(_NEEDS_SUPERUSER, text):
            yield f"{path} needs a superuser"
    stages = (read_stage(client.keys["build"], repository.files) for client in project.services if client.builds_image)
    commands = " ".join((*(stage.command for stage in stages), *(str(client.keys) for client in project.services)))
    scripts = (
        repository.scan(path)
        for name, paths in repository.scripts.items()
        if name.endswith((".sh", "entrypoint")) and name in commands
        for path in paths
    )
    if _CREATES_USER.search(" ".join((commands, *scripts))):
        yield "a command creates another user, which needs a superuser"


def _parser_obstacles(project: ProjectDraft, repository: Repository) -> tuple[str, ...]:
    try:
        repository.parse(project)
    except InvalidFile as invalid:
        return tuple(f"{'.'.join(map(str, error.path[1:]))}: {error.message}" for error in invalid.validation_errors)
    return ()


def _arguments(draft: ServiceDraft) -> str:
    """Return the container's arguments as one string, with a NUL before each argument."""
    return "".join(f"\0{word}" for word in draft.keys.get("args", ()))


def _password_secret(draft: ServiceDraft) -> str:
    file = draft.variables.get(f"{PASSWORD_VARIABLE}_FILE", "").removeprefix("/run/secrets/")
    return str(draft.keys.get("secrets", {}).get(PASSWORD_VARIABLE) or draft.keys.get("secret_files", {}).get(file, ""))


def _as_entry(draft: ServiceDraft, image: str) -> ServiceDraft:
    """Convert a container to a `postgres` entry with the same names, password and volume, so clients need no change."""
    tagged = _OFFICIAL_IMAGE.sub(r"\g<version>", image)
    version = int(tagged or (18 if _DATA_ROOT in draft.volume_targets else 17))  # version 18 mounts _DATA_ROOT itself
    parameters = {name.replace("-", "_"): value for name, value in _PARAMETER.findall(_arguments(draft))}
    keys = {key: value for key, value in draft.keys.items() if key not in _REPLACED_KEYS}
    keys["postgres"] = {"version": version, "parameters": parameters} if parameters else version
    keys["secrets"] = {PASSWORD_VARIABLE: _password_secret(draft)}
    if (hostname := draft.keys.get("hostname", draft.name)) not in (draft.name, *keys.get("aliases", ())):
        keys["aliases"] = [*keys.get("aliases", ()), hostname]
    if keys.get("volumes") == [f"{draft.name}-data:{database_data_directory(f'postgres:{version}')}"]:
        del keys["volumes"]  # the default
    env = {"POSTGRES_USER": "postgres"} | {n: text for n, text in draft.variables.items() if _SERVER_VARIABLE.fullmatch(n)}
    outdated = ("healthcheck", "check", "env_file", "volumes", "user", "hostname", "restart", "backup")
    notes = [note for note in draft.notes if not note.key.startswith(outdated)]
    entry = replace(draft, keys=keys, env=env, env_from_files={}, notes=notes)
    entry.note_decision(
        "postgres", "it starts empty, runs on Debian, and its user is not a superuser: docs/guides/postgres.md"
    )
    return entry


def _member_mb(database: Service) -> int:
    """Return the memory in MB that one member needs. `shared_buffers` without a unit counts blocks of 8 kB."""
    parameters = database.postgres.parameters if database.postgres else {}
    size = re.search(r"(\d{1,12}(?:\.\d+)?) *([kMGT]?)", parameters.get("shared_buffers", ""))
    buffers_kb = float(size[1]) * (1024 ** "kMGT".index(size[2]) if size[2] else 8) if size else 0
    return MIN_MEMBER_MEMORY_MB + max(0, int(buffers_kb / 1024) - _DEFAULT_BUFFERS_MB)


def _placement_obstacle(services: Services, hosts: Mapping[str, ClusterHost]) -> str:
    """Return why a deploy could not place the replicated databases, or an empty string if it could.

    This function runs the same planners as a deploy.
    """
    workers = Workers(hosts=hosts, free_mb={name: host.allocatable_mb or 0 for name, host in hosts.items()})
    layouts = {}
    for database in (service for service in services if service.postgres and service.postgres.members == MEMBERS):
        if len(workers.candidates(database.labels)) < MEMBERS:
            return f"replication needs three available workers{' with its labels' if database.labels else ''}"
        unlimited = replace(database, memory_mb=None)  # the limit is checked below
        if layout := plan_database(unlimited, MEMBERS, DatabaseState(), workers, now=0).layout:
            if len(workers.architectures(layout.hosts)) > 1:
                return "replication needs three workers of one architecture"
            needed_mb = _member_mb(database)
            if (database.memory_mb or min(workers.free_mb[host] for host in layout.hosts if host)) < needed_mb:
                return f"replication needs {needed_mb} MB of memory, on each worker and in any limit"
            layouts[database.name] = layout
            workers = workers.reserving(layout.hosts, request_mb(database))
    forecast = Workload(hosts=hosts, specs={s.name: s.spec() for s in with_layouts(services, layouts)}).forecast()
    release_mb = max((request_mb(service) for service in services if service.release), default=0)
    fits = not forecast.shortages and max(forecast.free_mb.values()) >= release_mb
    return "" if fits else "replication needs more free memory on the workers"
