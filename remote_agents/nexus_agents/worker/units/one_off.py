"""Prepare a one-off run that has the environment of a service's instance.

A one-off run is a release command or an operator's command. It is rendered by the same code as an instance, so it has the
same image or user, environment, secrets, files, volumes and limits. Its name contains a dot (`web.release`), which no
service name does. It joins the service's networks with an address of its own, and receives no traffic.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import replace

from ...common.atomic_files import write_atomically
from ...protocol.naming import instance_id
from ...protocol.spec import CheckKind, NetworkMode, ServiceSpec
from .. import network
from ..files import staging, temporary
from ..images import anonymous_volumes
from ..volumes.mounts import persistent_user, volumes_unit
from ..volumes.setup_unit import render_volumes_unit
from .environment import write_environment
from .service import RUNTIME_DIR, UNIT_DIR, env_path, exports_path, render_unit


def one_off_spec(spec: ServiceSpec, name: str, argv: Sequence[str]) -> ServiceSpec:
    """Return a spec that runs `argv` instead of the service's program.

    The image's entrypoint receives `argv` as arguments, like `args`. An entrypoint from services.yml is replaced by it.
    """
    options = spec.options
    if options.entrypoint:
        options, argv = replace(options, entrypoint=tuple(argv)), ()
    return replace(
        spec,
        name=name,
        slot=1,
        address=None,
        default_hostname="",
        command=tuple(argv),
        options=options,
        user=persistent_user(spec) or spec.user,
        port=None,
        target_port=None,
        ports=(),
        check=replace(spec.check, kind=CheckKind.TTL),
    )


def render_one_off_unit(spec: ServiceSpec, name: str, argv: Sequence[str], host: str, settings: Iterable[str]) -> str:
    """Render the unit of a one-off run. `settings` are [Service] lines that override the instance's, like `Type=oneshot`."""
    instance = instance_id(name)
    text = render_unit(one_off_spec(spec, name, argv), host)
    # With this ordering, starting the agent would wait for the run to finish.
    text = text.replace("Before=nexus-worker.service\n", "")
    # The working directory is removed with the unit.
    text = text.replace(f"StateDirectory={instance}\n", f"RuntimeDirectory={instance}\n")
    text = text.replace(f"WorkingDirectory=/var/lib/{instance}\n", f"WorkingDirectory=/run/{instance}\n")
    if spec.image is None and not spec.user:
        text += f"Environment=HOME=/run/{instance}\n"
    return text + "".join(f"{line}\n" for line in ("Restart=no", *settings))


def parse_exec_start(text: str) -> list[str]:
    """Return the arguments of a unit's first ExecStart=. This is the inverse of `service.quote_argv`."""
    line = next(line for line in text.splitlines() if line.startswith("ExecStart=:"))
    words = re.findall(r'"((?:[^"\\]|\\.)*)"', line)
    controls = {"n": "\n", "t": "\t"}
    return [re.sub(r"\\(.)", lambda match: controls.get(match[1], match[1]), word).replace("%%", "%") for word in words]


def prepare_one_off(spec: ServiceSpec, name: str, host: str) -> None:
    """Write the files that the run's unit needs.

    Raises:
        MissingFilesError: Its secrets or files are not on this host. Nothing was written.
        OSError: A file cannot be written.
    """
    os.makedirs(RUNTIME_DIR, mode=0o700, exist_ok=True)
    files = staging.collect(spec, RUNTIME_DIR)
    staging.install(files, name, RUNTIME_DIR)
    temporary.create(spec, name)
    write_environment(spec, host, files.environment, name)
    if spec.network is NetworkMode.CLUSTER:
        write_atomically(network.lease_request_path(name), network.render_lease_request(spec), 0o600)
    if (volumes := render_volumes_unit(spec)) is not None:
        write_atomically(f"{UNIT_DIR}/{volumes_unit(name)}", volumes, 0o644)


def clean_up_one_off(name: str, *extra_paths: str) -> None:
    """Remove the files of a one-off run, and `extra_paths`."""
    for path in (
        env_path(name),
        exports_path(name),
        network.lease_request_path(name),
        f"{UNIT_DIR}/{volumes_unit(name)}",
        anonymous_volumes.inspect_path(name, RUNTIME_DIR),
        *extra_paths,
    ):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
    staging.remove(name, RUNTIME_DIR)
    temporary.remove(name)
