"""Install the distribution's packages for the cluster network and for Docker. install-packages.sh explains the names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...common.errors import InputError
from ...common.formatting import sanitize_line
from ...common.scripts import load_shell_script
from ..context import Session
from ..ssh.fleet import for_each_host
from ..ssh.remote import Remote

APT_TIMEOUT = 900.0  # seconds without output: a slow link, or waiting for apt's lock


def require_available(session: Session, packages: Mapping[str, Sequence[str]]) -> None:
    """Raise InputError if a host cannot download its missing packages. Changes only apt's package lists.

    Args:
        packages: The missing packages, by host name.
    """

    def find_problem(remote: Remote) -> str:
        names = packages[remote.host.name]
        script = load_shell_script("install-packages").encode()
        result = remote.run(["sh", "-s", "--", "", "check", *names], [script], APT_TIMEOUT, repeat=True)
        reason = sanitize_line(result.stderr.strip().rpartition("\n")[2])
        return f"{remote.host.name}: needs {' '.join(names)}, but cannot download them: {reason}" if result.code else ""

    results, errors = for_each_host([session[name] for name in packages], find_problem)
    if problems := [*filter(None, results.values()), *(error.message for error in errors)]:
        raise InputError(problems, "give the host a package mirror, or install the packages manually; nothing was changed")


def install_on_host(remote: Remote, names: Sequence[str]) -> None:
    """Install the packages that are missing, and record them for `destroy`. Raises HostError."""
    remote.run_script(load_shell_script("install-packages"), "", "install", *names, timeout=APT_TIMEOUT)
