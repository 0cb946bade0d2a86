"""Install or remove the secrets, project files, registry logins and certificates of services.

A path has the form DIRECTORY/APPLICATION/NAME. Only the directories of the given applications are changed, so several
applications can be deployed at the same time.
"""

import base64
import sys
from contextlib import suppress
from pathlib import Path

from nexus_agents.common.service_files import install_file


def install(files: list[tuple[str, str, str, str]]) -> None:
    """Install the `NewFiles`, or exit with the error."""
    try:
        for path, mode, group, content in files:
            install_file(Path(path), int(mode, 8), group, base64.b64decode(content))
    except (OSError, LookupError) as error:
        sys.exit(str(error))


def remove(paths: list[str]) -> None:
    """Remove the `OldFiles`, and the directories that become empty, or exit with the error."""
    try:
        for path in map(Path, paths):
            path.unlink(missing_ok=True)
            with suppress(OSError):  # it has other files
                path.parent.rmdir()
    except OSError as error:
        sys.exit(str(error))
