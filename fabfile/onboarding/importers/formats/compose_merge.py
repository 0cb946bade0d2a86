"""Merge Compose override files and resolve `include` and `extends`."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache, reduce
from typing import Any

from ....common.errors import InputError
from ....config.yaml.document import YamlDocument, parse_yaml
from ....config.yaml.file_reader import describe_read_error
from ....config.yaml.interpolation import VariableLookup
from ....config.yaml.variables import DOTENV_FILE
from ..env_files import read_env_values
from ..model import ProjectDraft, ProjectFiles, as_mapping
from ..secrets import is_secret
from ..tracking import report_unread_keys, track
from ..values import as_key_values, as_list, brace_variables, escape_interpolation, try_interpolate, with_original_spelling

BASE_FILE_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_KEY_VALUE_KEYS = ("environment", "labels", "args", "sysctls", "annotations")  # a mapping, or a list of NAME=value
_NAME_LIST_KEYS = ("depends_on", "networks")  # a mapping, or a list of names
_REPLACED_KEYS = ("command", "entrypoint", "test")  # a later list replaces the earlier one
_MAX_EXTENDS_DEPTH = 10  # a longer chain is assumed to be a cycle
_VARIABLE = re.compile(r"\$\$|\$\{(\w+)[^{}]*\}")
_NOT_RELATIVE = re.compile(r"^([/~$]|git@)|://")
_MERGE_TAGS = re.compile(r"(?<![\w.\"'-])([\w.-]+):[ \t]+!(override|reset)\b")


def encode_merge_tags(text: str) -> str:
    """Rewrite `ports: !override` as the key `"ports!override"`, because the YAML parser does not accept tags."""
    return _MERGE_TAGS.sub(r'"\1!\2":', text)


def compose_values(tree: YamlDocument) -> dict[str, Any]:
    """Return the document with its scalars as strings, and its variables in the syntax of services.yml."""
    spellings = {
        path: _as_compose_prints(text) if path[1:] and str(path[-2]).partition("!")[0] in _KEY_VALUE_KEYS else text
        for path, text in tree.spellings.items()
    }
    return dict(brace_variables(with_original_spelling(replace(tree, spellings=spellings))))


def _as_compose_prints(text: str) -> str:
    """Return what a container receives for an unquoted value: `True` is `true`, `1.10` is `1.1`, and `022` is `18`."""
    digits = text.replace("_", "")
    if text.lower() in ("true", "false"):
        return text.lower()
    if re.fullmatch(r"[-+]?0[0-7]{1,18}", digits):
        return str(int(digits, 8))
    if re.fullmatch(r"[-+]?(0x[0-9a-fA-F]{1,15}|[1-9][0-9]{0,17})", digits):
        return str(int(digits, 0))
    return repr(float(digits)).removesuffix(".0") if re.fullmatch(r"[-+]?[0-9]*\.[0-9]+", digits) else text


def find_base_file(name: str, top: Mapping[str, Any], project_files: ProjectFiles) -> str:
    """Return the name of the file that this override file extends, or an empty string if it is self-contained."""
    services = as_mapping(top.get("services")).values()
    is_complete = "include" in top or all(
        {"image", "build", "extends", "provider"} & as_mapping(service).keys() for service in services
    )
    return (
        ""
        if is_complete
        else next((base for base in BASE_FILE_NAMES if base != name and _file_exists(base, project_files)), "")
    )


def _file_exists(name: str, project_files: ProjectFiles) -> bool:
    try:
        return bool(project_files.read(name))
    except OSError:
        return False


def merge_compose_files(documents: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge Compose files into one. Later files take precedence."""
    empty: dict[str, Any] = {}
    return reduce(_merge_mappings, documents, empty)


