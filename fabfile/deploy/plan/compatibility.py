"""Check that agents support the service specs and that a Consul upgrade is allowed.

An agent ignores spec keys that it does not know. For example, an agent that predates `volumes` would let a database write
into its container. A spec with such keys is therefore not published while an older agent runs.

Consul's documentation allows an upgrade of at most two minor versions at a time. The steps that it documents separately
(1.8 to 1.10, and 1.21 to 2.0) are the same size.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping

from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.routes import Route, Scheme
from nexus_agents.protocol.spec import VARIANT_KEYS, CheckKind, ServiceSpec

from ...artifacts.model import parse_version
from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ...config.model.routes import restrictions
from ...config.model.versions import YAML_KEYS

# Each host's identity file records the format of its agents. Release 0.1.0 has format 1; no release has 2 to 4.
_RELEASE_0_2_FORMAT = 5
NETWORK_FORMAT = 7  # instances have their own addresses
_ROLLOUTS_FORMAT = 8
# JSON keys added after release 0.2.0 -> the first format whose agents support the key. Give a new key the next number.
SPEC_KEY_FORMATS: dict[str, int] = {  # of ServiceSpec and ContainerOptions
    "secret_paths": 6,
    # Every spec has `network`, which therefore also guards the limits of published ports.
    **dict.fromkeys(("network", "networks", "internal", "aliases", "hostname"), NETWORK_FORMAT),
    **dict.fromkeys(
        ("drain_timeout", "restart_after", "depends_on", "awaited_releases", "auto_revert", "h2c_ports"), _ROLLOUTS_FORMAT
    ),
    "exclusive": _ROLLOUTS_FORMAT,
}
_SCRIPTS_FORMAT = 6  # executable files, and arguments of several lines
ROUTE_KEY_FORMATS: dict[str, int] = {"sticky": _ROLLOUTS_FORMAT}
SPEC_FORMAT = max([_RELEASE_0_2_FORMAT, *SPEC_KEY_FORMATS.values(), *ROUTE_KEY_FORMATS.values()])
_FORMAT_1_KEYS = frozenset(
    (
        "name",
        "command",
        "image",
        "port",
        "target_port",
        "check",
        "check_host",
        "env",
        "user",
        "memory_mb",
        "cpu",
        "stop_timeout",
        "revision",
        "replicas",
        "labels",
    )
)
# Derived from other keys, whose names are more useful in an error message.
_DERIVED_KEYS = frozenset(("in_place", "routed", "secrets_digest", "home_paths", "source_target"))
_DISPLAY_NAMES = YAML_KEYS | {
    "secret_env": "secrets in env",
    "secret_paths": "file names in secret_files",
    "awaited_releases": "the shared release command",
    "exclusive": "update: stop-first",
}
_LAST_1X_MINOR = 22  # Consul 2.0 follows 1.22
_MAX_MINOR_STEP = 2  # minor versions per upgrade

Specs = Mapping[str, ServiceSpec]
Features = dict[str, int]  # the name of a feature -> the first format that supports it


def supported_spec_format(identity: bytes | None) -> int:
    """Return the spec format of the agents that were deployed with this identity file."""
    try:
        return int(json.loads(identity or b"{}").get("specs", 1))
    except (ValueError, TypeError, AttributeError):  # corrupt file: assume the oldest format
        return 1


def check_agent_compatibility(specs: Specs, formats: Mapping[str, int], hint: str) -> None:
    """Raise RefusedError if a service uses a key that a host's agents ignore. `formats` is keyed by host name."""
    _refuse_older({name: _spec_features(spec) for name, spec in specs.items()}, formats, hint)


def check_balancers(specs: Specs, routes: Iterable[Route], formats: Mapping[str, int], hint: str) -> None:
    """Raise RefusedError if a load balancer would ignore a feature. Ignoring an access restriction would let everyone in."""
    features_by_service: dict[str, Features] = {
        name: {"scheme": _RELEASE_0_2_FORMAT} if spec.https_ports else {} for name, spec in specs.items()
    }
    for route in routes:
        features_by_service[route.service] |= _route_features(route)
    _refuse_older({name: dict(sorted(features.items())) for name, features in features_by_service.items()}, formats, hint)


def _refuse_older(features_by_service: Mapping[str, Features], formats: Mapping[str, int], hint: str) -> None:
    """Raise RefusedError if a host has older agents and a service uses a feature that they ignore."""
    required = max((since for features in features_by_service.values() for since in features.values()), default=None)
    older = [name for name, spec_format in formats.items() if required is not None and spec_format < required]
    if not older:
        return
    oldest = min(formats.values())
    needed = [
        f"{', '.join(ignored)} of {name}"
        for name, features in sorted(features_by_service.items())
        if (ignored := [feature for feature, since in features.items() if since > oldest])
    ]
    subject = f"{', '.join(sorted(older))} {'has' if len(older) == 1 else 'have'}"
    raise RefusedError(
        Refusal.AGENTS_OUTDATED, f"{subject} agents from an older release, which would ignore {'; '.join(needed[:4])}", hint
    )


