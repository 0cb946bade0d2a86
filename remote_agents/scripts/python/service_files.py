"""Install or remove the secrets, project files, registry logins and certificates of services.

usage: service_files install   stdin: a JSON list of [PATH, MODE, GROUP, CONTENT IN BASE64]
       service_files remove    stdin: a JSON list of paths

A path has the form DIRECTORY/APPLICATION/NAME. Only the directories of the given applications are changed, so several
applications can be deployed at the same time.
"""

import base64
import json
import sys
from contextlib import suppress
from pathlib import Path

from nexus_agents.common.service_files import install_file


def main(argv: list[str]) -> int:
    """Run the command in `argv`, and return the exit code."""
    request = json.load(sys.stdin)
    try:
        if argv == ["install"]:
            for path, mode, group, content in request:
                install_file(Path(path), int(mode, 8), group, base64.b64decode(content))
        else:
            for path in map(Path, request):
                path.unlink(missing_ok=True)
                with suppress(OSError):  # it has other files
                    path.parent.rmdir()
    except (OSError, LookupError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0
