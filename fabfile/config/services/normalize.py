"""Interpolate variables and expand alternative syntax before validation.

This removes top-level `x-…` keys, substitutes `${NAME}`, converts a list under `env` to a mapping, and merges `env_file`
into `env`. Line numbers are preserved. Errors show an interpolated value as it is written in the file, because the result
may contain a secret.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from voluptuous import Invalid, MultipleInvalid, Schema

from ...common.errors import KeyPath, ValidationError
from ...common.formatting import quote_value
from ..yaml.document import PLAIN_NUMBER, YamlDocument
from ..yaml.file_reader import FileReader
from ..yaml.interpolation import InterpolationError, Interpolator
from ..yaml.schema import ExpectedNumberError, Key
from ..yaml.variables import EnvVariable, ReadFailure, VariableResolver, load_env_file, validate_file_name
from .keys import process
from .keys.image import with_default_image_name
from .keys.postgres import URL_VARIABLE
from .keys.table import SERVICE_KEYS

_COMMAND_VALIDATORS = (process.validate_command, process.validate_args)  # these split a string by shell rules


def _command_key_paths(keys: tuple[Key, ...], path: tuple[str, ...] = ()) -> set[tuple[str, ...]]:
    inner = [_command_key_paths(key.keys, (*path, key.name)) for key in keys]
    return {(*path, key.name) for key in keys if key.validator in _COMMAND_VALIDATORS}.union(*inner)


# The key paths, relative to a service, of strings that are split into arguments. () is a service in the short form.
_COMMAND_KEY_PATHS = {(), *_command_key_paths(SERVICE_KEYS)}


def normalize_services(tree: YamlDocument, environment: Mapping[str, str], read: FileReader) -> YamlDocument:
    """Return the document in its canonical form, with any errors added to it.

    Args:
        environment: The operator's environment variables.
        read: Reads a file relative to services.yml.
    """
    if not isinstance(tree.value, dict):
        return tree
    top = {name: value for name, value in tree.value.items() if not name.startswith("x-")}
    services = top.get("services")
    if not isinstance(services, dict):
        return replace(tree, value=top)
    resolver = VariableResolver(environment, read)
    interpolators = Interpolator(resolver), Interpolator(resolver, allow_secrets=True)
    normalizer = _Normalizer(read, resolver, *interpolators, dict(tree.spellings), dict(tree.lines), list(tree.errors))
    top["services"] = {name: normalizer.normalize_service(value, ("services", name)) for name, value in services.items()}
    return YamlDocument(top, normalizer.spellings, normalizer.lines, tuple(normalizer.errors))


@dataclass(slots=True)
class _Normalizer:
    read: FileReader
    lookup: VariableResolver
    interpolator: Interpolator
    env_interpolator: Interpolator  # also allows `${secret:NAME}`
    spellings: dict[KeyPath, str]
    lines: dict[KeyPath, int]
    errors: list[ValidationError]
    env_files: dict[str, tuple[Mapping[str, EnvVariable], ReadFailure | None]] = field(default_factory=dict)

    def normalize_service(self, service: Any, path: KeyPath) -> Any:
        if not isinstance(service, dict):
            return self.interpolate(service, path)
        service = with_default_image_name(service, str(path[-1]))
        expanded = {
            key: self.normalize_env(value, (*path, key)) if key == "env" else value for key, value in service.items()
        }
        if isinstance(build := expanded.get("build"), dict) and isinstance(build.get("args"), list):
            expanded["build"] = {**build, "args": self.normalize_env(build["args"], (*path, "build", "args"))}
        result: dict[str, Any] = {key: self.interpolate(value, (*path, key)) for key, value in expanded.items()}
        if "env_file" in result and isinstance(env := result.get("env", {}), dict):
            secrets = result.get("secrets")
            secret_names = [name for name in secrets if isinstance(name, str)] if isinstance(secrets, (list, dict)) else []
            secret_names += [URL_VARIABLE] if "database" in result else []
            result["env"] = {**self.merge_env_files(result["env_file"], path, {*env, *secret_names}), **env}
        return result

    def interpolate(self, value: Any, path: KeyPath) -> Any:
        """Substitute `${NAME}` recursively."""
        if isinstance(value, dict):
            return {key: self.interpolate(item, (*path, key)) for key, item in value.items()}
        if isinstance(value, list):
            return [self.interpolate(item, (*path, n)) for n, item in enumerate(value)]
        if not isinstance(value, str) or "$" not in value or path in self.spellings:
            return value
        try:
            interpolator = self.env_interpolator if path[2:3] == ("env",) else self.interpolator
            result = (
                interpolator.interpolate_command(value)
                if path[2:] in _COMMAND_KEY_PATHS
                else interpolator.interpolate(value)
            )
        except InterpolationError as error:
            self.add_error(path, str(error))
            return value
        if result != value:
            self.spellings[path] = value
        return result

    def normalize_env(self, env: Any, path: KeyPath) -> Any:
        """Convert `[NAME=value, NAME]` to a mapping. A bare name takes its value from the operator's environment."""
        if isinstance(env, dict):
            kamal_keys = [key for key in ("clear", "secret") if isinstance(env.get(key), (dict, list))]
            for key in kamal_keys:
                self.add_error((*path, key), "is Kamal syntax; put variables directly under env, and secrets under secrets")
            return {key: value for key, value in env.items() if key not in kamal_keys}
        if not isinstance(env, list):
            return env
        variables: dict[str, Any] = {}
        for n, item in enumerate(env):
            name, equals, value = item.partition("=") if isinstance(item, str) else ("", "", "")
            variable_path = (*path, name)
            if not name:
                self.add_error((*path, n), "is not of the form NAME=value; for a mapping, omit the dashes: NAME: value")
            elif name in variables:
                self.add_error((*path, n), f"{quote_value(name)} is listed twice")
            else:
                self.lines[variable_path] = self.line((*path, n))
                variables[name] = value if equals else self.inherit_variable(name, variable_path)
        return variables

    def inherit_variable(self, name: str, path: KeyPath) -> str:
        """Return the value of a variable that is listed without one. The value is not interpolated."""
        value = self.lookup(name)
        if value is None:
            problem = "has no value, and is not set in your environment or in the .env next to this file"
            self.add_error(path, f"{problem}; use {quote_value(name)}=VALUE")
        self.spellings[path] = name
        return value or ""

    def merge_env_files(self, files: Any, service_path: KeyPath, overridden: Collection[str]) -> dict[str, str]:
        """Return the variables from a service's env files. The last definition of a name wins.

        Args:
            overridden: The names in `env` and `secrets`, which take precedence and are skipped.
        """
        variables: dict[str, str] = {}
        for n, name in enumerate(files if isinstance(files, list) else [files]):
            path = (*service_path, "env_file", n) if isinstance(files, list) else (*service_path, "env_file")
            for variable in self.read_env_file(name, path):
                if variable.name in overridden:
                    continue
                variable_path = (*service_path, "env", variable.name)
                self.lines[variable_path] = self.line(path)
                self.spellings[variable_path] = f"{name}:{variable.line}"
                variables[variable.name] = variable.value or ""
                if variable.value is None:
                    self.add_error(
                        variable_path,
                        f"{quote_value(name)}:{variable.line}: has no value, and is not set in your environment",
                    )
                elif error := process.env_value_error(variable.value):
                    self.add_error(variable_path, f"{quote_value(name)}:{variable.line}: its value {error}")
        return variables

    def read_env_file(self, name: Any, at: KeyPath) -> Iterable[EnvVariable]:
        """Return the variables of one file. An invalid name yields none; the key's validator reports it."""
        try:
            file = validate_file_name(name)
        except Invalid:
            return ()
        if file not in self.env_files:
            self.env_files[file] = load_env_file(file, self.read, self.lookup)
        variables, failure = self.env_files[file]
        if failure:
            hint = "; paths are relative to this file" if failure.is_missing else ""
            self.add_error(at, f"{quote_value(file)} {failure.reason}{hint}")
        return variables.values()

    def line(self, path: KeyPath) -> int:
        """Return the line of a key path, like `YamlDocument.line`, for the document that is being built."""
        return next((self.lines[path[:n]] for n in range(len(path), -1, -1) if path[:n] in self.lines), 1)

    def add_error(self, path: KeyPath, message: str) -> None:
        self.errors.append(ValidationError(path, message, self.line(path)))


