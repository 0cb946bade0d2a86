"""Decide which secrets and files of earlier service versions each worker keeps for a revert or a rollback.

They are managed files, named by digest. The operator has only the current values, so the content comes from the workers
and is verified against the spec. A worker gets it only if it may run that version.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import cache

from nexus_agents.protocol.spec import ServiceSpec

from ...config.model.cluster import Host
from ...config.model.secrets import ServiceSecrets
from ...config.model.service import Published, Service, Services
from ...config.model.versions import with_current_settings
from ...facts.manifest import File
from ...facts.model import Facts
from ...facts.paths import RETAINED_DIRECTORY
from ..desired.services import (
    SECRET_VALUES_FILE,
    can_run_on,
    retained_secrets_file,
    retained_secrets_path,
    service_files_in,
)

StoreReader = Callable[[str, str], bytes]  # (host, checksum) -> the content of a file that was too large for the probe


class HostCopies:
    """The secrets and files that the probed hosts have."""

    def __init__(self, facts: Mapping[str, Facts], stored: ServiceSecrets | None, read: StoreReader) -> None:
        self._facts, self._stored, self._read = facts, stored, cache(read)

    def retained_on(self, host: str) -> dict[str, File]:
        """Return the files that the host already retains, by path."""
        fact = self._facts[host]
        return {f.path: f for f in fact.manifest.files if f.path.startswith(RETAINED_DIRECTORY) and f.sha256 in fact.store}

    def find_secrets(self, spec: ServiceSpec) -> File | None:
        """Return the version's secrets as a file to retain, or None if no host has them."""
        for content in self._contents(lambda file: file.path in (SECRET_VALUES_FILE, retained_secrets_path(spec))):
            if self._stored and (file := retained_secrets_file(self._stored, spec, content)):
                return file
        return None

    def find_file(self, path: str, sha256: str) -> File | None:
        """Return the content with this checksum as a file at `path`, or None if no host has it."""
        for content in self._contents(lambda file: file.sha256 == sha256):
            if hashlib.sha256(content).hexdigest() == sha256:
                return File(path, sha256, "0600", content=content)
        return None

    def _contents(self, matches: Callable[[File], bool]) -> Iterator[bytes]:
        for host, fact in self._facts.items():
            for file in filter(matches, service_files_in(fact.manifest)):
                probed = fact.files.get(file.path)
                content = probed.content if probed and probed.sha256 == file.sha256 else None
                yield self._read(host, file.sha256) if content is None else content


def plan_retained_files(
    host: Host, services: Services, published: Published | None, copies: HostCopies, *, prune: bool
) -> tuple[File, ...]:
    """Return the files that the host retains, sorted by path. Those that no reachable host has are left out.

    Args:
        services: The desired services, with their secret digests.
        prune: Drop what no version needs. Pass it only if services change, so that the end of a rollout does not make the
            next plan differ. Unneeded files of a service that the host may not run are always dropped.
    """
    published = published or Published()
    existing, files = copies.retained_on(host.name), dict[str, File | None]()
    for service in services:
        is_eligible = can_run_on(service.spec(), host, published.volume_hosts)
        if is_eligible and not (prune and published.versions):
            files |= {path: file for path, file in existing.items() if path.startswith(_file_path(service.name, ""))}
        current = {service.secrets_digest, *(file.sha256 for file in service.files)} if is_eligible else set()
        for spec in _needed_specs(service, host, published):
            if spec.secrets_digest and spec.secrets_digest not in current:
                path = retained_secrets_path(spec)
                files[path] = files.get(path) or existing.get(path) or copies.find_secrets(spec)
            for sha256 in {file.sha256 for file in spec.files} - current:
                path = _file_path(spec.name, sha256)
                files[path] = files.get(path) or existing.get(path) or copies.find_file(path, sha256)
    return tuple(file for path in sorted(files) if (file := files[path]))


def _needed_specs(service: Service, host: Host, published: Published) -> Iterator[ServiceSpec]:
    """Yield the versions of the service that the host may have to start."""
    desired, versions = service.spec(), published.versions
    is_eligible = can_run_on(desired, host, published.volume_hosts)

    def may_run(spec: ServiceSpec) -> bool:
        return spec.name == service.name and can_run_on(spec, host, published.volume_hosts)

    for spec in filter(may_run, versions.active if versions else published.services.values()):
        if spec.revision != desired.revision:
            yield spec
    if is_eligible:
        yield desired  # after a rollback, this is not the version in services.yml
        configured = replace(service, rollback_spec=None).spec() if service.rollback_spec else desired
        yield from (with_current_settings(s, configured) for s in filter(may_run, versions.previous if versions else ()))


def has_files_of(facts: Facts, spec: ServiceSpec) -> bool:
    """Return whether the host has the version's secrets and files. Secrets too large for the probe count as present."""
    files = service_files_in(facts.manifest)
    if not {file.sha256 for file in spec.files} <= {file.sha256 for file in files}:
        return False
    if not spec.secrets_digest or any(file.path == retained_secrets_path(spec) for file in files):
        return True
    values = facts.files.get(SECRET_VALUES_FILE)
    return values is not None and (values.content is None or spec.secrets_digest.encode() in values.content)


def _file_path(service: str, sha256: str) -> str:
    return f"{RETAINED_DIRECTORY}/{service}.{sha256[:32]}"
