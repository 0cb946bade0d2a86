"""Translate container options to `docker run` flags."""

from __future__ import annotations

from collections.abc import Iterable

from ...protocol.spec import ContainerOptions


def option_flags(options: ContainerOptions) -> list[str]:
    """Return the flags that precede the image. The default options yield only `--init`.

    The flags for `dns` and `extra_hosts` come from `network.docker_flags`.
    """
    return [
        *(["--init"] if options.init else []),
        *_repeated_flag("--cap-add", options.cap_add),
        *_repeated_flag("--cap-drop", options.cap_drop),
        *_repeated_flag("--device", options.devices),
        *_repeated_flag("--entrypoint", options.entrypoint[:1]),
        *_repeated_flag("--group-add", options.group_add),
        *(["--read-only"] if options.read_only else []),
        *_single_flag("--shm-size", options.shm_size, "m"),
        *_single_flag("--stop-signal", options.stop_signal),
        *_repeated_flag("--sysctl", (f"{name}={value}" for name, value in sorted(options.sysctls.items()))),
        *_repeated_flag("--tmpfs", options.tmpfs),
        *_repeated_flag("--ulimit", (f"{name}={soft}:{hard}" for name, (soft, hard) in sorted(options.ulimits.items()))),
    ]


def entrypoint_arguments(options: ContainerOptions) -> list[str]:
    """Return the entrypoint's arguments. They follow the image, because `--entrypoint` accepts only the program."""
    return list(options.entrypoint[1:])


def _single_flag(flag: str, value: str | int | None, unit: str = "") -> list[str]:
    return [] if value is None else [flag, f"{value}{unit}"]


def _repeated_flag(flag: str, values: Iterable[str]) -> list[str]:
    return [argument for value in values for argument in (flag, value)]
