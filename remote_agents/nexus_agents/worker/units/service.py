"""Render an instance's systemd unit and environment file."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from types import MappingProxyType

from ...protocol.keys import SERVICES_SLICE, instance_id, service_of
from ...protocol.spec import DEFAULT_JOB_TIMEOUT, NetworkMode, ServiceSpec
from .. import network
from ..files.staging import SECRETS_MOUNT, mounts
from ..health.process_check import check_argv
from ..volumes.mounts import bind_settings, docker_mount_flags, service_user, unit_dependencies
from . import docker_flags
from .sandbox import sandbox_lines

UNIT_DIR = "/run/systemd/system"  # empty after a reboot; the agent rewrites the units from its stored assignments
RUNTIME_DIR = "/run/nexus-worker"
REVISION_KEY = "X-Nexus-Revision="
ADDRESS_KEY = "X-Nexus-Address="
AGENTS_COMMAND = ("/usr/bin/python3", "-I", "/usr/local/lib/nexus/nexus-agents.pyz")
STOP_SCRIPT = "/usr/local/lib/nexus/stop-instance.sh"
_SANDBOXED_STOP_SCRIPT = "/run/.stop-instance.sh"
_STOP_MARGIN = 5  # seconds that systemd allows the script in addition to `stop_timeout`
_STAGED_SECRETS = "/run/.secrets"
_ARGUMENT_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "%": "%%", "\n": "\\n", "\t": "\\t"})
OPEN_FILES = (65536, 524288)  # soft and hard limit of a command; the hard one is systemd's default

# Do not reword rendered text, here or in the other unit templates: an upgrade must leave every unit byte-identical.
# CPUWeight= has its default value. Setting it divides CPU time between instances instead of between their threads.
_UNIT_HEADER = """\
# Made by nexus-worker, which follows its orders: an edit here is undone. See `inv service.list`.
[Unit]
Description=Service {name}, kept by Nexus Ops
StartLimitIntervalSec=0
# When the host stops, the worker agent goes first: it takes the instances out of Consul.
Before=nexus-worker.service
{engine}
[Service]
{revision}{value}{address}
Restart=always
RestartSec=200ms
TimeoutStopSec={stop}
KillMode={kill_mode}
SyslogIdentifier={name}
LogExtraFields=NEXUS_SERVICE={service} NEXUS_REVISION={value}
CPUAccounting=yes
Slice={slice}
CPUWeight=100
"""
_HARDENING = """\
NoNewPrivileges=yes
ProtectSystem=strict
PrivateTmp=yes
PrivateDevices=yes
ProtectClock=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectControlGroups=yes
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM
"""
# Appended last for a job run, because the last setting wins. The unit stays loaded afterwards and retains the exit code.
_ONESHOT_SETTINGS = """\
Type=oneshot
RemainAfterExit=yes
Restart=no
TimeoutStartSec={timeout:.3f}
"""


def render_unit(spec: ServiceSpec, host: str = "") -> str:
    """Render the unit of an instance on `host`.

    The environment may contain secrets, so it is in a separate file (`env_path`).
    """
    is_container = spec.image is not None
    has_stop_script = is_container or not _runs_once(spec)
    docker_dependency = "Wants=docker.service\nAfter=docker.service\n" if is_container else ""
    header = _UNIT_HEADER.format(
        name=spec.instance,
        address=f"\n{ADDRESS_KEY}{spec.address}" if spec.address else "",
        engine=docker_dependency + unit_dependencies(spec) + "".join(f"{line}\n" for line in network.unit_lines(spec)),
        revision=REVISION_KEY,
        value=spec.revision,
        stop=f"{spec.stop_timeout + has_stop_script * _STOP_MARGIN:g}",
        kill_mode="mixed" if has_stop_script else "control-group",
        service=spec.name,
        slice=SERVICES_SLICE,
    )
    oneshot = (
        _ONESHOT_SETTINGS.format(timeout=spec.schedule.timeout if spec.schedule else DEFAULT_JOB_TIMEOUT)
        if spec.is_job_run
        else ""
    )
    if spec.image is not None:
        return header + "\n".join(_container_settings(spec, spec.image, host)) + oneshot
    return header + "\n".join(_process_settings(spec)) + "\n" + _HARDENING + bind_settings(spec) + oneshot


def _runs_once(spec: ServiceSpec) -> bool:
    """Return whether it is a job run or a one-off run. systemd skips ExecStop= while a oneshot unit is running."""
    return spec.is_job_run or service_of(spec.name) != spec.name


def _oom_score(spec: ServiceSpec) -> int:
    """Return the OOM score adjustment: the thousandths of the available memory that the kernel adds to the usage.

    Every service is killed before the system's programs. One without `memory` goes first, because only it can use more
    than placement has counted.
    """
    return 200 if spec.memory_mb else 900


def _stop_settings(spec: ServiceSpec) -> list[str]:
    """Stop a command with the script. KillMode=control-group would signal twice, and delay the restart after a crash."""
    if _runs_once(spec):
        return []
    return [
        f"BindReadOnlyPaths=-{STOP_SCRIPT}:{_SANDBOXED_STOP_SCRIPT}",
        f"ExecStop=-/bin/sh {_SANDBOXED_STOP_SCRIPT} command {math.ceil(spec.stop_timeout)}",
    ]


def _user_settings(spec: ServiceSpec) -> list[str]:
    """Return a command's user and state directory. All slots share both, so the data survives a start-first update."""
    user, _, group = (spec.user or "").partition(":")
    directory = instance_id(spec.name)
    lines = [f"User={user}"] if user else ["DynamicUser=yes", f"Environment=HOME=/var/lib/{directory}"]
    if not user and service_of(spec.name) == spec.name:
        lines.append(f"User={service_user(spec.name)}")
    return [
        *lines,
        *([f"Group={group}"] if group else []),
        f"StateDirectory={directory}",
        "StateDirectoryMode=0700",
        f"WorkingDirectory={spec.working_dir or f'/var/lib/{directory}'}",
    ]


