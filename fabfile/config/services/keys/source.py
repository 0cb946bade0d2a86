"""The `source`, `static` and `assets` keys.

`source` is a directory or archive that is uploaded to the workers. Every version is mounted at the same path:
`SOURCE_MOUNT_PATH`, or the container directory that the key specifies. Relative paths such as `./bin/serve` are therefore
made absolute here, and later code does not have to handle them.

`static` is a set of files that the load balancers serve, with or without a program.

`assets` is a directory of an image whose files are shared by all versions of a service during a rollout.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any

from voluptuous import Invalid

from nexus_agents.protocol.spec import Replicas

from ...model.service import ARCH_PLACEHOLDER
from ...yaml import validators
from ...yaml.schema import Key, Validator, validator
from . import process
from .image import validate_image_build
from .process import WORKING_DIR_SCHEMA, validate_directory
from .routes import ROUTE_OPTION_KEYS

# Docker or the worker mounts something at these paths, which would fail inside a read-only mount.
_RESERVED_MOUNT_PATHS = ("/dev", "/etc/hostname", "/etc/hosts", "/etc/resolv.conf", "/proc", "/run/secrets", "/sys")

ASSETS_KEY = Key(
    "assets",
    validate_directory,
    "a directory of the image, such as `/rails/public/assets`, in which every instance also has the hashed files of "
    "recent versions during a rollout; see [the guide](../guides/deploy.md)",
    "each instance has only the files of its own image",
    requires=(
        ("image", "requires image; for a command, make the build keep the files of the previous version"),
        ("port", "requires port: browsers fetch these files from the service"),
    ),
)

SOURCE_MOUNT_PATH = "/run/source"  # keep in sync with remote_agents/nexus_agents/worker/files/source.py

# The keys that are valid for a service with static files and no program.
_STATIC_SITE_KEYS = frozenset(("static", "static_allow", "spa", "build", "domain", "path", "headers", "maintenance")) | {
    key.name for key in ROUTE_OPTION_KEYS if key.name != "sticky"
}


def find_assets_conflicts(service: Mapping[str, Any]) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, message) for each mount of an unvalidated service that conflicts with the read-only assets."""
    assets = str(service.get("assets") or "").rstrip("/")
    if not assets.startswith("/"):
        return
    if is_reserved_mount_path(assets):
        yield ("assets",), "is a reserved path"
    for key, target in _mounts_within(assets, service):
        yield (key,), f"{target} is inside the assets directory, which is read-only and shared by all versions"


def is_reserved_mount_path(directory: str) -> bool:
    """Return whether a read-only mount at `directory` would overlap a reserved path."""
    return any(_is_within(reserved, directory) or _is_within(directory, reserved) for reserved in _RESERVED_MOUNT_PATHS)


