"""Keys that select or build an image, and the data directories of well-known database images.

With `source`, `build` can instead be the command that builds the source. The `source` module validates that form.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from voluptuous import Invalid, Schema

from nexus_agents.protocol.spec import ServiceSpec

from ...model.image import ImageBuild
from ...yaml import validators
from ...yaml.schema import Key, entry_name_validator, schema_for_keys, validator
from . import process
from .secrets import validate_build_secrets

_IMAGE_REFERENCE = (
    r"((?=[^/]*[.:])[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?(:[0-9]{1,5})?/)?"  # registry: it has a dot or a port
    r"[a-z0-9]+((\.|__?|-+)[a-z0-9]+)*(/[a-z0-9]+((\.|__?|-+)[a-z0-9]+)*)*"  # repository
    r"(:[A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?(@sha256:[0-9a-f]{64})?"
)
validate_image = validators.pattern_validator(
    _IMAGE_REFERENCE, "an image such as nginx:1.27 or registry.example.org/app@sha256:…", 400
)
_REQUIRES_IMAGE = (("image", "requires image"),)
validate_build_stage = validators.pattern_validator(
    r"[A-Za-z0-9][A-Za-z0-9_.-]*", "a Dockerfile stage name (letters, digits, . _ -)", 128
)
BUILD_KEYS = (
    Key("context", validators.validate_local_path, "the build context, relative to `services.yml`", "`.`"),
    Key("dockerfile", validators.validate_local_path, "the Dockerfile, relative to the context", "`Dockerfile`"),
    Key(
        "args",
        {entry_name_validator(validators.validate_variable_name): process.validate_line_or_number},
        "build arguments (`ARG`), readable by anyone who has the image: a mapping, or a list of `NAME=value`",
        "none",
        schema={
            "anyOf": [
                {"type": "object", "additionalProperties": process.validate_env_value.schema},
                {"type": "array", "items": {"type": "string"}},
            ]
        },
    ),
    Key("target", validate_build_stage, "the stage to build", "the last stage"),
    Key(
        "secrets",
        validate_build_secrets,
        "[secrets](../guides/deploy.md#use-a-secret-in-the-build) for `RUN --mount=type=secret,id=ID`: "
        "a list of names, or `{ID: NAME}`",
        "none",
    ),
)
_BUILD_SCHEMA = Schema(schema_for_keys(BUILD_KEYS))

_POSTGRES_DATA_DIR, _MYSQL_DATA_DIR = "/var/lib/postgresql/data", "/var/lib/mysql"
# Keyed by the last component of the image name. The paths come from each image's VOLUME instruction or documentation.
_DATABASE_DATA_DIRS = {
    "postgres": _POSTGRES_DATA_DIR,
    "postgis": _POSTGRES_DATA_DIR,
    "pgvector": _POSTGRES_DATA_DIR,
    "timescaledb": _POSTGRES_DATA_DIR,
    "mysql": _MYSQL_DATA_DIR,
    "mysql-server": _MYSQL_DATA_DIR,
    "mariadb": _MYSQL_DATA_DIR,
    "percona": _MYSQL_DATA_DIR,
    "mongo": "/data/db",
    "redis": "/data",
    "valkey": "/data",
    "influxdb": "/var/lib/influxdb2",
    "clickhouse-server": "/var/lib/clickhouse",
    "cassandra": "/var/lib/cassandra",
    "elasticsearch": "/usr/share/elasticsearch/data",
    "opensearch": "/usr/share/opensearch/data",
    "neo4j": "/data",
    "couchdb": "/opt/couchdb/data",
    "rabbitmq": "/var/lib/rabbitmq",
    "meilisearch": "/meili_data",
    "minio": "/data",
}
_CACHES = ("redis", "valkey")
_SERVER_COMMANDS = ("postgres", "mysqld", "mariadbd", "mongod", "server")
_POSTGRES_18_DATA_DIR = "/var/lib/postgresql"  # since version 18, the image uses one subdirectory per major version


@validator(
    {"anyOf": [validators.validate_local_path.schema, {"type": "array", "items": {"type": ["string", "number"]}}]},
    "a directory or a mapping with the keys below; with `source`, like `command`; with `source` and `image`, a list",
)
def validate_image_build(value: object) -> dict[str, Any]:
    """Return the build settings as a mapping. A string is the build context."""
    if isinstance(value, str):
        return {"context": validators.validate_local_path(value)}
    if isinstance(value, list):
        raise Invalid("is a build command and requires source; set it to the output directory, such as source: ./dist")
    if not isinstance(value, dict):
        raise Invalid("is not a directory with a Dockerfile, or a mapping with context, dockerfile, args, target, secrets")
    return dict(_BUILD_SCHEMA(value))


@validator({"enum": ["missing", "always"]}, "`missing` or `always`")
def validate_pull_policy(value: object) -> str:
    """Accept `missing` or `always`."""
    if value == "never":
        raise Invalid("is not supported; use local: true for an image from your local Docker")
    if value not in ("missing", "always"):
        raise Invalid("is invalid; use missing or always")
    return str(value)


IMAGE_KEYS = (
    Key("image", validate_image, "the Docker image to run. Either this or `command` is required"),
    Key(
        "build",
        validate_image_build,
        "[build the image locally](../guides/deploy.md) and upload it to the workers: the directory of "
        "its `Dockerfile`, "
        "or a mapping. With [`source`](../guides/deploy.md#deploy-a-program-from-source): "
        "the command that builds the source, run locally in the "
        "directory of `services.yml` before each `plan` and `deploy`. With both `source` and `image`, a list is that "
        "command and a mapping describes the image",
        "nothing is built",
        keys=BUILD_KEYS,
        keep_spelling=True,
    ),
    Key(
        "local",
        validators.validate_boolean,
        "upload `image` to the workers from your local Docker",
        "`false`: the workers pull it",
        requires=_REQUIRES_IMAGE,
    ),
    Key(
        "pull",
        validate_pull_policy,
        "when the tag is resolved to the digest that all instances run. `always`: on each deploy",
        "`missing`: when the application first uses the tag",
        requires=_REQUIRES_IMAGE,
    ),
    Key(
        "args",
        process.validate_args,
        "arguments that override the image's default command",
        "the image's command",
        keep_spelling=True,
        requires=(("image", "requires image; for a command, add the arguments to its list"),),
    ),
)
RELEASE_IMAGE_KEYS = (
    Key(
        "release_image",
        validate_image,
        "a separate image for the release command, such as Flyway; the workers pull it",
        "the service's image",
        requires=(
            ("release", "requires release: the arguments to run the image with"),
            ("image", "requires image; without one, the release command runs on the host"),
        ),
    ),
    Key(
        "release_target",
        validate_build_stage,
        "a stage of the service's `Dockerfile` for the release command; it is built and uploaded like the service's image",
        "the service's image",
        requires=(("release", "requires release: the arguments to run the image with"),),
    ),
)


def with_default_image_name(service: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Return an unvalidated service with a default `image` if it builds an image without naming it."""
    if "image" in service or "source" in service or not isinstance(service.get("build"), (str, dict)):
        return service
    if "static" in service and "port" not in service and isinstance(service["build"], str):
        return service  # `build` is the command that generates a static site
    return {"image": default_image_name(name), **service}