def _process_settings(spec: ServiceSpec) -> list[str]:
    privileged_port = _needs_bind_capability(spec)
    capability = "CAP_NET_BIND_SERVICE" if privileged_port else ""
    instance = instance_id(spec.instance)
    user = (spec.user or "").partition(":")[0]
    volume_targets = {volume.target for volume in spec.volumes}
    # A volume already shows the paths in it. Mounting one again would make it read-only, and follow the service's symlinks.
    home_paths = [
        path for path in spec.home_paths if not any(f"{path}/".startswith(f"{target}/") for target in volume_targets)
    ]
    lines = [
        f"ExecStart=:{quote_argv(spec.command or ())}",
        *_user_settings(spec),
        f"EnvironmentFile={env_path(spec.instance)}",
        *_home_settings(home_paths),
        f"CapabilityBoundingSet={capability}",
        *sandbox_lines(user, _mount_targets(spec)),
        *network.service_lines(spec, _mount_targets(spec)),
        *(f"BindReadOnlyPaths={source}:{_staged_target(target)}" for source, target in mounts(spec, RUNTIME_DIR)),
        *_secret_copy_settings(spec),
        *_stop_settings(spec),
        f"OOMScoreAdjust={_oom_score(spec)}",
    ]
    if privileged_port:
        lines.append(f"AmbientCapabilities={capability}")
    if check := check_argv(spec):
        lines += [f"ExecStartPost=-:{quote_argv(check)}", f"RuntimeDirectory={instance}"]
    if spec.memory_mb:
        lines += [f"MemoryMax={spec.memory_mb}M", "MemorySwapMax=0"]
    if spec.cpu:
        lines.append(f"CPUQuota={max(1, round(spec.cpu * 100, 2)):g}%")  # with more decimals, systemd ignores it
    if pids := spec.pids_limit:
        lines.append(f"TasksMax={pids}")
    return lines + _ulimit_settings(spec)


def _needs_bind_capability(spec: ServiceSpec) -> bool:
    """In a namespace of the cluster network, any user may listen on a port below 1024."""
    ports = (spec.port, *(mapping.container for mapping in spec.ports))
    return spec.network is not NetworkMode.CLUSTER and any(port and port < 1024 for port in ports)


def _mount_targets(spec: ServiceSpec) -> set[str]:
    return {volume.target for volume in spec.volumes} | {target for _, target in mounts(spec, RUNTIME_DIR)}


def _staged_target(target: str) -> str:
    return _STAGED_SECRETS if target == SECRETS_MOUNT else target


def _secret_copy_settings(spec: ServiceSpec) -> list[str]:
    """Return the settings with which a command's user copies the secret files before each start, and so owns them.

    The ID of a dynamic user is unknown until then, and a chown as root would run with the service's environment.
    """
    if not spec.secrets_digest:
        return []
    name = f"{instance_id(spec.instance)}.secrets"
    install = ["/usr/bin/install", "-m", "0400", "-t", f"/run/{name}"]
    copy = ["/usr/bin/find", _STAGED_SECRETS, "-type", "f", "-exec", *install, "{}", "+"]
    return [
        f"RuntimeDirectory={name}",
        f"BindReadOnlyPaths=/run/{name}:{SECRETS_MOUNT}",
        f"ExecStartPre=:{quote_argv(copy)}",
    ]


def secret_owner_argv(spec: ServiceSpec) -> list[str]:
    """Return the command that gives a container's secret files to its user. Empty if it has no secrets."""
    return (
        [*AGENTS_COMMAND, "secret-owner", spec.instance, spec.image, spec.user or ""]
        if spec.image and spec.secrets_digest
        else []
    )


