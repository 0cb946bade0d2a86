"""Write draft services as services.yml, with notes as comments.

A note about a service is written at the top of that service, and other notes go in the file header. Long values that
several services share are written once, with a YAML anchor.
"""

from __future__ import annotations

import json
import re
import shlex
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from ...common.formatting import sanitize
from ...config.services.keys.table import SERVICE_KEYS
from ...config.yaml.document import parse_yaml
from ...session.console.output import substitute_program_name
from .model import ImportNote, ProjectDraft, ServiceDraft
from .values import referenced_secrets, required_variables

_ANCHOR_KEYS = ("env", "secrets", "volumes")
_MIN_LINES_SAVED = 3  # use an anchor only if it saves more lines than this
_MAX_OWNERS_PER_ITEM = 4  # bounds the search for an anchor when many services have one item in common

_LINE_WIDTH = 120
_INTEGER = re.compile(r"0|[1-9][0-9]{0,14}")
_DECIMAL = re.compile(r"(0|[1-9][0-9]{0,14})\.[0-9]{1,9}")
_DECIMAL_KEYS = ("env", "cpu")  # keys that accept unquoted decimals and preserve their spelling
_STRING_KEYS = ("labels", "files", "volumes", "networks", "stop_signal")  # strings even if they look like numbers
_COMMAND_KEYS = ("command", "args", "release")  # lists that can also be written as one string
_BLOCK_STYLE_KEYS = ("env",)  # mappings that always have one item per line


@dataclass(frozen=True, slots=True)
class SharedValue:
    """A value that is shared through a YAML anchor.

    Attributes:
        owner: The first service with the value, which defines the anchor.
        overrides: The items of a mapping that this service adds or changes.
    """

    owner: str
    overrides: Mapping[str, Any] = field(default_factory=dict)


def find_shared_values(
    services: Sequence[tuple[str, Mapping[str, Any]]], render: Callable[[str, Any], Sequence[str]]
) -> dict[tuple[str, str], SharedValue]:
    """Find the values to share through anchors, by (service, key). The result includes each anchor's owner.

    Args:
        services: Pairs of service name and keys, in file order.
        render: Returns the lines for a key and its value.
    """
    shared: dict[tuple[str, str], SharedValue] = {}
    # The possible owners, by their whole value and by each of its items. Only these are compared with a later service.
    owners: dict[tuple[str, str], list[int]] = {}
    line_counts: dict[tuple[int, str], int] = {}
    for n, (name, values) in enumerate(services):
        for key in (key for key in _ANCHOR_KEYS if key in values):
            value = values[key]
            items = sorted(map(repr, value.items())) if isinstance(value, Mapping) else []
            lists = [owners.setdefault((key, text), []) for text in (repr(items or value), *items)]
            for index in sorted({index for indexes in lists for index in indexes}):
                other, other_values = services[index]
                overrides = _overrides(other_values[key], value)
                if overrides is not None and line_counts[index, key] - len(overrides) > _MIN_LINES_SAVED:
                    shared[other, key], shared[name, key] = SharedValue(other), SharedValue(other, overrides)
                    break
            else:
                line_counts[n, key] = len(render(key, value))
                for indexes in lists if line_counts[n, key] > _MIN_LINES_SAVED else ():
                    if len(indexes) < _MAX_OWNERS_PER_ITEM:
                        indexes.append(n)
    return shared


def _overrides(base: Any, target: Any) -> Mapping[str, Any] | None:
    """Return the items to write next to `<<: *base`, or None if `target` cannot be expressed that way."""
    if base == target:
        return {}
    if not isinstance(base, Mapping) or not isinstance(target, Mapping) or base.keys() - target.keys():
        return None
    return {key: value for key, value in target.items() if key not in base or base[key] != value}


@dataclass(slots=True)
class RenderedFile:
    """The rendered lines, and the (service, key) that each line number belongs to. Line numbers start at 1."""

    lines: list[str]
    key_by_line: dict[int, tuple[str, str]]

    def add(self, line: str, service: str = "", key: str = "") -> None:
        self.lines.append(line)
        self.key_by_line[len(self.lines)] = (service, key)


def render_application_keys(app: str, cluster: Sequence[str]) -> str:
    """Render the lines for `app` and, unless it is empty, `cluster`."""
    return f"app: {render_value(app)}\n" + (f"cluster: {render_value(list(cluster))}\n" if cluster else "")


def render_services_file(project: ProjectDraft, source: str, title: str = "") -> RenderedFile:
    """Render services.yml. The header names the input, `source`, and lists the next steps, unless `title` replaces both."""
    out = RenderedFile([], {})
    for line in _render_header(project, source, title):
        out.add(line)
    if project.networks:
        out.add("networks:")
        for name, options in project.networks.items():
            out.add(f"  {_render_mapping_item('networks', name, options)}")
        out.add("")
    out.add("services:" if project.services else "services: {}")
    shared = find_shared_values([(draft.name, dict(_ordered_keys(draft))) for draft in project.services], _render_entry)
    for n, draft in enumerate(project.services):
        if n:
            out.add("")
        out.add(f"  {_render_scalar(draft.name, False)}:", draft.name)
        for note in draft.notes:
            if note.kind != "needless":
                for line in _render_comment(f"{note.key}: {note.text}", "    "):
                    out.add(line)
        for key, value in _ordered_keys(draft):
            for line in _render_with_anchor(draft.name, key, value, shared.get((draft.name, key))):
                out.add(f"    {line}", draft.name, key)
    return out