def default_image_name(service: str) -> str:
    """Return the name of the image that a service builds if it has no `image`."""
    return re.sub(r"[^a-z0-9]+", "-", service.lower()).strip("-") or "app"


def find_image_conflicts(service: Mapping[str, Any]) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, message) for each conflict between the image keys of an unvalidated service."""
    local_key = next((key for key in ("build", "local") if service.get(key)), None)
    if local_key and service.get("pull") == "always":
        yield ("pull",), f"cannot be used with {local_key}: the image comes from your local Docker, not from a registry"
    if local_key and "@" in str(service.get("image", "")):
        yield ("image",), f"cannot have a digest when {local_key} is set; use a tag, or only the name"
    if "release_target" in service and not ("image" in service and isinstance(service.get("build"), (str, dict))):
        yield ("release_target",), "requires an image build: it selects a stage of that Dockerfile"
    elif {"release_target", "release_image"} <= service.keys():
        yield ("release_target",), "cannot be used with release_image; remove one of them"


def with_image_build(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a service's validated values with a `build` mapping converted to `image_build`."""
    build = values.get("build")
    if not isinstance(build, dict):
        return dict(values)
    rest = {name: value for name, value in values.items() if name != "build"}
    return {**rest, "image_build": ImageBuild(**build)}


def unprotected_data_directory(spec: ServiceSpec) -> str | None:
    """Return the data directory of a known database server that has no volume, and does not declare it as `tmpfs`.

    Redis and Valkey are commonly used as caches. With another command, the image probably runs one of its clients.
    """
    directory, program = database_data_directory(spec.image or ""), next(iter(spec.command or ()), "-")
    is_server = not spec.options.entrypoint and (program.startswith("-") or program in _SERVER_COMMANDS)
    if not is_server or spec.is_job or spec.engine or spec.volumes or _repository_and_tag(spec.image or "")[0] in _CACHES:
        return None
    return None if any(entry.partition(":")[0] == directory for entry in spec.options.tmpfs) else directory


def _repository_and_tag(image: str) -> tuple[str, str]:
    return image.partition("@")[0].rpartition("/")[2].partition(":")[::2]


def database_data_directory(image: str) -> str | None:
    """Return the directory where the image stores its data, or None if it is not a known database."""
    repository, tag = _repository_and_tag(image)
    directory, version = _DATABASE_DATA_DIRS.get(repository), re.match(r"(?:pg)?([0-9]{1,4})", tag)
    is_18_or_later = int(version[1]) >= 18 if version else repository == "postgres"
    return _POSTGRES_18_DATA_DIR if directory == _POSTGRES_DATA_DIR and is_18_or_later else directory
