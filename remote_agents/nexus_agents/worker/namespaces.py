"""Enter the namespaces, cgroup and credentials of a running instance.

This is the equivalent of `docker exec` for a command service. The hook runs as root in a new process, before that process
executes the program. The instance's environment can name libraries to load, so it is passed only to the program, after
root privileges are dropped.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import re
import resource
from collections.abc import Callable

from ..common.runtime import sleep
from .units.service import env_path

_NAMESPACES = ("ipc", "uts", "net", "mnt")  # mnt is last, because the others are found through the file system
_SET_DUMPABLE, _CAPBSET_DROP, _SET_NO_NEW_PRIVS, _CAPABILITIES = 4, 24, 38, 64
_CAPABILITY_VERSION_3 = 0x20080522  # see capset(2)
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_CGROUP_ROOT = "/sys/fs/cgroup"
_MAX_ATTEMPTS = 50
_ASSIGNMENT = re.compile(r'^(\w+)="((?:[^"\\]|\\.)*)"$', re.M)  # a value can span lines


def instance_environment(instance: str, pid: int) -> dict[str, str]:
    """Return the environment that the instance was started with.

    Its environment file takes precedence, because a program can overwrite what /proc shows.
    """
    for _ in range(_MAX_ATTEMPTS):  # the environment is briefly empty during an exec
        with open(f"/proc/{pid}/environ", encoding="utf-8", errors="surrogateescape", newline="") as file:
            if text := file.read():
                break
        sleep(0.01)
    from_proc = dict(re.findall(r"(?:^|\0)([A-Za-z_]\w*)=([^\0]*)", text))
    with open(env_path(instance), encoding="utf-8", newline="") as file:
        from_file = {name: re.sub(r"\\(.)", r"\1", value) for name, value in _ASSIGNMENT.findall(file.read())}
    return {"PATH": _PATH, **from_proc, **from_file}


def make_enter_hook(pid: int) -> Callable[[], None]:
    """Return the function that the new process calls. Raises OSError if the instance has exited or is still starting."""
    process = os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)  # never refers to a later process with the same PID
    try:
        with open(os.open("status", os.O_RDONLY, dir_fd=process), encoding="utf-8", errors="replace", newline="\n") as file:
            status = {key: value.split() for key, _, value in (line.partition(":") for line in file)}
        # Between fork and exec, the main process is root on the host. systemd sets this flag after dropping privileges.
        if status["NoNewPrivs"] != ["1"]:
            raise OSError(errno.EAGAIN, "the instance is still starting; try again")
        directory = os.readlink("cwd", dir_fd=process)
        namespace_fds = [
            os.open(f"ns/{kind}", os.O_RDONLY, dir_fd=process) for kind in _NAMESPACES if _namespace_differs(process, kind)
        ]
    finally:
        os.close(process)
    uid, gid, groups = int(status["Uid"][1]), int(status["Gid"][1]), [int(group) for group in status["Groups"]]
    bounding, permitted = int(status["CapBnd"][0], 16), int(status["CapPrm"][0], 16)
    libc = ctypes.CDLL(None, use_errno=True)

    def enter() -> None:
        libc.prctl(_SET_DUMPABLE, 0, 0, 0, 0)  # the service must not reach this process through /proc before the exec
        _join_cgroup(pid)
        _copy_oom_score(pid)
        _copy_open_file_limit(pid)
        for file in namespace_fds:
            if libc.setns(file, 0):
                raise OSError(ctypes.get_errno(), "setns")
        os.chdir("/")
        os.umask(0o022)
        with contextlib.suppress(OSError):  # lets the program open its terminal by name
            os.fchown(0, uid, -1) if os.isatty(0) else None
        for capability in range(_CAPABILITIES):
            if not bounding >> capability & 1:
                libc.prctl(_CAPBSET_DROP, capability, 0, 0, 0)
        os.setgroups(groups)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)
        if uid == 0:  # setresuid clears the capabilities of every other user
            _set_capabilities(libc, permitted)
        if libc.prctl(_SET_NO_NEW_PRIVS, 1, 0, 0, 0):
            raise OSError(ctypes.get_errno(), "prctl")
        # The service controls this path, so it is resolved last, with the service's own permissions.
        with contextlib.suppress(OSError):
            os.chdir(directory)

    return enter


def _copy_oom_score(pid: int) -> None:
    """Use the instance's OOM score, or the kernel would kill services first when this process uses all the memory."""
    with (
        contextlib.suppress(OSError),
        open(f"/proc/{pid}/oom_score_adj", "rb") as source,
        open("/proc/self/oom_score_adj", "wb") as target,
    ):
        target.write(source.read())


def _copy_open_file_limit(pid: int) -> None:
    """Use the instance's limit instead of that of the SSH session, as far as the host allows."""
    with contextlib.suppress(OSError, ValueError), open(f"/proc/{pid}/limits", encoding="utf-8") as file:
        if match := re.search(r"^Max open files +(\d+) +(\d+)", file.read(), re.M):
            resource.setrlimit(resource.RLIMIT_NOFILE, (int(match[1]), int(match[2])))


def _set_capabilities(libc: ctypes.CDLL, mask: int) -> None:
    """Set the effective and permitted capabilities of this process to `mask`, and clear the inheritable ones."""
    high, low = divmod(mask, 1 << 32)
    header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)(low, low, 0, high, high, 0)
    if libc.capset(header, sets):
        raise OSError(ctypes.get_errno(), "capset")


def _namespace_differs(process: int, kind: str) -> bool:
    return os.readlink(f"ns/{kind}", dir_fd=process) != os.readlink(f"/proc/self/ns/{kind}")


def _join_cgroup(pid: int) -> None:
    """Join the instance's cgroups if the host allows it, so that this process shares its limits and stops with it."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/cgroup", encoding="utf-8") as file:
        for line in file.read().splitlines():
            _, controllers, path = line.split(":", 2)
            name = controllers.removeprefix("name=")
            if not name and os.path.isdir(f"{_CGROUP_ROOT}/unified"):  # the hybrid layout; systemd tracks processes there
                name = "unified"
            with (
                contextlib.suppress(OSError),
                open(f"{_CGROUP_ROOT}/{name}{path}/cgroup.procs", "w", encoding="ascii") as procs,
            ):
                procs.write(str(os.getpid()))
