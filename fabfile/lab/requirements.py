"""Check that this machine can run the lab."""

from __future__ import annotations

import json
import os
import platform
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ..common.errors import NexusError, RefusedError
from ..common.refusals import Refusal
from . import apt
from .apt import Log
from .compose import TUN_DEVICE_RULE
from .engine import Engine

_KERNEL_SCRIPT = Path(__file__).parent / "node" / "check-kernel.sh"
_BOOT_ID, _NETWORK_NAMESPACE = "/proc/sys/kernel/random/boot_id", "/proc/self/ns/net"
NO_SELINUX = "--security-opt=label=disable"
_ENGINE_HINT = "use a local Docker Engine that runs as root, without userns-remap"


def require_linux(alternative: str = "use your own servers: inv init USER@HOST") -> None:
    """Raise RefusedError on other systems. The nodes need the local kernel and the whole 127.0.0.0/8 range."""
    if (system := platform.system()) != "Linux":
        raise RefusedError(
            Refusal.OS_MISMATCH,
            f"the lab requires Linux, but this machine runs {'macOS' if system == 'Darwin' else system}",
            f"run this command in a Linux virtual machine, or {alternative}",
        )


def require_programs(log: Log) -> None:
    """Install OpenSSH's client if it is missing. Raises NexusError if that is not possible."""
    if shutil.which("ssh-keygen"):
        return
    if not apt.can_install():
        raise NexusError("the lab requires OpenSSH, but ssh-keygen was not found", "install it (Debian: openssh-client)")
    apt.install_packages(["openssh-client"], log)


def require_engine(docker: Engine) -> None:
    """Raise RefusedError for a kind of engine that cannot run the nodes. This needs no image."""
    if kind := unsupported_engine(json.loads(docker.run("info", "--format", "{{json .}}"))):
        raise RefusedError(Refusal.ENGINE_UNSUPPORTED, f"the lab cannot run on {kind}", _ENGINE_HINT)


def unsupported_engine(info: Mapping[str, Any]) -> str | None:
    """Describe why the engine with this `docker info` is unsuitable, or return None."""
    options = info.get("SecurityOptions") or ()
    if "host" in info or "Rootless" in info:  # keys of Podman's `docker` command and of its Docker socket
        return "Podman"
    if "Docker Desktop" in info.get("OperatingSystem", ""):
        return "Docker Desktop, whose containers are in a virtual machine"
    if "name=rootless" in options:
        return "rootless Docker"
    if "name=userns" in options:
        return "Docker with userns-remap"
    return None


def require_kernel(docker: Engine, image: str) -> None:
    """Raise RefusedError unless the engine shares this machine's network, and its kernel has what the nodes need."""
    identity = docker.run(
        "run", "--rm", "--network=host", image, "sh", "-c", f"cat {_BOOT_ID}; readlink {_NETWORK_NAMESPACE}"
    )
    if identity.split() != [Path(_BOOT_ID).read_text().strip(), os.readlink(_NETWORK_NAMESPACE)]:
        raise RefusedError(
            Refusal.ENGINE_UNSUPPORTED,
            "the Docker engine is on another machine or outside this container, so the lab's nodes would be unreachable",
            "run this command where the engine runs, or start this container with --network host",
        )
    options = ("--rm", "--network=none", "--cap-add=NET_ADMIN", f"--device-cgroup-rule={TUN_DEVICE_RULE}", NO_SELINUX)
    if missing := docker.run("run", *options, image, "sh", "-c", _KERNEL_SCRIPT.read_text()).splitlines():
        raise RefusedError(
            Refusal.KERNEL_UNSUPPORTED,
            f"the lab cannot run on this kernel ({platform.release()}), which lacks {' and '.join(missing)}",
            "after a kernel upgrade, reboot; otherwise, use a Debian virtual machine",
        )
