"""Connect instances and one-off runs to the cluster network.

The agent cannot configure interfaces, so the units do that with `instance-network.sh`. A command gets its namespace from a
separate unit, which never sees the service's environment and outlives a crash of the command. For a container, the script
wraps `docker run`. The spec of a one-off run has the run's name, such as `web.release`, and its `address` is ignored.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

from ..common.router_files import APPS_DIR, RESOLV_CONF, ROUTED_DIR, SCRIPT
from ..protocol.applications import DEFAULT_APP, short_name
from ..protocol.network import DNS_DOMAIN
from ..protocol.spec import NetworkMode, ServiceSpec, container_hostname

_RESOLV_CONF_TARGET = "/etc/resolv.conf"
_RESOLV_CONF_SPARE = "/run/.resolv.conf"  # see `rebind_resolver` in the script


def unit_lines(spec: ServiceSpec) -> list[str]:
    """Return the [Unit] settings of a command or a container."""
    if spec.network is not NetworkMode.CLUSTER or spec.image is not None:
        return []
    unit = f"nexus-netns@{_attachment(spec)}.service"
    return [f"BindsTo={unit}", f"After={unit}"]


def service_lines(spec: ServiceSpec, targets: Collection[str] = ()) -> list[str]:
    """Return the [Service] settings. For a container, they must follow the setting that removes it.

    Args:
        targets: The paths at which the service has mounts of its own.
    """
    if spec.image is not None:
        return [f"ExecStopPost=-{' '.join(argv)}"] if (argv := release_argv(spec)) else []
    if spec.network is NetworkMode.NONE:
        return ["PrivateNetwork=yes"]
    paths = () if _RESOLV_CONF_TARGET in targets else (_RESOLV_CONF_TARGET, _RESOLV_CONF_SPARE)
    lines = [f"BindReadOnlyPaths={_resolv_conf(spec)}:{path}" for path in paths]
    if spec.network is NetworkMode.CLUSTER:
        lines.append(f"NetworkNamespacePath=/run/netns/nexus-{_attachment(spec)}")
    return lines


def docker_run(spec: ServiceSpec) -> list[str]:
    """Return the command that takes the arguments of `docker run`. Its process becomes the Docker client."""
    if spec.network is NetworkMode.NONE:
        return ["/bin/sh", SCRIPT, "docker-run", "-", "none"]
    # The internal resolver refuses outside names, so that clients go on to the service's own DNS servers.
    resolver = "internal" if spec.options.dns else "recursive"
    if _has_own_resolver(spec):
        resolver += f":{spec.app}"
    return ["/bin/sh", SCRIPT, "docker-run", _attachment(spec) if spec.network is NetworkMode.CLUSTER else "-", resolver]


def docker_flags(spec: ServiceSpec, host: str, targets: Collection[str] = ()) -> list[str]:
    """Return the flags for the network mode, hostname, DNS and `extra_hosts`. See `service_lines` for `targets`."""
    options = spec.options
    flags = ["--hostname", spec.stable_hostname or container_hostname(short_name(spec.app, spec.instance), host)]
    flags += [word for entry in options.extra_hosts for word in ("--add-host", entry)]
    if spec.network is NetworkMode.NONE:
        return [*flags, "--network", "none"]
    if spec.network is NetworkMode.HOST:
        flags += ["--network", "host", "--add-host", f"{flags[1]}:127.0.0.1"]
        if "NET_RAW" not in options.cap_add:  # it could capture secrets on the mesh, and forge the agents' packet mark
            flags += ["--cap-drop", "NET_RAW"]
    # Any option replaces those of the host. With an inherited `ndots`, Docker's resolver does not forward bare names.
    flags += ["--dns-search", DNS_DOMAIN, "--dns-option", "timeout:2"]
    flags += [word for server in options.dns for word in ("--dns", server)]
    if not options.dns and _RESOLV_CONF_TARGET not in targets:
        # Docker's resolver would answer a local container's hostname with that instance's address, which is not stable.
        flags += ["--mount", f"type=bind,source={_resolv_conf(spec)},target={_RESOLV_CONF_TARGET},readonly"]
    return flags


def lease_request_path(name: str) -> str:
    """Return the file that must contain `render_lease_request` before the one-off run `name` starts."""
    return f"/run/nexus-worker/{name}.network"


def render_lease_request(spec: ServiceSpec) -> str:
    """Render the application and the networks of a one-off run of the service."""
    return " ".join(("internal" if spec.internal else "external", spec.app, *spec.networks)) + "\n"


def release_argv(spec: ServiceSpec) -> list[str]:
    """Return the command that frees a one-off container's address after its removal. Empty for other specs."""
    has_lease = spec.network is NetworkMode.CLUSTER and spec.image is not None and _is_one_off(spec)
    return ["/bin/sh", SCRIPT, "release", spec.name] if has_lease else []


def is_ready(spec: ServiceSpec) -> bool:
    """Return whether the router has applied what the spec needs to start. Without an address, that is only DNS."""
    if spec.network is NetworkMode.NONE:
        return True
    if spec.address is None or _is_one_off(spec):
        return os.path.exists(_resolv_conf(spec))
    try:
        return Path(ROUTED_DIR, spec.address).read_text(encoding="utf-8").strip() == spec.name
    except OSError:
        return False


def _has_own_resolver(spec: ServiceSpec) -> bool:
    """Return whether it must name its application's DNS server, because the router cannot identify it by its address."""
    return spec.network is NetworkMode.HOST and spec.app != DEFAULT_APP


def _resolv_conf(spec: ServiceSpec) -> str:
    return f"{APPS_DIR}/{spec.app}/resolv.conf" if _has_own_resolver(spec) else RESOLV_CONF


def _is_one_off(spec: ServiceSpec) -> bool:
    return "." in spec.name


def _attachment(spec: ServiceSpec) -> str:
    """Return the script's name for a connection to the bridge: an instance's address, or a one-off run's name."""
    return spec.name if _is_one_off(spec) or spec.address is None else spec.address
