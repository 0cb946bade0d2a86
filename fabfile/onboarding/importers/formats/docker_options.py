"""Convert `docker run` options."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ....config.yaml.interpolation import VariableLookup
from ..checks import DOCKER_CHECK_DEFAULTS, set_docker_check
from ..model import ProjectFiles, ServiceDraft
from ..mounts import add_mount
from ..networks import add_aliases, join_network, set_hostname
from ..ports import parse_port_entry
from ..units import to_number, to_size
from ..values import as_key_values, as_list, is_true, try_interpolate
from .compose_keys import SECURITY_OPT_REASON, UNSUPPORTED_KEYS

_EQUIVALENT_OPTIONS = {
    "user": "user",
    "entrypoint": "entrypoint",
    "workdir": "working_dir",
    "tmpfs": "tmpfs",
    "cap-add": "cap_add",
    "cap-drop": "cap_drop",
    "device": "devices",
    "stop-signal": "stop_signal",
    "stop-timeout": "stop_timeout",
    "dns": "dns",
    "group-add": "group_add",
}
_SIZE_OPTIONS = {"memory": "memory", "shm-size": "shm_size"}
_LIST_KEYS = ("cap_add", "cap_drop", "devices", "tmpfs", "entrypoint", "dns", "group_add")
_COMPOSE_KEY_BY_OPTION = {"device-cgroup-rule": "device_cgroup_rules", "cpuset-cpus": "cpuset", "cgroupns": "cgroup"}
_IGNORED_OPTIONS = (
    "restart",
    "name",
    "log-opt",
    "log-driver",
    "memory-swap",
    "label",
)


def read_docker_options(
    draft: ServiceDraft, options: Mapping[str, Any], project_files: ProjectFiles, lookup: VariableLookup, volume_prefix: str
) -> None:
    """Apply `docker run` options to the service.

    Args:
        options: One value or a list of values for each long option name.
        volume_prefix: The prefix for the names of new volumes.
    """
    for option, value in options.items():
        name, input_key = option.replace("_", "-"), f"options.{option}"
        if name == "publish":
            draft.exposed_ports += [port for entry in as_list(value) for port in parse_port_entry(entry)]
        elif name == "volume":
            for entry in as_list(value):
                add_mount(draft, try_interpolate(entry, lookup), project_files, volume_prefix, (), input_key)
        elif name == "network":
            for network in as_list(value):
                join_network(draft, str(try_interpolate(network, lookup)), input_key)
        elif name == "network-alias":
            add_aliases(draft, as_list(value))
        elif name == "hostname":
            set_hostname(draft, str(value), input_key)
        elif name == "add-host":
            draft.set_extra_hosts(map(str, as_list(value)), input_key)
        elif name == "pids-limit":
            draft.set_pids_limit(to_number(value), input_key)
        elif name == "ulimit":
            draft.keys["ulimits"] = {key: _parse_ulimit(text or "") for key, text in as_key_values(value).items()}
        elif name == "sysctl":
            draft.keys["sysctls"] = as_key_values(value)
        elif name == "env":
            draft.env.update({key: text or "" for key, text in as_key_values(value).items()})
        elif name in ("init", "read-only"):
            draft.keys[name.replace("-", "_")] = is_true(value)
        elif name == "cpus":
            draft.keys["cpu"] = to_number(value)
        elif name in _SIZE_OPTIONS:
            draft.keys[_SIZE_OPTIONS[name]] = to_size(value)
        elif key := _EQUIVALENT_OPTIONS.get(name):
            draft.keys[key] = as_list(value) if key in _LIST_KEYS else value
        elif name == "security-opt":
            draft.note_unsupported(input_key, SECURITY_OPT_REASON)
        elif name in _IGNORED_OPTIONS:
            draft.note_ignored(input_key)
        elif not name.startswith("health-"):
            reason = UNSUPPORTED_KEYS.get(
                _COMPOSE_KEY_BY_OPTION.get(name, name.replace("-", "_")), "not supported in services.yml"
            )
            draft.note_unsupported(input_key, reason)
    _read_health_options(draft, options)


def _parse_ulimit(text: str) -> str | dict[str, str]:
    """Parse `1024`, or `1024:2048` (soft:hard)."""
    soft, _, hard = text.partition(":")
    return soft if hard in ("", soft) else {"soft": soft, "hard": hard}


def _read_health_options(draft: ServiceDraft, options: Mapping[str, Any]) -> None:
    """Convert the `--health-*` options to an exec check."""
    if command := options.get("health-cmd"):
        settings = {name: options.get(f"health-{name.replace('_', '-')}") for name in DOCKER_CHECK_DEFAULTS}
        set_docker_check(draft, ["sh", "-c", str(command)], settings, "options.health-cmd")
