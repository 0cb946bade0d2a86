"""The top-level `environments` key: variants of an application, each deployed as an application of its own.

An environment must not take the original's traffic or touch its data. Qualified names separate its volumes, secrets and
private networks. For the other settings there are two steps:

- Before validation, `apply_environment` drops what the services can run without, and merges the overrides.
- After validation, `isolate` leaves shared networks, and refuses what can be neither inherited nor dropped.

A key in an override is used as written, but `isolate` treats a YAML alias of the original's keys as inherited.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import reduce
from operator import getitem
from typing import Any

from voluptuous import Schema

from nexus_agents.protocol.root_access import find_root_access
from nexus_agents.protocol.shared_paths import path_contains

from ...common.errors import InputError, KeyPath, ValidationError
from ...common.formatting import quote_value
from ...common.secret_detection import looks_secret
from ..model.routes import ACCESS_KEYS
from ..model.service import Service, find_dump_service
from ..yaml import schema, validators
from ..yaml.document import YamlDocument
from ..yaml.schema import Key, entry_name_validator
from .keys.application import MAX_APP_LENGTH
from .keys.image import with_default_image_name
from .keys.network import SHARED_NETWORK_PREFIX
from .keys.routes import MAIN_ROUTE_KEYS, declared_routes, is_opening, route_domains
from .keys.source import is_static_site
from .keys.table import SERVICE_KEYS
from .suggestions import suggest_service_key

_STOPPING_BACKUP_INTERVAL = 86400.0  # seconds
NAME_VARIABLE = "NEXUS_ENV"
_HINT = "see Environments in docs/guides/applications.md"

_NAME = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?")
_PROGRAM_KEYS = frozenset(("command", "image", "build", "source", "static", "postgres"))
_NEVER_INHERITED = frozenset(("domain", "routes", "redirect", "tls", "share", "maintenance", "publish"))
_SYSTEM_FILE = re.compile(r"/etc/(localtime|timezone|ssl/certs(/.*)?)|/usr/share/(zoneinfo|fonts|ca-certificates)(/.*)?")
_SENSITIVE_VARIABLE = re.compile(r"PASS|PWD|SECRET|TOKEN|KEY|CREDENTIAL|DSN|HOST|BUCKET", re.IGNORECASE)
_OPERATOR_VARIABLE = re.compile(rf"\$\{{(?!{NAME_VARIABLE}\b|GIT_COMMIT\b|secret:\w)(\w+)")
_KEYS_HIDDEN_FROM_INSTANCES = ("image", "release_image", "labels")

Overrides = Mapping[str, Mapping[str, Any] | None]  # by service; None removes it

_validate_pattern = validators.pattern_validator(
    r"[a-z0-9*]([a-z0-9*-]*[a-z0-9*])?", "a name such as staging, or a pattern such as pr-*", MAX_APP_LENGTH
)
_OVERRIDE_SCHEMA = Schema(
    schema.schema_for_keys((Key(key.name, object, "") for key in SERVICE_KEYS), suggest_service_key)
)  # the values are validated after the merge
_OVERRIDES_SCHEMA = Schema({str: lambda value: None if value is None else _OVERRIDE_SCHEMA(value)})
ENVIRONMENTS_KEY = Key(
    "environments",
    {entry_name_validator(_validate_pattern): lambda value: _OVERRIDES_SCHEMA({} if value is None else value)},
    "[environments](../guides/applications.md#environments) by name, each with the keys that differ for each service. "
    "Mappings are merged, other values are replaced, and `null` removes a key or a service. "
    f"`${{{NAME_VARIABLE}}}` is the environment's name",
    range="`a-z 0-9 -`, or a pattern with `*`, such as `pr-*`",
    schema={
        "type": "object",
        "additionalProperties": {"type": ["object", "null"], "additionalProperties": {"type": ["object", "null"]}},
    },
)
_ENVIRONMENTS_SCHEMA = Schema({"environments": ENVIRONMENTS_KEY.validator})


def application_name(app: str, environment: str) -> str:
    """Return the name under which an environment is deployed: `shop-staging`. Raises InputError if it is too long."""
    name = f"{app}-{environment}" if environment else app
    if len(name) > MAX_APP_LENGTH:
        raise InputError([f"--env: the application {name} is longer than {MAX_APP_LENGTH} characters"], "use a shorter name")
    return name


def select_environment(top: Mapping[str, Any], environment: str, source: str) -> str:
    """Return the key of `environments` for a name: the name itself, or else the longest pattern that matches.

    Args:
        top: The unvalidated content of the file `source`.

    Raises:
        InputError: The name is invalid, or no key matches.
    """
    if not _NAME.fullmatch(environment):
        raise InputError([f"--env: {quote_value(environment)} is not a valid name (a-z, digits and inner hyphens)"])
    declared = list(top["environments"]) if isinstance(top.get("environments"), dict) else []
    if matching := [key for key in declared if fnmatchcase(environment, key)]:
        return str(max(matching, key=lambda key: (key == environment, len(key))))
    advice = schema.did_you_mean(environment, declared) or f"it has {', '.join(map(quote_value, declared)) or 'none'}"
    hint = f"add environments: {{{environment}: {{}}}} to {source}, or omit --env for the application itself"
    raise InputError([f"--env: {source} has no environment {environment}; {advice}"], hint)


def find_override_errors(tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield an error for each unvalidated override that neither changes a service nor defines one."""
    services, declared = tree.value["services"], tree.value.get("environments")
    for key, overrides in declared.items() if isinstance(declared, dict) else ():
        for name, override in overrides.items() if isinstance(overrides, dict) else ():
            if name not in services and not (isinstance(override, dict) and _PROGRAM_KEYS & override.keys()):
                advice = schema.did_you_mean(name, services) or "to add one, set its image or command"
                yield tree.error_at(("environments", key, name), f"is not a service in this file; {advice}")