def load_project(
    documents: Sequence[dict[str, Any]], project: ProjectDraft, project_files: ProjectFiles, lookup: VariableLookup
) -> dict[str, Any]:
    """Merge the files with those that they include. Each included file is read once, which also ends a cycle."""
    seen: set[str] = set()

    def resolve(files: Sequence[dict[str, Any]], directory: str) -> dict[str, Any]:
        entries = [entry for file in files if isinstance(file.get("include"), list) for entry in file.pop("include")]
        for file in files:  # before the merge, which removes the !override and !reset tags that `extends` needs
            if services := as_mapping(file.get("services")):
                file["services"] = resolve_extends(services, project_files, lookup)
        return merge_compose_files([*(read_entry(entry, directory) for entry in entries), *files])

    def read_entry(entry: Any, directory: str) -> dict[str, Any]:
        settings = track(entry if isinstance(entry, dict) else {"path": entry})
        paths, roots, env_files = (
            [_join(directory, str(try_interpolate(path, lookup))) for path in as_list(settings.get(key))]
            for key in ("path", "project_directory", "env_file")
        )
        report_unread_keys(settings, project.add_note, ("include",))
        root = roots[0] if roots else posixpath.dirname(paths[0]) if paths else ""
        variables: dict[str, str] = {}
        for file in env_files or {_join(root, DOTENV_FILE)} - {DOTENV_FILE}:  # `lookup` has the project's own
            try:
                values = read_env_values(file, project_files.read, lookup)
                variables |= {name: value for name, value in values.items() if lookup(name) is None}
            except OSError as error:
                if env_files or not isinstance(error, FileNotFoundError):
                    project.add_note("lost", "include", f"{file} {describe_read_error(error)}", required=True)
        files = []
        for path in (path for path in paths if path not in seen):
            seen.add(path)
            if (document := _read_document(path, project_files)) is None:
                project.add_note(
                    "lost", "include", f"{path} is not a readable Compose file; its services are missing", required=True
                )
            else:
                files.append(_rebase(_inline_variables(document, variables), root, lookup))
        return resolve(files, root)

    return resolve(documents, "")


def _inline_variables(value: Any, variables: Mapping[str, str]) -> Any:
    """Substitute the variables of an included project, because services.yml has only one `.env`. Secrets stay references."""
    if isinstance(value, dict):
        return {key: _inline_variables(item, variables) for key, item in value.items()}
    if isinstance(value, list):
        return [_inline_variables(item, variables) for item in value]

    def substitute(match: re.Match[str]) -> str:
        if match[1] not in variables or is_secret(match[1], variables[match[1]]):
            return match[0]
        text = str(try_interpolate(match[0], variables.get))
        return text if text == match[0] else escape_interpolation(text)

    return _VARIABLE.sub(substitute, value) if isinstance(value, str) else value


def _join(directory: str, path: str) -> str:
    return posixpath.normpath(posixpath.join(directory, path))


def _rebase(document: dict[str, Any], directory: str, lookup: VariableLookup) -> dict[str, Any]:
    """Rewrite the paths in a file from `directory`, in place, so that they are relative to the main file."""

    def moved(value: Any) -> Any:
        path = try_interpolate(value, lookup)
        is_relative = isinstance(path, str) and not _NOT_RELATIVE.search(path)
        return f"./{_join(directory, path)}".removesuffix("/.") if is_relative else value

    def move_key(settings: Any, key: str) -> Any:
        return {**settings, key: moved(settings[key])} if key in as_mapping(settings) else settings

    def move_mount(entry: Any) -> Any:
        if isinstance(entry, dict):
            return move_key(entry, "source") if entry.get("type") == "bind" else entry
        source, colon, rest = str(try_interpolate(entry, lookup)).partition(":")
        return f"{moved(source)}:{rest}" if colon and source.startswith(".") else entry

    if directory in ("", "."):
        return document
    for service in (service for service in as_mapping(document.get("services")).values() if isinstance(service, dict)):
        if build := service.get("build"):
            service["build"] = move_key({"context": ".", **build}, "context") if isinstance(build, dict) else moved(build)
        if files := as_list(service.get("env_file")):
            service["env_file"] = [move_key(file, "path") if isinstance(file, dict) else moved(file) for file in files]
        if mounts := as_list(service.get("volumes")):
            service["volumes"] = [move_mount(entry) for entry in mounts]
        if "extends" in service:
            service["extends"] = move_key(service["extends"], "file")
    for key in {"secrets", "configs"} & document.keys():
        document[key] = {name: move_key(settings, "file") for name, settings in as_mapping(document[key]).items()}
    return document


