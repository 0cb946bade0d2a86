"""The `files` key, and loading the project files that services refer to.

`files` mounts files from the directory of services.yml into a service. The load balancers also need files from that
directory: certificates and maintenance pages.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from voluptuous import Invalid, MultipleInvalid

from nexus_agents.protocol.spec import FileMount

from ....common.errors import KeyPath, ValidationError
from ....common.formatting import quote_value
from ....common.text import NotUtf8Error, decode_text
from ...model.routes import ServiceRoute
from ...model.service import Services
from ...yaml import validators
from ...yaml.document import YamlDocument
from ...yaml.file_reader import FileReader, describe_read_error
from ...yaml.schema import Key, validator
from ...yaml.variables import validate_file_name
from .certificates import parse_leaf_certificate
from .routes import route_domains

MAX_FILES = 32  # per service
MAX_FILE_BYTES = 64 << 10
_RESERVED_DIRECTORIES = ("/run/secrets/", "/proc/", "/sys/", "/dev/")
# /etc/hosts is generated for each instance. An empty file at any of the other paths blocks logins to the host.
_RESERVED_FILES = ("/etc/hosts", "/etc/nologin", "/run/nologin", "/var/run/nologin")
_SOURCE_PATTERN = r"[A-Za-z0-9_.@-]+(/[A-Za-z0-9_.@-]+)*"
_TARGET_PATTERN = r"(/[A-Za-z0-9_.@+~-]+)+"
_ENTRY_PATTERN = f"{_SOURCE_PATTERN}:{_TARGET_PATTERN}(:exec)?"
_EXPECTED_FORMAT = "FILE:/PATH, such as redis.conf:/usr/local/etc/redis/redis.conf (letters, digits, . _ - and /)"
_validate_entry_syntax = validators.pattern_validator(_ENTRY_PATTERN, _EXPECTED_FORMAT, 400)

MAX_MAINTENANCE_PAGE_BYTES = 32 << 10  # the page is stored in Consul once for each domain and path


@validator(
    {"type": "array", "items": _validate_entry_syntax.schema, "maxItems": MAX_FILES},
    f"`FILE:/PATH`, with `:exec` for an executable file; at most {MAX_FILES}; {MAX_FILE_BYTES >> 10} KiB each",
)
def validate_files(value: object) -> tuple[FileMount, ...]:
    """Validate a list of `FILE:/PATH` entries. `attach_file_contents` adds the checksums later."""
    if not isinstance(value, list):
        raise Invalid("is not a list of files such as [redis.conf:/usr/local/etc/redis/redis.conf]")
    if len(value) > MAX_FILES:
        raise Invalid(f"has {len(value)} files; the limit is {MAX_FILES}")
    mounts: list[FileMount] = []
    errors: list[Invalid] = []
    for n, item in enumerate(value):
        try:
            mounts.append(_validate_file_entry(item, {file.target for file in mounts}))
        except Invalid as error:
            error.prepend([n])
            errors.append(error)
    if errors:
        raise MultipleInvalid(errors)
    return tuple(mounts)


def is_reserved_target(target: str) -> bool:
    """Return whether no file may be mounted at this absolute path."""
    return f"{target}/".startswith(_RESERVED_DIRECTORIES) or target in _RESERVED_FILES


def _validate_file_entry(value: object, targets: set[str]) -> FileMount:
    source, target, *options = str(_validate_entry_syntax(value)).split(":")
    if {".", ".."} & {*source.split("/"), *target.split("/")}:
        raise Invalid("must not contain . or ..; the file must be in the directory of services.yml or a subdirectory")
    if is_reserved_target(target):
        raise Invalid("has a reserved target path")
    if target in targets:
        raise Invalid("has the same target as another file")
    return FileMount(source=source, target=target, executable="exec" in options)


def read_referenced_files(tree: YamlDocument, read: FileReader) -> tuple[dict[str, bytes], list[ValidationError]]:
    """Read every file that a service refers to.

    Returns:
        The contents by file name, and an error for each file that is unreadable or too large.
    """
    contents: dict[str, bytes] = {}
    errors = []
    for path, name in _file_references(tree.value):
        if name in contents:
            continue
        try:
            contents[name] = read(name)
        except OSError as error:
            errors.append(tree.error_at(path, f"{quote_value(name)} {describe_read_error(error)}"))
            continue
        if len(contents[name]) > MAX_FILE_BYTES:
            errors.append(tree.error_at(path, f"{quote_value(name)} exceeds the size limit of {MAX_FILE_BYTES >> 10} KiB"))
    return contents, errors


def _file_references(value: Any) -> Iterator[tuple[tuple[str | int, ...], str]]:
    """Yield (key path, file name) for each valid reference.

    This reads the unvalidated document, so that file errors are reported together with all other errors.
    """
    services = value.get("services") if isinstance(value, dict) else None
    for name, service in services.items() if isinstance(services, dict) else ():
        entries = service.get("files") if isinstance(service, dict) else None
        for n, item in enumerate(entries[:MAX_FILES]) if isinstance(entries, list) else ():
            source = item.partition(":")[0] if isinstance(item, str) and re.fullmatch(_ENTRY_PATTERN, item) else ""
            if source and ".." not in source.split("/"):
                yield ("services", name, "files", n), source
        for path, file in _route_file_references(service) if isinstance(service, dict) else ():
            yield ("services", name, *path), file


def attach_file_contents(services: Services, contents: Mapping[str, bytes]) -> Services:
    """Return the services with the checksum and the contents of each file."""
    checksums = {name: hashlib.sha256(content).hexdigest() for name, content in contents.items()}
    entries = tuple(
        replace(s, files=tuple(replace(file, sha256=checksums[file.source]) for file in s.files)) if s.files else s
        for s in services
    )
    return replace(services, entries=entries, contents={checksums[name]: content for name, content in contents.items()})


def _route_file_references(service: Mapping[str, Any]) -> Iterator[tuple[KeyPath, str]]:
    """Yield (relative key path, file name) for the maintenance page and certificates of an unvalidated service."""
    if _is_valid_file_name(page := service.get("maintenance")):
        yield ("maintenance",), str(page)
    for path, _, file in _certificate_references(service):
        yield path, file


def _is_valid_file_name(value: object) -> bool:
    """Return whether the name passes validation. A file with an invalid name must not be read."""
    try:
        return isinstance(value, str) and bool(validate_file_name(value))
    except Invalid:
        return False


def _certificate_references(service: Mapping[str, Any]) -> Iterator[tuple[KeyPath, list[str], str]]:
    """Yield (relative key path, domains, file name) for each certificate of an unvalidated service."""
    routes = service.get("routes")
    entries: list[tuple[KeyPath, Any]] = [((), service)]
    entries += [(("routes", n), route) for n, route in enumerate(routes if isinstance(routes, list) else ())]
    for path, route in entries:
        tls = route.get("tls") if isinstance(route, dict) else None
        if isinstance(tls, dict) and _is_valid_file_name(file := tls.get("certificate")):
            yield (*path, "tls", "certificate"), route_domains(route), str(file)


def find_route_file_errors(tree: YamlDocument, contents: Mapping[str, bytes]) -> list[ValidationError]:
    """Validate the maintenance pages and certificates that could be read."""
    services = tree.value.get("services") if isinstance(tree.value, dict) else None
    errors = []
    for name, service in services.items() if isinstance(services, dict) else ():
        path = ("services", name)
        page = service.get("maintenance") if isinstance(service, dict) else None
        if isinstance(page, str) and page in contents and (error := maintenance_page_error(contents[page])):
            errors.append(tree.error_at((*path, "maintenance"), f"{quote_value(page)} {error}"))
        for subpath, domains, file in _certificate_references(service) if isinstance(service, dict) else ():
            if file in contents and (error := _certificate_error(contents[file], domains)):
                errors.append(tree.error_at((*path, *subpath), f"{quote_value(file)} {error}"))
    return errors


def maintenance_page_error(content: bytes) -> str:
    """Return why the load balancers cannot serve this page, or an empty string."""
    try:
        text = decode_text(content, "")
    except NotUtf8Error as error:
        return f"is not UTF-8 text (line {error.line})"
    if len(content) > MAX_MAINTENANCE_PAGE_BYTES:
        return f"exceeds the size limit of {MAX_MAINTENANCE_PAGE_BYTES >> 10} KiB; host images elsewhere"
    if not text.strip():
        return "is empty"
    escape = re.search(r"\\[{}]", text)  # some Caddy versions remove the backslash and others do not
    return f"contains {escape[0]}, which Caddy may alter; remove the backslash" if escape else ""


def _decode_chain(content: bytes) -> str:
    """Decode a PEM file. The text around its blocks, such as the names that OpenSSL exports, may have any encoding."""
    return re.sub("[\udc80-\udcff]", "\ufffd", decode_text(content, "", foreign=True))


def _certificate_error(content: bytes, domains: list[str]) -> str:
    try:
        leaf = parse_leaf_certificate(_decode_chain(content))
    except NotUtf8Error as error:
        return f"is not a PEM certificate in UTF-8 (line {error.line})"
    except ValueError as error:
        return str(error)
    uncovered = ", ".join(quote_value(domain) for domain in domains if domain != "*" and not leaf.covers(domain))
    return f"is for {', '.join(map(quote_value, leaf.names)) or 'no domain'}, not for {uncovered}" if uncovered else ""


def attach_route_files(services: Services, contents: Mapping[str, bytes]) -> Services:
    """Return the services with the text of their certificates and maintenance pages."""

    def with_chain(route: ServiceRoute) -> ServiceRoute:
        if route.tls is None:
            return route
        chain = _decode_chain(contents[route.tls.file])
        return replace(route, tls=replace(route.tls, chain=chain))

    entries = []
    for service in services:
        maintenance = service.maintenance
        if maintenance and maintenance.file:
            maintenance = replace(maintenance, page=decode_text(contents[maintenance.file], maintenance.file))
        entries.append(replace(service.map_routes(with_chain), maintenance=maintenance))
    return replace(services, entries=tuple(entries))


FILES_KEY = Key(
    "files",
    validate_files,
    "[files](../guides/services.md) from the directory of `services.yml` or a subdirectory, mounted "
    "read-only: a list of entries like `redis.conf:/usr/local/etc/redis/redis.conf`",
    "none",
)