def apply_environment(tree: YamlDocument, environment: str, source: str) -> tuple[YamlDocument, Overrides]:
    """Return the document as the environment sees it, and the overrides. Each overridden value has the override's line.

    Raises:
        InputError: The environment does not exist, its overrides are malformed, or it would lose an access restriction.
    """
    if not isinstance(tree.value, dict) or not isinstance(services := tree.value.get("services"), dict):
        return tree, {}  # validation reports it
    key = select_environment(tree.value, environment, source)
    declared = replace(tree, value={"environments": tree.value["environments"]})
    schema.raise_if_errors(
        [*schema.validate_document(_ENVIRONMENTS_SCHEMA, declared)[1], *find_override_errors(tree)], source, _HINT
    )
    overrides: Overrides = tree.value["environments"][key] or {}
    lost = [*_find_lost_restrictions(tree, overrides, key)] or _find_replaced_restrictions(tree, overrides, key)
    schema.raise_if_errors(lost, source, _HINT)
    merger, merged = _Merger(tree), {}
    for name in {**services, **overrides}:
        if (override := overrides.get(name, {})) is None:
            continue
        path, origin = ("services", name), ("environments", key, name)
        service = services.get(name, {})
        if name not in services:
            merger.copy_positions(origin, path)
        elif not isinstance(service, dict):  # the short form, which would use the host's network
            merger.copy_positions(path, (*path, "command"))
            service = {"command": service}
        if (inherited := _inherited_keys(name, service, override)) is not None:
            merged[name] = merger.merge(inherited, override, path, origin)
    value = {key: item for key, item in tree.value.items() if key != "environments"} | {"services": merged}
    start = tree.line(("environments",))  # lines identify nothing if the whole file is on this one
    original = {(line, path[-1]) for path, line in tree.lines.items() if path[:1] == ("services",) and line != start}
    own = _without_aliased(overrides, ("environments", key), tree, original)
    return replace(tree, value=value, lines=merger.lines, spellings=merger.spellings), own


