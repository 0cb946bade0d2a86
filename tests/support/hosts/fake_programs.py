"""Make host scripts find fake programs (systemctl, docker, ...) first in their PATH.

The scripts set PATH themselves and ignore the caller's value. Tests therefore replace that one line of the script.
"""

from __future__ import annotations

import shlex
from pathlib import Path

from fabfile.common.scripts import load_shell_script
from tests.support.platforms import skip_unless_linux

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PATH_LINE = f"PATH={PATH}"


def script_with_fakes(name: str, programs: Path, *, alone: bool = False) -> str:
    """Return the script with the directory `programs` first in its PATH, or as the only entry if `alone` is set."""
    skip_unless_linux()
    lines = load_shell_script(name).splitlines(keepends=True)
    assert lines.count(f"{PATH_LINE}\n") == 1
    value = str(programs) if alone else f"{programs}:{PATH}"
    lines[lines.index(f"{PATH_LINE}\n")] = f"PATH={shlex.quote(value)}\n"
    # The operator passes an empty root, with which the script would write to this machine's own /var/lib.
    return "".join(lines).replace("$root/var/lib/nexus-worker", f"${{root:-{programs}}}/var/lib/nexus-worker")


def script_file(name: str, directory: Path, programs: Path, *, alone: bool = False) -> Path:
    """Write the result of `script_with_fakes` to a file in `directory`."""
    path = directory / f"{name}.sh"
    path.write_text(script_with_fakes(name, programs, alone=alone))
    return path