def _render_with_anchor(service: str, key: str, value: Any, shared: SharedValue | None) -> list[str]:
    """Render one key. A shared value becomes an anchor in its owner, and an alias with overrides elsewhere."""
    if shared is None:
        return _render_entry(key, value)
    anchor = f"{shared.owner}-{key}"
    if shared.owner == service:
        return [f"{key}: &{anchor}", *_render_entry(key, value)[1:]]
    if not shared.overrides:
        return [f"{key}: *{anchor}"]
    return [
        f"{key}:",
        f"  <<: *{anchor}",
        *(f"  {_render_mapping_item(key, name, item)}" for name, item in shared.overrides.items()),
    ]


def _render_header(project: ProjectDraft, source: str, title: str) -> Iterator[str]:
    yield from _render_comment(
        title or f"Generated from {source} by inv service.import. Comments mark open decisions and unsupported settings."
    )
    if not title and (steps := list_next_steps(project)):
        yield "#"
        yield "# Before the first deploy:"
        for step in steps:
            yield from _render_comment(step, "", "#   ")
    notes = [note for note in project.notes if note.kind != "needless"]
    if notes:
        yield "#"
        for note in notes:
            yield from _render_comment(f"{note.key}: {note.text}" if note.key else note.text)
    if names := list_ignored_keys(project):
        yield "#"
        yield from _render_comment(f"Ignored (not needed or built in): {', '.join(names)}.")
    yield ""


def list_next_steps(project: ProjectDraft) -> list[str]:
    """List the secrets, variables and files that the operator must provide before the first deploy."""
    steps = []
    for name in secret_names(project):
        hint = project.secrets.get(name, "")
        steps.append(f"inv secrets.set {name}" + (f"   ({hint})" if hint else ""))
    if unset := list_required_variables(project):
        steps.append(f"set {', '.join(unset)} in your environment, or in .env next to this file")
    if files := [
        str(file).partition(":")[0]
        for draft in project.services
        for file in (*draft.keys.get("files", ()), *draft.keys.get("env_file", ()), *_required_directories(draft))
    ]:
        steps.append(f"keep this file next to {', '.join(dict.fromkeys(files))}")
    if missing := dict.fromkeys(name for draft in project.services for name in draft.missing_env_files):
        steps.append(f"create {', '.join(missing)} and import again: the variables are missing from this file")
    return steps + [step[0].lower() + step[1:] for step in list_service_steps(project)]


def list_service_steps(project: ProjectDraft) -> list[str]:
    """Return the `steps` of the enabled services, each followed by the services that it applies to."""
    services: dict[str, list[str]] = {}
    for draft in project.services:
        for step in () if draft.is_disabled else draft.steps:
            services.setdefault(step, []).append(draft.name)
    return [f"{step} ({', '.join(names)})" for step, names in services.items()]


def _required_directories(draft: ServiceDraft) -> list[str]:
    """Describe the service's build context and source directory, unless they are the project root."""
    build = draft.keys.get("build")
    context = build.get("context", ".") if isinstance(build, Mapping) else build
    return [f"the directory {path}" for path in (context, draft.keys.get("source")) if isinstance(path, str) and path != "."]


def secret_names(project: ProjectDraft) -> list[str]:
    """Return the names of all secrets that the services use, without duplicates."""
    service_keys = [draft.keys for draft in project.services]
    listed = [
        name
        for keys in service_keys
        for source in (keys, *keys.get("routes", ()))
        for key in ("secrets", "secret_files", "basic_auth")
        for name in source.get(key, {}).values()
    ]
    embedded = [name for draft in project.services for text in draft.env.values() for name in referenced_secrets(text)]
    return list(dict.fromkeys([*listed, *embedded, *(name for draft in project.services for name in draft.build_secrets)]))


def list_required_variables(project: ProjectDraft) -> list[str]:
    """Return the variables that the file uses without a default."""
    texts = (text for draft in project.services for text in _iter_strings([draft.env, draft.keys]))
    return list(dict.fromkeys(name for text in texts for name in required_variables(text)))


def _iter_strings(value: Any) -> Iterator[str]:
    if isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _iter_strings(item)
    elif isinstance(value, str):
        yield value


def list_ignored_keys(project: ProjectDraft) -> list[str]:
    """Return the input keys that are not needed in services.yml, sorted and without duplicates."""
    notes: list[ImportNote] = [*project.notes, *(note for draft in project.services for note in draft.notes)]
    return sorted({note.key for note in notes if note.kind == "needless"})


def _render_comment(text: str, indent: str = "", marker: str = "# ") -> list[str]:
    """Wrap text as comment lines. Line breaks and control characters are removed so that they cannot end the comment."""
    sanitized = substitute_program_name(sanitize(" ".join(text.split())))
    return textwrap.wrap(
        sanitized,
        _LINE_WIDTH,
        initial_indent=indent + marker,
        subsequent_indent=indent + marker + "  ",
        break_long_words=False,
        break_on_hyphens=False,
    )