def _spec_features(spec: ServiceSpec) -> Features:
    """Return the features of the spec that agents of format 1 ignore."""
    data = to_data(spec)
    options = data.get("options", {}).keys() - {"network"}  # an option of release 0.2.0, unlike the spec's `network`
    # A deploy adds VARIANT_KEYS to unchanged services. Requiring them would rule out an upgrade of one host at a time.
    keys = (data.keys() - _FORMAT_1_KEYS - _DERIVED_KEYS - VARIANT_KEYS) | (options & SPEC_KEY_FORMATS.keys())
    features = dict(sorted((_DISPLAY_NAMES.get(key, key), SPEC_KEY_FORMATS.get(key, _RELEASE_0_2_FORMAT)) for key in keys))
    if any(file.executable for file in spec.files):
        features["exec in files"] = _SCRIPTS_FORMAT
    arguments = (*(spec.command or ()), *(spec.options.entrypoint or ()), *spec.release, *spec.check.command)
    if any("\n" in argument for argument in arguments):
        features["line breaks in arguments"] = _SCRIPTS_FORMAT
    return features | ({"the check": _RELEASE_0_2_FORMAT} if spec.check.kind == CheckKind.EXEC else {})


def _route_features(route: Route) -> Features:
    """Return the features of the route that a load balancer must not ignore."""
    features = dict.fromkeys(restrictions(route), _RELEASE_0_2_FORMAT)
    if route.scheme is Scheme.H2C:
        features["scheme"] = _ROLLOUTS_FORMAT
    if any("*" in name for name in route.domains):
        features["wildcard domains"] = _RELEASE_0_2_FORMAT
    return features | {key: ROUTE_KEY_FORMATS[key] for key in to_data(route) if key in ROUTE_KEY_FORMATS}


def check_consul_version_change(
    running: Mapping[str, str], servers: Collection[str], desired: str, released: Collection[str]
) -> str:
    """Check a change of Consul's version, and return a warning if it starts an upgrade. Otherwise return "".

    The newest server's version is always allowed: it completes an upgrade, or moves clients back to the version of
    restored servers.

    Args:
        running: Host name -> its Consul version.
        servers: Names of the managers.
        released: The versions that have a pinned checksum.

    Raises:
        RefusedError: See `check_upgrade_path`.
    """
    newest = max((parse_version(running[name]) for name in servers if name in running), default=None)
    if newest is None or newest == parse_version(desired):
        return ""
    versions = sorted({v for v in running.values() if parse_version(v) <= newest}, key=parse_version)
    check_upgrade_path(versions, desired, released)
    return (
        f"the cluster runs Consul {', '.join(versions)}. The upgrade is irreversible once the first manager runs {desired}: "
        "older versions may be unable to read its data"
    )


def check_upgrade_path(running: Collection[str], desired: str, released: Collection[str]) -> None:
    """Raise RefusedError for a downgrade, or for an upgrade that skips too many versions.

    Args:
        running: The versions of all hosts.
        released: The versions that have a pinned checksum.
    """
    newest, oldest = max(running, key=parse_version), min(running, key=parse_version)
    if parse_version(desired) < parse_version(newest):
        hint = f"to complete an interrupted upgrade: inv upgrade consul {newest}"
        if newest == oldest:
            hint = "to downgrade, restore an earlier snapshot: docs/guides/downgrade.md"
        raise RefusedError(
            Refusal.CONSUL_DOWNGRADE,
            f"cannot downgrade Consul servers from {newest}: {desired} may be unable to read their data",
            hint,
        )
    if _minor_index(desired) - _minor_index(oldest) > _MAX_MINOR_STEP:
        steps = upgrade_steps(oldest, desired, released)
        first = steps[0]
        step_hint = f"first: inv upgrade consul {first}"
        if first not in released:  # only the minor version is known
            step_hint = f"{first} has no pinned checksum: download a release of it, then run inv upgrade consul ./FILE"
        raise RefusedError(
            Refusal.CONSUL_UPGRADE_TOO_LARGE,
            f"Consul can be upgraded by at most two minor versions at a time: {' → '.join([oldest, *steps])}",
            step_hint,
        )


def upgrade_steps(running: str, desired: str, released: Collection[str]) -> tuple[str, ...]:
    """Return the versions to upgrade through, ending with `desired`.

    Each step is the newest known release of its minor version, or just the minor version (`1.10`) if none is known.
    """
    steps = []
    index, target_index = _minor_index(running) + _MAX_MINOR_STEP, _minor_index(desired)
    while index < target_index:
        candidates = [version for version in released if _minor_index(version) == index]
        minor = f"1.{index}" if index <= _LAST_1X_MINOR else f"2.{index - _LAST_1X_MINOR - 1}"
        steps.append(max(candidates, key=parse_version) if candidates else minor)
        index += _MAX_MINOR_STEP
    return (*steps, desired)


def _minor_index(version: str) -> int:
    """Number the minor versions consecutively: 1.22 is 22, and 2.0 is 23."""
    major, minor, _ = parse_version(version)
    return minor if major == 1 else _LAST_1X_MINOR + 1 + 100 * (major - 2) + minor
