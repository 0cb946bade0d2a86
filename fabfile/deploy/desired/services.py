"""The secrets, files, registry logins and certificates that services need on a host.

These are ordinary managed files, so a plan lists them (without secret values) and a new host receives them.

- A worker gets the secrets and project files of every service that it can run. The worker agent passes them to an instance
  at start. Consul stores only digests. Digests of secrets are keyed, so that weak values cannot be guessed.
- A worker gets the logins of the registries that it pulls from, in the format of the Docker client. Each pull uses a private
  copy under /run, so the host's own `docker login` is unaffected.
- A load balancer gets the certificates that the operator provides.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any

from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ...config.inventory.registries import docker_auth_key, used_registries
from ...config.model.cluster import Cluster, Host, RegistryLogin
from ...config.model.secrets import Secrets, ServiceSecrets
from ...config.model.service import Service, Services
from ...config.services.keys.secrets import check_service_secrets, fits_env_variable, instance_secret_names
from ...facts.manifest import Directory, File, Manifest, text_file
from ...facts.model import Facts
from ...facts.paths import RETAINED_DIRECTORY
from ...workspace.vault.credentials import with_password_hashes

SERVICES_DIRECTORY = "/etc/nexus/services"
SECRET_VALUES_FILE = f"{SERVICES_DIRECTORY}/secret-values.json"
SECRETS_SERIAL_FILE = f"{SERVICES_DIRECTORY}/secrets-change"  # serial number of the most recently changed secret
SERVICE_FILES_DIRECTORY = f"{SERVICES_DIRECTORY}/files"
REGISTRY_LOGINS_FILE = "/etc/nexus/services/secret-registries.json"
CERTIFICATES_DIRECTORY = "/etc/caddy/certificates"
# Files under these paths follow services.yml and are not rolled back with a host's generation.
_SERVICE_PATH_PREFIXES = (f"{SERVICES_DIRECTORY}/", f"{CERTIFICATES_DIRECTORY}/")
_ROOT_ONLY = ("0600", "root", "root")
_CERTIFICATE_PERMISSIONS = ("0440", "root", "caddy")  # read-only for Caddy

VolumeHosts = Mapping[str, str]  # volume name -> the host that stores it, according to Consul


def can_run_on(spec: ServiceSpec, host: Host, placements: VolumeHosts) -> bool:
    """Return whether the host is a worker that has the service's labels or stores one of its volumes.

    A service stays with its data when labels change, so it still needs its secrets, files and ports on that host.
    """
    if not host.has_role("worker"):
        return False
    if not host.missing_labels(spec.labels):
        return True
    return any(placements.get(volume.source) == host.name for volume in spec.volumes)


def with_secret_digests(services: Services, secrets: Secrets) -> Services:
    """Add a digest of its secrets to each service, so that changing a secret creates a new revision.

    Raises:
        InputError: A secret is not set.
    """
    check_service_secrets(services, secrets)
    stored = secrets.services
    if stored is None:
        return services
    entries = (replace(s, secrets_digest=_secrets_digest(stored, s)) if instance_secret_names(s) else s for s in services)
    return replace(services, entries=tuple(with_password_hashes(service, stored) for service in entries))


def _secrets_digest(stored: ServiceSecrets, service: Service) -> str:
    """Return 32 hex digits. Including the service name hides which services share a password."""
    return _keyed_digest(stored, [service.name, _secret_values(stored, service)])


def retained_secrets_file(stored: ServiceSecrets, spec: ServiceSpec, values_file: bytes) -> File | None:
    """Extract a version's secrets from a host's values file. Returns None unless they match the spec's keyed digest."""
    try:
        entry = json.loads(values_file)["services"][spec.name]
        values = {"variables": entry["variables"], "files": entry["files"]}
        if _keyed_digest(stored, [spec.name, values]) != spec.secrets_digest:
            return None
    except (ValueError, KeyError, TypeError, RecursionError):
        return None
    content = {"salt": _keyed_digest(stored, "salt"), "services": {spec.name: {"digest": spec.secrets_digest, **values}}}
    return text_file(retained_secrets_path(spec), json.dumps(content, sort_keys=True) + "\n", *_ROOT_ONLY)