def _ordered_keys(draft: ServiceDraft) -> Iterator[tuple[str, Any]]:
    """Yield the service's keys and values in the order of `SERVICE_KEYS`, but with `postgres` first."""
    values = {**draft.keys, **({"env": draft.env} if draft.env else {})}
    for key in sorted(SERVICE_KEYS, key=lambda key: key.name != "postgres"):
        if key.name in values:
            value = values[key.name]
            if key.name in ("secrets", "secret_files") and all(variable == name for variable, name in value.items()):
                value = list(value)
            yield key.name, value


def _render_entry(key: str, value: Any) -> list[str]:
    """Render `key: value` on one line, or on several if it is long."""
    as_string = key in _STRING_KEYS
    if key in _DECIMAL_KEYS and isinstance(value, str) and _DECIMAL.fullmatch(value):
        return [f"{key}: {value}"]
    if isinstance(value, list) and any("\n" in str(item) for item in value):
        return [f"{key}:", *(f"  {line}".rstrip() for item in value for line in _render_list_item(item, as_string))]
    flow = f"{key}: {_render_flow(value, as_string, False)}"
    if isinstance(value, Mapping) and (key in _BLOCK_STYLE_KEYS or len(flow) > _LINE_WIDTH - 10):
        return [f"{key}:", *(f"  {_render_mapping_item(key, name, item)}" for name, item in value.items())]
    if key in _COMMAND_KEYS and len(flow) > _LINE_WIDTH - 10 and all(str(word).isprintable() for word in value):
        return _render_command(key, [str(word) for word in value])
    if isinstance(value, (list, tuple)) and len(flow) > _LINE_WIDTH - 10:
        return [f"{key}:", *(f"  - {_render_flow(item, as_string, False)}" for item in value)]
    return [flow]


def _render_list_item(item: Any, as_string: bool) -> list[str]:
    """Render one item of a block-style list. A script becomes a literal block if that preserves it exactly."""
    if isinstance(item, str) and "\n" in item and item.replace("\n", "").isprintable():
        lines = ["- |" if item.endswith("\n") else "- |-", *(f"  {line}".rstrip() for line in item.splitlines())]
        if parse_yaml("\n".join(lines) + "\n").value == [item]:
            return lines
    return [f"- {_render_flow(item, as_string, False)}"]


def _render_command(key: str, argv: list[str]) -> list[str]:
    """Render a long command as a string, folded over several lines if necessary. YAML joins them with one space."""
    text = shlex.join(argv)
    if len(line := f"{key}: {_render_scalar(text, False)}") <= _LINE_WIDTH - 10:
        return [line]
    parts = list(map(shlex.quote, argv)) if "  " in text else text.split(" ")
    lines = parts[:1]
    for part in parts[1:]:
        if len(lines[-1]) + len(part) < _LINE_WIDTH - 10:
            lines[-1] += f" {part}"
        else:
            lines.append(part)
    return [f"{key}: >-", *(f"  {line}" for line in lines)]


def _render_mapping_item(key: str, name: str, value: Any) -> str:
    """Render one item of a block-style mapping."""
    unquoted = key in _DECIMAL_KEYS and isinstance(value, str) and _DECIMAL.fullmatch(value)
    return f"{_render_scalar(name, False)}: {value if unquoted else _render_flow(value, key in _STRING_KEYS, False)}"


def render_value(value: Any) -> str:
    """Render a value as one line of YAML. Strings remain strings, and are quoted only if necessary."""
    return _render_flow(value, as_string=True)


def _render_flow(value: Any, as_string: bool, in_flow: bool = True) -> str:
    if isinstance(value, Mapping):
        return (
            "{"
            + ", ".join(f"{_render_scalar(key, True)}: {_render_flow(item, as_string)}" for key, item in value.items())
            + "}"
        )
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(_render_flow(item, as_string) for item in value) + "]"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int) or (not as_string and isinstance(value, str) and _INTEGER.fullmatch(value)):
        return str(value)
    return _render_scalar(str(value), in_flow)


@lru_cache(maxsize=1 << 14)  # each call runs the YAML parser, and a file is rendered several times
def _render_scalar(text: str, in_flow: bool) -> str:
    """Render a string as a YAML scalar, quoted only if necessary. `in_flow` is true inside `[...]` or `{...}`."""
    document = f"[{text}]" if in_flow else f"a: {text}"
    if text.isprintable() and parse_yaml(document).value == ([text] if in_flow else {"a": text}):
        return text
    if "'" not in text and text.isprintable() and re.search(r'["\\]', text):
        return f"'{text}'"
    # JSON would escape a character such as an emoji as a surrogate pair, which YAML does not accept.
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(char if char.isprintable() else _escape_character(char) for char in quoted)


def _escape_character(char: str) -> str:
    return f"\\u{ord(char):04x}" if ord(char) <= 0xFFFF else f"\\U{ord(char):08x}"