def resolve_extends(services: Mapping[str, Any], project_files: ProjectFiles, lookup: VariableLookup) -> dict[str, Any]:
    """Merge each service with the service that it extends. `extends` stays if the base cannot be read."""

    @cache
    def services_in(path: str) -> Mapping[str, Any]:
        document = _rebase(_read_document(path, project_files) or {}, posixpath.dirname(path), lookup)
        return as_mapping(document.get("services"))

    def resolve(name: str, neighbors: Mapping[str, Any], depth: int) -> Any:
        service = as_mapping(neighbors[name])
        extends = as_mapping(service.get("extends")) or {"service": service.get("extends")}
        base, file = str(extends.get("service")), extends.get("file")
        candidates = services_in(posixpath.normpath(str(file))) if file else neighbors
        is_usable = "extends" in service and extends.keys() <= {"file", "service"} and base in candidates
        if not is_usable or depth > _MAX_EXTENDS_DEPTH:
            return neighbors[name]
        rest = {key: value for key, value in service.items() if key != "extends"}
        return merge_compose_files([as_mapping(resolve(base, candidates, depth + 1)), rest])

    return {name: resolve(name, services, 0) for name in services}


def _read_document(file: str, project_files: ProjectFiles) -> dict[str, Any] | None:
    """Return the content of a Compose file, or None if it is unreadable or not a mapping. Raises InputError."""
    try:
        tree = parse_yaml(encode_merge_tags(project_files.text_of(file)), merges=True)
    except OSError:
        return None
    if tree.errors:
        raise InputError([error.render(file) for error in tree.errors], "fix it, then run this command again")
    return compose_values(tree) if isinstance(tree.value, dict) else None


def _merge_mappings(base: dict[str, Any], override: Mapping[str, Any]) -> dict[str, Any]:
    merged = dict(base)
    for tagged_key, value in override.items():
        key, _, tag = tagged_key.partition("!")
        if tag:
            merged.pop(key, None)
        if tag != "reset":
            merged[key] = _merge_values(key, merged.get(key), value)
    return merged


def _merge_values(key: str, base: Any, override: Any) -> Any:
    """Merge two values of `key`. `base` is None if there is no earlier value."""
    if key in _KEY_VALUE_KEYS and not (isinstance(override, dict) and base is None):
        return {**as_key_values(base), **as_key_values(override)}
    if key in _NAME_LIST_KEYS and base is not None:
        base, override = (value if isinstance(value, dict) else dict.fromkeys(as_list(value)) for value in (base, override))
    if key == "build" and base is not None:
        base, override = ({"context": value} if isinstance(value, str) else value for value in (base, override))
    if isinstance(override, dict) and (base is None or isinstance(base, dict)):
        return _merge_mappings(base or {}, override)
    if base is None or override is None:
        return base if override is None else override
    if key in _REPLACED_KEYS or not (isinstance(base, list) or isinstance(override, list)):
        return override
    items = {_entry_identity(key, item): item for item in (*as_list(base), *as_list(override))}
    return list(items.values())


def _entry_identity(key: str, item: Any) -> str:
    """Return what identifies a list item in a merge: the container path for a mount, and otherwise the item itself."""
    if key != "volumes":
        return str(item)
    return str(item.get("target")) if isinstance(item, dict) else re.sub(r":[a-zA-Z,]+$", "", str(item)).rpartition(":")[2]