def retained_secrets_path(spec: ServiceSpec) -> str:
    """Return where a worker stores the secrets of a version that services.yml no longer describes."""
    return f"{RETAINED_DIRECTORY}/{spec.name}.secrets-{spec.secrets_digest}"


def _keyed_digest(stored: ServiceSecrets, value: object) -> str:
    text = json.dumps(value, sort_keys=True, separators=(",", ":"))
    return hmac.new(bytes.fromhex(stored.key), text.encode(), hashlib.sha256).hexdigest()[:32]


def _secret_values(stored: ServiceSecrets, service: Service) -> dict[str, dict[str, str]]:
    """Return the service's secrets, by environment variable and by file name in /run/secrets."""
    values = {name: stored.for_app(service.app).values[name].value for name in instance_secret_names(service)}
    variables = {variable: values[name] for variable, name in service.secrets.items() if fits_env_variable(values[name])}
    return {"variables": variables, "files": values}


def service_files_manifest(
    services: Services,
    secrets: Secrets,
    host: Host,
    existing: Iterable[File],
    placements: VolumeHosts = MappingProxyType({}),
    registries: Mapping[str, RegistryLogin] = MappingProxyType({}),
    retained: Iterable[File] = (),
) -> Manifest:
    """Return the files of all services that the host can run. Without a services.yml, retain the `existing` files."""
    files = tuple(file for file in existing if file.path.startswith(f"{SERVICES_DIRECTORY}/"))
    if services.source is not None:
        eligible = [service for service in services if can_run_on(service.spec(), host, placements)]
        files = (
            *_secret_values_files(eligible, secrets.services),
            *(file for service in eligible for file in _project_files(service, services)),
            *retained,
        )
        if stored := secrets.services:
            files = (*files, *registry_logins_file(eligible, registries, stored, _keyed_digest(stored, "registries")))
    if not files:
        return Manifest()
    directories = sorted({SERVICES_DIRECTORY, *(file.path.rpartition("/")[0] for file in files)})
    return Manifest(directories=tuple(Directory(path, "0700", "root", "root") for path in directories), files=files)


def _secret_values_files(services: Iterable[Service], stored: ServiceSecrets | None) -> tuple[File, ...]:
    """Return the secret values and their serial number. The salt prevents guessing a value from the file's checksum."""
    with_secrets = [service for service in services if instance_secret_names(service)]
    if not with_secrets or stored is None:
        return ()
    newest = max(stored.for_app(s.app).values[name].change for s in with_secrets for name in instance_secret_names(s))
    content = {
        "salt": _keyed_digest(stored, "salt"),
        "services": {s.name: {"digest": _secrets_digest(stored, s), **_secret_values(stored, s)} for s in with_secrets},
    }
    # The serial number has its own file because a probe does not return the content of large files.
    values = text_file(SECRET_VALUES_FILE, json.dumps(content, sort_keys=True) + "\n", *_ROOT_ONLY)
    return values, text_file(SECRETS_SERIAL_FILE, f"{newest}\n", *_ROOT_ONLY)


def _project_files(service: Service, services: Services) -> Iterable[File]:
    """Yield the service's files under names that are readable in a plan: `SERVICE.PATH`, with `+` in place of `/`.

    The names are unambiguous because a path cannot contain `+` and a service name cannot contain a dot.
    """
    checksums = {file.source: file.sha256 for file in service.files}
    for source, sha256 in sorted(checksums.items()):
        path = f"{SERVICE_FILES_DIRECTORY}/{service.name}.{source.replace('/', '+')}"
        yield File(path, sha256, *_ROOT_ONLY, content=services.contents[sha256])


def service_files_in(manifest: Manifest) -> tuple[File, ...]:
    """Return the files in a manifest that belong to services, including load balancer certificates."""
    return tuple(file for file in manifest.files if file.path.startswith(_SERVICE_PATH_PREFIXES))