def _ulimit_settings(spec: ServiceSpec) -> list[str]:
    """Translate `ulimits` to systemd settings. Both use the units of setrlimit(2); -1 means unlimited."""
    limits = {"nofile": OPEN_FILES, **spec.options.ulimits}
    return [
        f"Limit{name.upper()}=" + ":".join("infinity" if value == -1 else str(value) for value in pair)
        for name, pair in sorted(limits.items())
    ]


def _home_settings(paths: Sequence[str]) -> list[str]:
    """Hide all home directories except `paths`. Colons are escaped, because BindReadOnlyPaths= uses them as separators."""
    if not paths:
        return ["ProtectHome=yes"]
    return ["ProtectHome=tmpfs", *("BindReadOnlyPaths=" + quote_argv([path]).replace(":", "\\:") for path in paths)]


def stop_wrapper(spec: ServiceSpec) -> list[str]:
    """Return the prefix of a container's ExecStart= that replaces ExecStop= if it runs once. Otherwise empty."""
    argv = ["/bin/sh", STOP_SCRIPT, "run", str(math.ceil(spec.stop_timeout)), instance_id(spec.instance)]
    return argv if _runs_once(spec) else []


def _container_settings(spec: ServiceSpec, image: str, host: str) -> list[str]:
    """Run the Docker client in the foreground, so that systemd detects the container's exit and logs its output.

    The unit never pulls. The pull unit has already done that, and a slow pull here would look like a hung start.
    """
    container, options = instance_id(spec.instance), spec.options
    run = [*stop_wrapper(spec), *network.docker_run(spec), "--rm", "--name", container]
    run += ["--env-file", env_path(spec.instance), "--log-driver", "none", "--oom-score-adj", str(_oom_score(spec))]
    run += ["--security-opt", "no-new-privileges", "--pull", "never", *docker_flags.option_flags(options)]
    run += network.docker_flags(spec, host, _mount_targets(spec))
    if spec.user:
        run += ["--user", spec.user]
    if working_dir := spec.working_dir:
        run += ["--workdir", working_dir]
    if spec.memory_mb:
        run += ["--memory", f"{spec.memory_mb}m", "--memory-swap", f"{spec.memory_mb}m"]
    if spec.cpu:
        run += ["--cpus", f"{spec.cpu:g}"]
    if pids := spec.pids_limit:
        run += ["--pids-limit", str(pids)]
    for source, target in mounts(spec, RUNTIME_DIR):
        run += ["--mount", f"type=bind,source={source},target={target},readonly"]
    run += docker_mount_flags(spec)
    run += [image, *docker_flags.entrypoint_arguments(options), *(spec.command or ())]
    return [
        f"ExecStartPre=-/usr/bin/docker rm --force {container}",
        # On failure the files stay readable inside the container, and the error is in the service's log.
        *([f"ExecStartPre=-:{quote_argv(owner)}"] if (owner := secret_owner_argv(spec)) else []),
        f"ExecStart=:{quote_argv(run)}",
        f"ExecStop=-/bin/sh {STOP_SCRIPT} container {math.ceil(spec.stop_timeout)} {container}",
        f"ExecStopPost=-/usr/bin/docker rm --force {container}",
        *network.service_lines(spec),
        "",
    ]


def quote_argv(argv: Sequence[str]) -> str:
    """Quote arguments for `ExecStart=:`, which does not expand `$`. Line breaks become escape sequences."""
    return " ".join(f'"{word.translate(_ARGUMENT_ESCAPES)}"' for word in argv)


def env_path(instance: str) -> str:
    """Return the path of an instance's environment file."""
    return f"{RUNTIME_DIR}/{instance}.env"


def render_env(spec: ServiceSpec, host: str, secrets: Mapping[str, str] = MappingProxyType({}), one_off: str = "") -> str:
    """Render the environment file: quoted for systemd, or unquoted for Docker, which reads values literally.

    `one_off` is the name of a one-off run, which replaces that of the instance.
    """
    port = spec.target_port or spec.port  # the port that the program should listen on
    defaults = {"NEXUS_SERVICE": spec.name, "NEXUS_INSTANCE": one_off or spec.instance, "NEXUS_HOST": host}
    defaults |= {"PORT": str(port)} if port else {}
    values = {**defaults, **spec.env, **secrets}
    if spec.image is not None:
        return "".join(f"{k}={v}\n" for k, v in sorted(values.items()))
    return "".join(f'{k}="{_escape_env_value(v)}"\n' for k, v in sorted(values.items()))


def _escape_env_value(value: str) -> str:
    for special in '\\"`$':
        value = value.replace(special, "\\" + special)
    return value


def parse_revision(text: str) -> str | None:
    """Return the revision recorded in a unit's text, or None."""
    return _parse_setting(text, REVISION_KEY)


def parse_address(text: str) -> str | None:
    """Return the instance's own address recorded in a unit's text, or None."""
    return _parse_setting(text, ADDRESS_KEY)


def _parse_setting(text: str, key: str) -> str | None:
    return next((line[len(key) :] for line in text.splitlines() if line.startswith(key)), None)
