"""Publish the upstreams and load Caddy's configuration, excluding the services that Caddy rejects.

The configuration is loaded only when the routes change or Caddy has lost it. If Caddy rejects it, the publisher bisects the
services with `caddy validate` to find those responsible, and publishes the rest.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ..common.notify import log, notify
from ..protocol.codec import Rejected, from_data, to_data
from ..protocol.network import TableVersion
from ..protocol.routes import Route, RouteTable
from ..protocol.service_files import CERTIFICATES_DIR, certificate_name
from .caddy.admin import CaddyAdmin, CaddyUnreachableError, ConfigRejectedError
from .caddy.config import build_config, build_validation_config, encode, validate_routes, with_id
from .caddy.file_server import STATIC_LINKS_DIR
from .connection_drain import ConnectionDrain
from .listener_handover import prefer_next_listener, with_shutdown_delay
from .routes import decoding_errors
from .static_files import VERSIONS_DIR, StaticFiles
from .upstream_files import UPSTREAMS_DIR, UpstreamFiles
from .upstreams import GAP, MAX_GAP, Instance, choose_upstreams, upstream_group

COMPARE_INTERVAL = 60.0  # seconds between full comparisons of Caddy's configuration; in between, only its ID is checked
REJECTION_BACKOFF = 10.0  # seconds until a rejected configuration is retried, if no service caused the rejection

Validate = Callable[[Sequence[str]], str | None]


def find_rejected_services(services: Sequence[str], validate: Validate) -> dict[str, str]:
    """Find the services that must be excluded for Caddy to accept the others.

    Args:
        validate: Returns Caddy's error for a set of services, or None if Caddy accepts them. It is called about
            2·log2(n) times for one invalid service among n.

    Returns:
        Caddy's error for each such service. Empty if Caddy rejects even a configuration without services.
    """
    if validate([]) is not None:
        return {}
    rejected: dict[str, str] = {}
    _bisect(sorted(services), [], validate, rejected)
    return rejected


def _bisect(services: Sequence[str], accepted: list[str], validate: Validate, rejected: dict[str, str]) -> None:
    """Add each of `services` to `accepted` if Caddy accepts it together with those, and to `rejected` otherwise."""
    reason = validate([*accepted, *services]) if services else None
    if reason is None:
        accepted.extend(services)
    elif len(services) == 1:
        rejected[services[0]] = reason
    else:
        half = len(services) // 2
        _bisect(services[:half], accepted, validate, rejected)
        _bisect(services[half:], accepted, validate, rejected)


def read_custom_certificates(directory: Path, routes: Iterable[Route]) -> dict[str, dict[str, Any]]:
    """Return Caddy's `load_files` entry for each custom certificate, by the first domain of its route.

    Each file contains both the certificate and its key. A host that has missed a renewal uses the domain's newest file.
    The tag changes when a deploy repairs the file, so that Caddy reloads it.
    """
    certificates = {}
    for route in (route for route in routes if route.custom_certificate):
        name = certificate_name(route.domain, route.custom_certificate)
        with contextlib.suppress(OSError):  # deleted since the directory was listed
            files = {path: path.stat() for path in directory.glob(f"*/{certificate_name(route.domain, '*')}")}
            if files:
                path, stat = max(files.items(), key=lambda file: (file[0].name == name, file[1].st_mtime_ns))
                tag = f"{stat.st_ino}-{stat.st_mtime_ns}-{stat.st_size}"
                certificates[route.domain] = {"certificate": str(path), "key": str(path), "tags": [tag]}
    return certificates


@dataclass(frozen=True, slots=True)
class BalancerInput:
    """The data from Consul that Caddy's configuration is built from.

    Attributes:
        routes: The routes in `keys.ROUTES`, not yet validated.
        instances: For each `upstream_group`, whether each instance passes its check, or None if that is unknown.
        rejected: The routes that could not be decoded.
        version: The version of the network table that the instances come from, if any.
        assigned: The services that have an endpoint in that table, even one that is starting or draining.
        held: The groups whose requests Caddy was holding when this input was saved.
    """

    routes: Sequence[Route]
    instances: Mapping[str, Mapping[Instance, bool | None]]
    rejected: Sequence[Rejected] = ()
    version: TableVersion | None = None
    assigned: frozenset[str] = frozenset()
    held: frozenset[str] = frozenset()

    @staticmethod
    def groups(routes: Iterable[Route]) -> dict[str, tuple[str, int | None]]:
        """Return the service and port of each `upstream_group` that the valid routes and their authentication need."""
        return _groups(validate_routes(routes)[0])

    def to_json(self) -> dict[str, Any]:
        """Return {"routes", "version", "held", "upstreams": {group: [[IP address, port]]}}, with passing instances only."""
        passing = {s: sorted([*i] for i, passes in health.items() if passes) for s, health in self.instances.items()}
        return {
            "routes": to_data(self.routes),
            "version": to_data(self.version),
            "held": sorted(self.held),
            "upstreams": passing,
        }

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> BalancerInput:
        """Parse the output of `to_json`. Raises KeyError, TypeError, ValueError or AttributeError if it is malformed."""
        instances = {
            str(service): {(str(host), int(port)): True for host, port in pairs}
            for service, pairs in value["upstreams"].items()
        }
        table = from_data(RouteTable, value)
        version = from_data(TableVersion, value["version"]) if value.get("version") else None
        return cls(table.routes, instances, table.rejected, version, held=frozenset(map(str, value.get("held", ()))))


class Publisher:
    """The owner of Caddy's running configuration.

    Args:
        settings: The settings of `build_config`, except "certificates". Optional: "certificate_directory" (the directory
            of custom certificates), "static_brought" (the directory of static file versions) and "handover" (whether to
            use `listener_handover`).
    """

    def __init__(self, caddy: CaddyAdmin, settings: Mapping[str, Any]) -> None:
        self._caddy, self._settings = caddy, settings
        self._drain = ConnectionDrain(Path(settings["runtime"]) if settings.get("runtime") else None)
        self._certificates = Path(settings.get("certificate_directory") or CERTIFICATES_DIR)
        self._static = StaticFiles(
            Path(settings.get("static") or STATIC_LINKS_DIR), Path(settings.get("static_brought") or VERSIONS_DIR)
        )
        self._static_only: set[str] = set()  # services that consist only of files
        self._config_id, self._config = "", b""  # the last configuration that Caddy accepted
        self._compared_at = float("-inf")
        self._upstreams: dict[str, list[Instance]] = {}  # in the files, by group
        self._gap_since: dict[str, float] = {}  # group -> when it lost its last upstream
        self._files = UpstreamFiles(settings.get("upstreams") or UPSTREAMS_DIR)
        self._built_from: tuple[Sequence[Route], Mapping[str, Any]] | None = None  # routes and certificates
        self._built = ("", b"")
        self._rejected: dict[str, tuple[list[Route], str]] = {}  # service -> (its routes, Caddy's reason)
        self._backoff = ("", 0.0)  # the ID of a rejected configuration, and the earliest time to retry it
        self._last_logged: dict[str, str] = {}  # topic -> message

    @property
    def error(self) -> str:
        """A message that describes what this host cannot serve, or "" if it can serve everything."""
        return self._last_logged.get("upstreams") or self._static.error

    def publish(self, desired: BalancerInput, now: float) -> BalancerInput | None:
        """Make Caddy serve `desired`.

        Returns:
            The input that Caddy now runs, without rejected routes and with only the upstreams passing. None if the
            upstreams cannot be written, or Caddy is unreachable or rejected the configuration.
        """
        routes = self._valid_routes(desired.routes, desired.rejected)
        self._switch_files(routes)
        upstreams = self._choose_upstreams(desired, routes, now)
        try:
            self._write_upstreams(upstreams)
            is_loaded = self._configure(routes, now)
            if is_loaded:  # until then, the previous configuration needs its groups
                self._remove_other_upstreams(upstreams)
        except OSError as error:
            self._log_once("upstreams", f"cannot write Caddy's upstreams: {error}")
            return None
        self._log_once("upstreams", "")
        if not is_loaded:
            return self.publish(desired, now) if any(r.service in self._rejected for r in routes) else None
        instances = {
            group: {i: i in upstreams.get(group, ()) for i in health} for group, health in desired.instances.items()
        }
        held = frozenset(group for group, chosen in upstreams.items() if GAP in chosen)
        return replace(desired, routes=routes, instances=instances, rejected=(), held=held)

    def _write_upstreams(self, upstreams: Mapping[str, list[Instance]]) -> None:
        for group, instances in sorted(upstreams.items()):
            self._files.write(group, instances)
            if instances != self._upstreams.get(group) and group not in self._static_only:
                log(_describe_upstreams(group, instances))
            self._upstreams[group] = instances

    def _remove_other_upstreams(self, upstreams: Mapping[str, list[Instance]]) -> None:
        self._files.retain(upstreams.keys())
        for group in sorted(self._upstreams.keys() - upstreams.keys()):
            log(f"{group} is no longer published")
            del self._upstreams[group]

    def _build(self, routes: Sequence[Route]) -> tuple[str, bytes]:
        """Return the configuration's ID and bytes. It is too large to build on every tick."""
        certificates = self._custom_certificates(routes)
        if (routes, certificates) != self._built_from:
            settings = {**self._settings, "certificates": certificates}
            built = build_config(routes, settings)
            self._built = with_id(with_shutdown_delay(built) if settings.get("handover") else built)
            self._built_from = (routes, certificates)
        return self._built

    def _configure(self, routes: Sequence[Route], now: float) -> bool:
        """Load the configuration for `routes` if necessary, and return whether Caddy runs it."""
        config_id, config = self._build(routes)
        if config_id == self._backoff[0] and now < self._backoff[1]:
            return False
        try:
            if config_id != self._config_id or not self._is_config_current(now):
                self._load(config_id, config)
        except CaddyUnreachableError as error:
            self._log_once("caddy", f"Caddy is unreachable: {error}")
            return False
        except ConfigRejectedError as rejection:
            if not self._exclude_rejected(routes, str(rejection)):
                self._log_once("caddy", f"Caddy rejected the configuration and keeps the previous one: {rejection}")
                self._backoff = (config_id, now + REJECTION_BACKOFF)
            return False
        self._log_once("caddy", "")
        return True

    def _is_config_current(self, now: float) -> bool:
        """Return whether Caddy still runs the last accepted configuration. Admin API edits do not change the ID."""
        if now - self._compared_at < COMPARE_INTERVAL:
            return self._caddy.is_running_config(self._config_id)
        self._compared_at = now
        if encode(self._caddy.get_config()) == self._config:
            return True
        if self._caddy.is_running_config(self._config_id):
            log("Caddy's configuration was edited through its admin API; reverting the edit")
            self._config_id = ""  # Caddy is serving clients, so load it like a new configuration, with a drain
        return False

    def _switch_files(self, routes: Sequence[Route]) -> None:
        """Switch the static files before the reload, so that a new route finds its files."""
        valid = validate_routes(routes)[0]
        self._static.switch({r.service: r.static_sha256 for r in valid if r.static_sha256})
        self._static_only = {r.service for r in valid if r.static_only}
        self._log_once("static", self._static.error)

    def _custom_certificates(self, routes: Sequence[Route]) -> dict[str, Any]:
        """Return the custom certificates by domain, and log missing ones once."""
        valid = validate_routes(routes)[0]
        certificates = read_custom_certificates(self._certificates, valid)
        missing = sorted(r.domain for r in valid if r.custom_certificate and r.domain not in certificates)
        message = f"The custom certificate for {', '.join(missing)} is not on this host; Caddy will obtain one automatically"
        self._log_once("certificates", message if missing else "")
        return certificates

    def _valid_routes(self, routes: Sequence[Route], rejected: Sequence[Rejected]) -> list[Route]:
        """Return the routes of valid services that Caddy has not rejected, and log each error once."""
        valid, errors = validate_routes(routes)
        errors = sorted({*errors, *decoding_errors(rejected)})
        self._log_once("faults", "; ".join(f"{service} is excluded: {error}" for service, error in errors))
        names = {r.service for r in valid}
        # Retry a rejected service once its routes change.
        self._rejected = {s: r for s, r in self._rejected.items() if s in names and r[0] == _routes_of(routes, s)}
        return [r for r in routes if r.service in names - self._rejected.keys()]

    def _choose_upstreams(self, desired: BalancerInput, routes: Sequence[Route], now: float) -> dict[str, list[Instance]]:
        upstreams, gaps = {}, {}
        for group, (service, _) in BalancerInput.groups(routes).items():
            published = self._upstreams.get(group, [])
            upstreams[group] = choose_upstreams(desired.instances.get(group, {}), published)
            if not upstreams[group] and (published or group in self._gap_since or group in desired.held):
                gaps[group] = self._gap_since.get(group, now)
                if (service in desired.assigned or group in desired.held) and now < gaps[group] + MAX_GAP:
                    upstreams[group] = [GAP]
        self._gap_since = gaps
        return upstreams

    def _load(self, config_id: str, config: bytes) -> None:
        if config_id == self._config_id:
            self._caddy.load(config)  # no drain, because Caddy is not serving any clients
            log("Caddy had lost its configuration; restored it")
        else:
            with contextlib.nullcontext() if self._prepare_handover() else self._drain.draining():
                self._caddy.load(config)
            log("Caddy loaded a new configuration")
        self._config_id, self._config, self._backoff = config_id, config, ("", 0.0)

    def _prepare_handover(self) -> bool:
        """Direct new connections to the next configuration. Return True if the running one will drain during the reload."""
        if not self._settings.get("handover"):
            return False
        servers = json.loads(self._config)["apps"]["http"]["servers"] if self._config else ("http", "https")
        try:
            for scheme in {"http", "https"}.intersection(servers):
                prefer_next_listener(self._settings.get("bind") or "", self._settings[f"{scheme}_port"])
        except OSError as error:
            self._log_once("handover", f"Cannot hand over Caddy's ports: {error}. A reload may close new connections.")
            return False
        self._log_once("handover", "")
        return bool(self._config_id)  # an edited configuration may have no shutdown delay

    def _exclude_rejected(self, routes: Sequence[Route], rejection: str) -> bool:
        """Find, log and exclude the services that Caddy rejects. Return whether there were any."""

        def validate(services: Sequence[str]) -> str | None:
            notify("WATCHDOG=1")
            chosen = [r for r in routes if r.service in services]
            certificates = read_custom_certificates(self._certificates, chosen)
            return self._caddy.validation_error(lambda directory: build_validation_config(chosen, directory, certificates))

        try:
            rejected = find_rejected_services(sorted({r.service for r in routes}), validate)
        except CaddyUnreachableError as error:
            self._log_once("trial", f"Caddy rejected the configuration ({rejection}), and finding the cause failed: {error}")
            return False
        for service, reason in sorted(rejected.items()):
            log(f"{service} is excluded because Caddy rejected it: {reason}")
            self._rejected[service] = (_routes_of(routes, service), reason)
        return bool(rejected)

    def _log_once(self, topic: str, message: str) -> None:
        """Log `message` unless it repeats the last one on this topic. An empty message resets the topic."""
        if message and self._last_logged.get(topic) != message:
            log(message)
        self._last_logged[topic] = message


def _groups(routes: Sequence[Route]) -> dict[str, tuple[str, int | None]]:
    main = {service: (service, None) for service in {r.service for r in routes} | _auth_services(routes)}
    return {**main, **{upstream_group(r.service, r.port): (r.service, r.port) for r in routes}}


def _auth_services(routes: Iterable[Route]) -> set[str]:
    return {r.forward_auth.service for r in routes if r.forward_auth}


def _routes_of(routes: Sequence[Route], service: str) -> list[Route]:
    return [r for r in routes if r.service == service]


def _describe_upstreams(service: str, upstreams: Sequence[Instance]) -> str:
    if GAP in upstreams:
        return f"{service} has no healthy instances; Caddy holds its requests"
    if not upstreams:
        return f"{service} has no healthy instances; Caddy responds with 503"
    return f"Caddy routes {service} to " + ", ".join(f"{host}:{port}" for host, port in upstreams)