def with_current_service_files(previous: Manifest, current: Manifest) -> Manifest:
    """Return the previous generation with the current service files, because a host rollback leaves services unchanged."""
    if {(f.path, f.sha256) for f in service_files_in(previous)} == {(f.path, f.sha256) for f in service_files_in(current)}:
        return previous
    others = tuple(file for file in previous.files if not file.path.startswith(_SERVICE_PATH_PREFIXES))
    directories = (
        directory
        for directory in current.directories
        if directory.path.startswith((SERVICES_DIRECTORY, CERTIFICATES_DIRECTORY))
    )
    return replace(
        previous,
        directories=tuple(dict.fromkeys((*previous.directories, *directories))),
        files=(*others, *service_files_in(current)),
    )


def check_secrets_current(cluster: Cluster, facts: Mapping[str, Facts], secrets: Secrets | None) -> None:
    """Raise RefusedError if a worker has service secrets that are newer than those in the state directory."""
    local_serial = secrets.services.changes if secrets and secrets.services else 0
    newer = [name for name, fact in facts.items() if _deployed_secrets_serial(fact) > local_serial]
    if newer:
        raise RefusedError(
            Refusal.SERVICE_SECRETS_OUTDATED,
            f"{', '.join(newer)} {'has' if len(newer) == 1 else 'have'} newer service secrets than {cluster.state}: "
            "they were set from another machine",
            "with a shared repository, run inv secrets.sync on both machines; otherwise get an export and run "
            "inv secrets.import FILE --replace. If they are lost, set each one again: inv secrets.set NAME",
        )


def _deployed_secrets_serial(facts: Facts) -> int:
    """Return the serial number of the newest secret on a worker, or 0 if it has none or the files are corrupt."""
    file = facts.files.get(SECRETS_SERIAL_FILE)
    content = (file.content or b"") if file else b""
    return max(int(content) if content.strip().isdigit() else 0, _deployed_logins_serial(facts))


def _deployed_logins_serial(facts: Facts) -> int:
    file = facts.files.get(REGISTRY_LOGINS_FILE)
    try:
        logins: Any = json.loads(file.content) if file and file.content else {}
        return int(logins["change"])
    except (ValueError, KeyError, TypeError):
        return 0


def registry_logins_file(
    services: Iterable[Service], registries: Mapping[str, RegistryLogin], stored: ServiceSecrets | None, salt: str
) -> tuple[File, ...]:
    """Return the file with the logins for these services' registries, if any are needed.

    `salt` prevents guessing a password from the file's checksum.
    """
    used = {name: registries[name] for name in sorted(used_registries(services)) if name in registries}
    secrets = stored.values if stored else {}
    used = {name: registry for name, registry in used.items() if registry.password in secrets}
    if not used:
        return ()
    auths = {
        docker_auth_key(name): {"auth": _encode_auth(r.username, secrets[r.password].value)} for name, r in used.items()
    }
    change = max(secrets[registry.password].change for registry in used.values())
    text = json.dumps({"auths": auths, "change": change, "salt": salt}, sort_keys=True)
    return (text_file(REGISTRY_LOGINS_FILE, text + "\n", "0600"),)


def _encode_auth(username: str, password: str) -> str:
    return base64.b64encode(f"{username}:{password}".encode()).decode()


def certificates_manifest(services: Services, stored: ServiceSecrets | None, existing: Iterable[File]) -> Manifest:
    """Return the certificates that services.yml names. Without a services.yml, retain those among the `existing` files.

    A certificate and its key share one file because they must change together. The balancer agent finds the file by the
    route's first domain, with `_` in place of `*`.
    """
    files = {file.path: file for file in existing if file.path.startswith(f"{CERTIFICATES_DIRECTORY}/")}
    if services.source is not None:
        files = {}
        for app, route in ((service.app, route) for service in services for route in service.all_routes):
            if route.tls and stored is not None:
                text = f"{route.tls.chain.strip()}\n{stored.for_app(app).values[route.tls.key].value.strip()}\n"
                path = f"{CERTIFICATES_DIRECTORY}/secret-{route.domain.replace('*', '_')}.pem"
                files[path] = text_file(path, text, *_CERTIFICATE_PERMISSIONS)
    directories = (Directory(CERTIFICATES_DIRECTORY, "0750", "root", "caddy"),) if files else ()
    return Manifest(directories=directories, files=tuple(files[path] for path in sorted(files)))
