"""Run a program or a login shell on this host for an operator.

Runs as root. Arguments: ROWSxCOLUMNS|- TERM USER [PROGRAM [ARGUMENT…]]
"""

from __future__ import annotations

import contextlib
import os
import pwd
import sys
from collections.abc import Sequence

from nexus_agents.worker.attached import EXIT_CANNOT_RUN, AttachedProcess

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def main(argv: Sequence[str]) -> int:
    """Run the program and return its exit code."""
    size, term, user, *command = argv
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        print(f"user {user} not found", file=sys.stderr)
        return EXIT_CANNOT_RUN
    shell = account.pw_shell or "/bin/sh"
    user_env = {"USER": user, "LOGNAME": user, "HOME": account.pw_dir, "SHELL": shell, "PATH": PATH}
    env = {**os.environ, **user_env, **({"TERM": term} if term else {})}

    def switch_user() -> None:
        if account.pw_uid not in (0, os.getuid()):
            with contextlib.suppress(OSError):  # lets the program open its terminal by name
                os.fchown(0, account.pw_uid, -1) if os.isatty(0) else None
            os.initgroups(user, account.pw_gid)
            os.setgid(account.pw_gid)
            os.setuid(account.pw_uid)
        os.chdir("/")
        with contextlib.suppress(OSError):
            os.chdir(account.pw_dir)

    rows, _, columns = size.partition("x")
    return AttachedProcess((int(rows), int(columns)) if columns else None).run(command or [shell, "-l"], env, switch_user)