def _without_aliased(value: Any, path: KeyPath, tree: YamlDocument, original: Set[tuple[int, str | int]]) -> Any:
    """Drop the keys that a YAML alias takes from the original, which has these (line, key). They count as inherited."""
    if not isinstance(value, dict):
        return value
    own = (key for key in value if (tree.line((*path, key)), key) not in original)
    return {key: _without_aliased(value[key], (*path, key), tree, original) for key in own}


def _inherited_keys(name: str, service: Mapping[str, Any], override: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the keys that an unvalidated service keeps, or None for a static site that has no domain."""
    dropped = set(_NEVER_INHERITED)
    if "postgres" in service:
        dropped.add("replicas")
    if service.get("network") == "host":
        dropped.add("network")
    if override.get("domain") is None:
        with_image = with_default_image_name(service, name)
        if is_static_site(with_image) and not {"command", "image", "source"} & override.keys():
            return None
        dropped |= {*MAIN_ROUTE_KEYS, "static", "static_allow", "spa"} - ({"timeout"} if "schedule" in service else set())
        builds_image = "image" in with_image and not isinstance(service.get("build"), list)
        if "static" in service and "source" not in service and not builds_image:
            dropped.add("build")  # it generates the static files
    return {key: value for key, value in service.items() if key not in dropped}


def _find_lost_restrictions(tree: YamlDocument, overrides: Overrides, key: str) -> Iterator[ValidationError]:
    """Yield an error for each restricted route that is dropped, if another route could then serve its path to everyone."""
    services = {name: service for name, service in tree.value["services"].items() if isinstance(service, dict)}
    exposed = [name for name in services if any((overrides.get(name) or {}).get(k) for k in ("domain", "routes"))]
    domains = {domain for name in exposed for _, route in declared_routes(services[name]) for domain in route_domains(route)}
    for name, service in services.items():
        override = overrides.get(name, {})
        for path, route in declared_routes(service):
            needed = "routes" if path else "domain"
            if override is None or needed in override or not _restrictions(route):
                continue
            if name in exposed or domains.intersection(route_domains(route)):
                problem = "restricts access, but an environment inherits no routes, so its path could become public"
                fix = f"set environments.{key}.{name}.{needed}, or set it to null to do without"
                yield tree.error_at(("services", name, *(path or ("domain",))), f"{problem}; {fix}")


def _find_replaced_restrictions(tree: YamlDocument, overrides: Overrides, key: str) -> Iterator[ValidationError]:
    """Yield an error for each route of an environment whose pages the original restricts, if no override mentions that.

    This happens if the override of `routes` omits an entry, or if a service is no longer below another one's route.
    """
    services = {name: service for name, service in tree.value["services"].items() if isinstance(service, dict)}
    original = [(name, path, route) for name, service in services.items() for path, route in declared_routes(service)]
    restricted = [(name, path, route) for name, path, route in original if route_domains(route) and _restrictions(route)]
    own = [
        (name, path, route if path else {**services[name], **route})
        for name in services
        for path, route in declared_routes(overrides.get(name) or {})
        if route_domains(route)
    ]
    for name, path, route in own:
        port, domains = route.get("port", services[name].get("port")), {*route_domains(route)}
        for owner, at, old in restricted:
            if owner == name:
                is_replaced = bool(at and (overrides.get(name) or {}).get("routes"))
                applies = is_replaced and old.get("port", services[name].get("port")) == port
            else:
                applies = overrides.get(owner, {}) is not None and any(
                    other == name and _is_below(below, old) and _path(below) == _path(route) for other, _, below in original
                )
            outer, inner = sorted((_path(route), _path(old)), key=len)
            if not (applies and path_contains(outer, inner)):
                continue
            related = [r for n, _, r in own if n == name or domains.intersection(route_domains(r))]
            mentioned = {kind for r in related if path_contains(_path(r), inner) for kind in r}
            if lost := " and ".join(kind for kind in _restrictions(old) if kind not in mentioned):
                problem = f"serves {inner} without the {lost} of {route_domains(old)[0]}{_path(old)}"
                fix = "set that on a route of the environment, either to restrict the path or to open it"
                yield tree.error_at(("environments", key, name, *(path or ("domain",))), f"{problem}; {fix}")


def _restrictions(route: Mapping[str, Any]) -> list[str]:
    """Return the keys that restrict an unvalidated route."""
    return [key for key in ACCESS_KEYS if key in route and not is_opening(key, route[key])]


def _path(route: Mapping[str, Any]) -> str:
    return str(route.get("path") or "/")


def _is_below(route: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return path_contains(_path(other), _path(route)) and not {*route_domains(route)}.isdisjoint(route_domains(other))


class _Merger:
    """A merger of overrides that records the line and the spelling of each value at its new path."""

    def __init__(self, tree: YamlDocument) -> None:
        self.lines, self.spellings = dict(tree.lines), dict(tree.spellings)

    def merge(self, base: Mapping[str, Any], override: Mapping[str, Any], path: KeyPath, origin: KeyPath) -> dict[str, Any]:
        """Merge the mapping at `origin` into the one at `path`."""
        merged = dict(base)
        for key, value in override.items():
            target, source = (*path, key), (*origin, key)
            old = merged.get(key)
            if target[2:] in (("env",), ("build", "args")):
                old, value = self._variables_as_mapping(old, target), self._variables_as_mapping(value, source)
            elif target[2:] == ("build",) and isinstance(old, str) and isinstance(value, dict):
                old = {"context": old}
            if value is None and path[2:] != ("headers",):  # a header that is null is removed from responses
                merged.pop(key, None)
            elif isinstance(value, dict):
                if not isinstance(old, dict):
                    self.copy_positions(source, target)
                self.lines[target] = self.lines[source]
                merged[key] = self.merge(old if isinstance(old, dict) else {}, value, target, source)
            else:
                self.copy_positions(source, target)
                merged[key] = value
        return merged

    def copy_positions(self, source: KeyPath, target: KeyPath) -> None:
        """Replace the lines and spellings at and below `target` with those of `source`."""
        tables: tuple[dict[KeyPath, Any], ...] = (self.lines, self.spellings)
        for table in tables:
            copied = {(*target, *path[len(source) :]): item for path, item in table.items() if path[: len(source)] == source}
            for path in [path for path in table if path[: len(target)] == target]:
                del table[path]
            table.update(copied)

    def _variables_as_mapping(self, value: Any, path: KeyPath) -> Any:
        """Convert `[NAME=value, NAME]`, so that variables are merged by name in either form."""
        if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
            return value
        variables = {}
        for n, (name, equals, text) in enumerate(item.partition("=") for item in value):
            self.copy_positions((*path, n), (*path, name))
            variables[name] = text if equals else f"${{{name}}}"
        return variables


def isolate(
    services: Sequence[Service], overrides: Overrides, tree: YamlDocument, contents: Mapping[str, bytes], source: str
) -> list[Service]:
    """Return an environment's unqualified services, with a private network in place of each inherited shared one.

    `standby` is not inherited: a service keeps it only if the environment overrides the service's `volumes`.

    Args:
        tree: The normalized document that the services were built from.
        contents: The content of the files that they refer to, by name.

    Raises:
        InputError: A service inherits a setting that leads to the original's data or credentials.
    """
    errors, isolated = [], []
    # One service can give a volume its standby, and another its backup.
    kept = {name for each in services if "volumes" in (overrides.get(each.name) or {}) for name in each.standby_volumes}
    dropped = {name for each in services for name in each.standby_volumes} - kept
    for service in services:
        override = overrides.get(service.name) or {}
        for path, problem, example in _find_shared_resources(service, tree, contents):
            if not _is_overridden(path, override):
                fix = f"an environment does not inherit it, so set {{{service.name}: {{{example}}}}} in its overrides"
                errors.append(service.error_at(path, f"{problem}; {fix}"))
        # A service that joins the shared network also joins the private one, where the environment's other services are.
        networks = {name.removeprefix(SHARED_NETWORK_PREFIX) for name in service.networks}
        networks.update(service.networks if override.get("networks") else ())
        inherited = service if "volumes" in override else _without_standbys(service, services, dropped)
        isolated.append(replace(inherited, networks=tuple(sorted(networks))))
    schema.raise_if_errors(errors, source, _HINT)
    return isolated


def _without_standbys(service: Service, services: Sequence[Service], dropped: Collection[str]) -> Service:
    """Return the service without standbys. A backup of a `dropped` volume that has to stop it runs at most once a day."""
    backups = dict(service.volume_backups)
    for volume, backup in service.volume_backups.items():
        if volume in dropped and backup and not (backup.live or find_dump_service(services, volume)):
            backups[volume] = replace(backup, every=max(backup.every, _STOPPING_BACKUP_INTERVAL))
    return replace(service, standby_volumes=(), volume_backups=backups)


def _is_overridden(path: KeyPath, override: Mapping[str, Any]) -> bool:
    value: Any = override
    for key in path:
        if isinstance(value, list) and isinstance(key, str):  # [NAME=value, NAME]
            value = dict.fromkeys(str(entry).partition("=")[0] for entry in value)
        if not isinstance(value, dict):
            return True
        if key not in value:
            return False
        value = value[key]
    return True


def _find_shared_resources(
    service: Service, tree: YamlDocument, contents: Mapping[str, bytes]
) -> Iterator[tuple[KeyPath, str, str]]:
    """Yield (key path, problem, example of an override) for each setting that reaches beyond the application."""
    for n, volume in enumerate(service.volumes):
        example = f"volumes: [NAME:{volume.target}, …]"
        if volume.is_named and volume.shared:
            yield ("volumes", n), f"{volume.source} is on storage that you mounted for the original", example
        elif not volume.is_named and not (volume.read_only and _SYSTEM_FILE.fullmatch(volume.source)):
            yield ("volumes", n), f"{volume.source} is a host path that the original uses", example
    if service.options.devices:
        yield ("devices",), "the original uses these devices", "devices: null"
    if service.user and service.image is None:
        yield ("user",), f"the original runs as {service.user} too, so each can read the other's secrets", "user: null"
    for access in find_root_access(service):
        if access.key in ("cap_add", "group_add") or (access.key == "user" and service.image):
            yield (access.key,), f"{access.value} {access.effect}", f"{access.key}: null"
    for n, file in enumerate(service.files):
        if looks_secret(file.source, contents[file.source]):
            yield ("files", n), f"{file.source} looks like a secret of the original", f"files: [FILE:{file.target}, …]"
    if tree.value["services"][service.name].get("env_file"):
        yield ("env_file",), "may have the original's credentials", "env_file: FILE"
    for path, written in tree.spellings.items():
        if path[:2] == ("services", service.name) and _may_be_credential(path, written, tree):
            keys = [key for key in path[2:] if isinstance(key, str)]
            example = ": {".join(keys) + ": VALUE" + "}" * (len(keys) - 1)
            yield path[2:], "may be a credential or an address of the original", example


def _may_be_credential(path: KeyPath, written: str, tree: YamlDocument) -> bool:
    """Return whether a service's value comes from the operator's variables, and looks like a credential or an address."""
    names = [written] if written == path[-1] else _OPERATOR_VARIABLE.findall(written.replace("$$", ""))
    if not names or path[2] in _KEYS_HIDDEN_FROM_INSTANCES:
        return False
    value = reduce(getitem, path, tree.value)
    return "://" in str(value) or any(map(_SENSITIVE_VARIABLE.search, (*names, str(path[-1]))))