def _mounts_within(directory: str, service: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (key, target) for each mount of an unvalidated service at or below a container directory."""
    for key in ("volumes", "files", "tmpfs", "source"):
        entries = service.get(key)
        for item in entries if isinstance(entries, list) else [entries]:
            if _is_within(target := _mount_target(key, item), directory):
                yield key, target


def _is_within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def _mount_target(key: str, item: object) -> str:
    """Return the container path of one entry of `key`, or an empty string if it has none."""
    if isinstance(item, dict):
        return str(item.get("target", ""))
    parts = str(item or "").split(":")
    return parts[0] if key == "tmpfs" else parts[1] if len(parts) > 1 else ""


@validator({"type": "string", "minLength": 1, "maxLength": 1024}, "a path relative to `services.yml`")
def validate_source(value: object) -> str:
    """Validate and normalize the relative path of a local directory or tar archive."""
    text = validators.validate_line(validators.validate_string(value))
    if text.startswith(("/", "~")):
        raise Invalid("must be relative to the directory of this file, such as ./dist")
    if not text.strip():
        raise Invalid("is not a directory such as ./dist")
    return posixpath.normpath(text)


def _validate_image_source(value: object) -> str:
    """Validate `DIRECTORY` or `DIRECTORY:/PATH`, where /PATH is the mount point in the container."""
    path, mount_point = _split_source_target(validators.validate_line(validators.validate_string(value)))
    if not mount_point:
        return str(validate_source(path))
    if is_reserved_mount_path(target := validate_directory(mount_point)):
        raise Invalid("has a reserved target path")
    return f"{validate_source(path)}:{target}"


def _split_source_target(text: str) -> tuple[str, str]:
    """Split `./site:/srv/site` into the local path and the target. The target may be empty."""
    path, separator, rest = text.partition(":/")
    return path, separator[1:] + rest


def validate_source_command(value: object) -> Any:
    """Validate a command, resolving a relative program path such as `bin/serve` against the source."""
    argv = process.split_command(value) if isinstance(value, str) else value
    if isinstance(argv, list) and argv and isinstance(argv[0], str) and "/" in argv[0] and argv[0][0] != "/":
        return process.validate_command([resolve_in_source(argv[0]), *argv[1:]])
    return process.validate_command(value)


def resolve_in_source(path: str) -> str:
    """Return the absolute path at which the service sees a file of its source. Raises Invalid if it is outside."""
    resolved = posixpath.normpath(f"{SOURCE_MOUNT_PATH}/{path}")
    if not f"{resolved}/".startswith(f"{SOURCE_MOUNT_PATH}/"):
        raise Invalid("is outside the source directory")
    return resolved


def _validate_source_build(value: object) -> Any:
    """Validate `build` for a service with a source and no image."""
    if isinstance(value, dict):
        raise Invalid("describes an image build and requires image, such as image: app")
    return process.validate_args(value)


def _validate_image_or_source_build(value: object) -> Any:
    """Validate `build` for a service with an image and a source. A list builds the source, and a mapping the image."""
    if isinstance(value, str):
        raise Invalid(
            "is ambiguous; use {context: DIRECTORY} to build the image, or a list such as "
            "[npm, run, build] to build the source"
        )
    return process.validate_args(value) if isinstance(value, list) else validate_image_build(value)


def _validate_source_working_dir(value: object) -> str:
    text = validators.validate_string(value)
    return str(validate_directory(text if text.startswith("/") else resolve_in_source(text)))


_COMMAND_SOURCE_VALIDATORS: Mapping[str, Any] = {
    "command": validate_source_command,
    "release": validate_source_command,
    "working_dir": Validator(_validate_source_working_dir, WORKING_DIR_SCHEMA),
    "build": _validate_source_build,
}
_IMAGE_SOURCE_VALIDATORS: Mapping[str, Any] = {
    "command": process.validate_args,
    "source": _validate_image_source,
    "build": _validate_image_or_source_build,
}

SOURCE_KEYS = (
    Key(
        "source",
        validate_source,
        "a directory or tar archive next to `services.yml` that is "
        "[uploaded to the workers](../guides/deploy.md#deploy-a-program-from-source). "
        "`command` and `working_dir` can be relative to it: `./bin/serve`. With an image, "
        "`./site:/srv/site` sets the mount point in the container. With `{arch}` in the path, each worker gets the "
        "directory for its architecture",
        "none: the program is already on the hosts or in the image",
        range=f"{validate_source.range}; with an image, optionally followed by `:/PATH`",
    ),
)


def validator_with_source(key: Key, image: bool = False) -> Any:
    """Return the validator for `key` in a service that has a source, and also an image if `image` is true."""
    return (_IMAGE_SOURCE_VALIDATORS if image else _COMMAND_SOURCE_VALIDATORS).get(key.name, key.validator)


def find_source_errors(service: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (key, message) for each error that involves the `source` of an unvalidated service."""
    if "source" not in service:
        return
    if service.get("build") == [] or ("image" not in service and service.get("build") == ""):
        yield "build", "is empty; list the program, then its arguments"
    path, target = _split_source_target(str(service["source"]))
    build = service.get("build")
    if not isinstance(build, dict) and ARCH_PLACEHOLDER in str(build).replace("${", "") and ARCH_PLACEHOLDER not in path:
        yield "source", f"must contain {ARCH_PLACEHOLDER} because build does, such as ./dist/{ARCH_PLACEHOLDER}"
    if "image" not in service:
        if target:
            yield (
                "source",
                f"has a mount point, which requires image; a command's source is at {SOURCE_MOUNT_PATH}, so use {path}",
            )
        return
    target = target.rstrip("/") or SOURCE_MOUNT_PATH
    for key, other_target in _mounts_within(target, service):
        if other_target == target and key != "source":
            yield key, f"{other_target} is already the mount point of source"


def apply_source_defaults(values: dict[str, Any]) -> dict[str, Any]:
    """Fill in the source fields of a service's validated values. A command starts in its source by default."""
    if "source" not in values:
        return values
    if "image" in values:
        path, target = _split_source_target(values["source"])
        result = {**values, "source": path, "source_target": "" if target == SOURCE_MOUNT_PATH else target}
        return result if isinstance(result.get("build"), dict) else {"source_build": result.pop("build", ()), **result}
    return {"working_dir": SOURCE_MOUNT_PATH, "source_build": values.pop("build", ()), **values}


STATIC_KEY = Key(
    "static",
    validate_source,
    "a directory or tar archive next to `services.yml` whose [files the load balancers "
    "serve](../guides/deploy.md#host-a-static-site) at `domain`. "
    "Other requests go to the instances; without `command` or `image`, the service is a static site",
    "none",
    requires=(("domain", "requires domain: the load balancers serve the files there"),),
)


@validator({"type": "array", "items": {"type": "string"}}, "a list of patterns, as in `.nexusignore`")
def _validate_patterns(value: object) -> tuple[str, ...]:
    if not isinstance(value, list):
        raise Invalid("must be a list, such as [examples/*.sql]")
    return tuple(validators.validate_line(pattern).rstrip("/") for pattern in value)


STATIC_ALLOW_KEY = Key(
    "static_allow",
    _validate_patterns,
    "files in `static` to publish although they look like databases, dumps, backups, logs or credentials, "
    "or contain a secret API key",
    "such files are refused",
    requires=(("static", "requires static: it names files in that directory"),),
)


SPA_KEY = Key(
    "spa",
    validators.validate_boolean,
    "serve a static site's `index.html` for paths without a file, as a single-page application needs; a missing script, "
    "style, font, image or JSON file still gets 404",
    "`false`",
    requires=(("static", "requires static: it applies to a static site"),),
)


def is_static_site(service: Mapping[str, Any]) -> bool:
    """Return whether an unvalidated service has static files and no program."""
    return "static" in service and not {"command", "image", "source"} & service.keys()


def key_with_static(key: Key) -> Key:
    """Adapt a key for a service with static files and no image, where `build` is the command that generates them."""
    return replace(key, validator=process.validate_args) if key.name == "build" else key


def find_static_errors(service: Mapping[str, Any], known: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield (key, message) for each error that involves `static` in an unvalidated service.

    Args:
        known: The names of all service keys. Unknown keys are reported elsewhere.
    """
    if is_static_site(service):
        for key in [key for key in service if key in known and key not in _STATIC_SITE_KEYS]:
            yield key, "does not apply to a static site: it has no program, and every load balancer serves its files"
    elif "static" in service and "domain" in service and "port" not in service:
        yield "domain", "requires port: the load balancer needs a port to forward requests to"
    if "static" in service and service.get("spa") is True and not is_static_site(service):
        yield "spa", "applies only to a static site: this service's program receives the requests that match no file"
    if "static" in service and "source" not in service and service.get("build") in ([], ""):
        yield "build", "is empty; list the program, then its arguments"


def apply_static_defaults(values: dict[str, Any]) -> dict[str, Any]:
    """Fill in the static fields of a service's validated values.

    A static site gets zero replicas, because the load balancers serve it.
    """
    if "static" not in values:
        return values
    if isinstance(values.get("build"), (list, tuple)):
        values = {**values, "source_build": tuple(values["build"])}
        del values["build"]
    return {**values, "replicas": Replicas(min=0, max=0)} if is_static_site(values) else values