def coerce_numbers(schema: Schema, tree: YamlDocument) -> YamlDocument:
    """Convert numeric strings, quoted (`"0.50"`) or interpolated, to numbers wherever the schema expects a number."""
    try:
        schema(tree.value)
    except MultipleInvalid as error:
        number_paths = {
            tuple(map(_key_path_part, invalid.path)) for invalid in error.errors if isinstance(invalid, ExpectedNumberError)
        }
        spellings: dict[KeyPath, str] = {}
        value = _coerce_numbers_at(tree.value, (), number_paths, spellings)
        return replace(tree, value=value, spellings={**tree.spellings, **spellings}) if spellings else tree
    return tree


def _key_path_part(part: object) -> str | int:
    return part if isinstance(part, int) else str(part)  # a voluptuous marker converts to its key


def _coerce_numbers_at(value: Any, path: KeyPath, number_paths: Collection[KeyPath], spellings: dict[KeyPath, str]) -> Any:
    """Convert the strings at `number_paths` to numbers, and record their original text in `spellings`."""
    if isinstance(value, dict):
        return {key: _coerce_numbers_at(item, (*path, key), number_paths, spellings) for key, item in value.items()}
    if isinstance(value, list):
        return [_coerce_numbers_at(item, (*path, n), number_paths, spellings) for n, item in enumerate(value)]
    if not isinstance(value, str) or path not in number_paths or len(value) > 20 or not PLAIN_NUMBER.fullmatch(value):
        return value
    spellings[path] = value
    return float(value) if "." in value else int(value)
