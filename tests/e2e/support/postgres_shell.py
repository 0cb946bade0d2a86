"""Run the scripts of remote_agents/postgres in the substitute image, on the local Docker."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

from fabfile.common.resources import REMOTE_DIR
from tests.e2e.support.catalogs import DESCRIBE, SQL_DIRECTORY
from tests.e2e.support.postgres import lab_docker
from tests.e2e.support.postgres_image import build_substitute

Shell = Callable[[str], str]
_PRELUDE = """
export NEXUS_PG_VOLUME=$PGDATA NEXUS_PG_VERSION=17 NEXUS_PG_ADMIN_PASSWORD="ad'min" POSTGRES_USER=app POSTGRES_PASSWORD="p'w"
server() { bash /programs/server.sh "$@"; }
start() { "$@" >&2 & until pg_isready -qh 127.0.0.1; do kill -0 $!; sleep 0.2; done; }
serve() { start bash /programs/server.sh serve; }
stop() { kill $!; wait $!; }
refused() { timeout 60 bash /programs/server.sh "$1" 2>&1 | tail -n 1; }
sql() { server admin -XqAt -v ON_ERROR_STOP=1 "$@"; }
isolated_copy() { stop; rm -r "$PGDATA"/*; export NEXUS_ISOLATED=1; serve; }
cd /tmp
"""


def make_shell(**mounts: Path) -> Shell:
    """Return a function that runs a script in a new container, and returns its stdout. `mounts` appear in /."""
    docker, mounts = lab_docker(), {"programs": REMOTE_DIR / "postgres", "sql": SQL_DIRECTORY, **mounts}
    argv = ["docker", "run", "--rm", "--init", "--network=none", *(f"--volume={d}:/{name}:ro" for name, d in mounts.items())]
    argv += [build_substitute(docker), "bash", "-ec"]

    def run(script: str) -> str:
        script = f"{_PRELUDE}describe() ({DESCRIBE})\n{script}"
        result = subprocess.run([*argv, script], env=docker.env, text=True, capture_output=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    return run
