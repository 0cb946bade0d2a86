"""A substitute for the official `postgres:17-trixie` image, with its paths, user ID, locale and variables.

With NEXUS_TEST_POSTGRES=17 or 18, the hosts pull the official image of that version instead. That needs the internet, and
suits only the parts `headline` and `stock`.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

from fabfile.lab import apt, compose, node_image, os_releases
from fabfile.lab.engine import Engine
from fabfile.lab.node_image import bootstrap_image
from fabfile.lab.nodes import STATE_DIRECTORY
from fabfile.session.artifacts.debian import mirror_sites
from tests.e2e.support.base_images import image_exists, recipe_tag
from tests.e2e.support.baseline import log
from tests.e2e.support.database_image import EXCLUDED_PATHS, NO_DEFAULT_CLUSTER_HOOKS, load_on_node
from tests.e2e.support.lab import ROOT

IS_OFFICIAL = bool(os.environ.get("NEXUS_TEST_POSTGRES"))
VERSION = int(os.environ.get("NEXUS_TEST_POSTGRES") or 17)
TAGS = (f"postgres:{VERSION}-trixie", f"postgres:{VERSION}")

_ENTRYPOINT = Path(__file__).parent / "database/official.sh"
_USER_HOOKS = (
    'echo postgres:x:999: >>"$1/etc/group"',
    'echo postgres:x:999:999::/var/lib/postgresql:/bin/bash >>"$1/etc/passwd"',
)
_STEPS = """
RUN localedef -i en_US -f UTF-8 en_US.UTF-8 && rm -r /usr/share/i18n \\
 && install -d -o postgres -g postgres -m 1777 /var/lib/postgresql /var/lib/postgresql/data /var/run/postgresql
COPY official.sh /
ENV LANG=en_US.utf8 PG_MAJOR=17 PGDATA=/var/lib/postgresql/data PATH=$PATH:/usr/lib/postgresql/17/bin
VOLUME /var/lib/postgresql/data
STOPSIGNAL SIGINT
CMD ["sh", "/official.sh"]
# Like the PostgreSQL project's source, this one offers a newer Patroni. A build that selects it fails.
RUN mkdir /opt/newer && echo 'deb [trusted=yes] file:/opt/newer ./' >/etc/apt/sources.list.d/newer.list \\
 && printf '%s: %s\\n' Package patroni Version 99 Architecture all Filename missing.deb Size 1 >/opt/newer/Packages
"""


def build_substitute(docker: Engine) -> str:
    """Return the image's tag in the local Docker, which caches it. It also has pgvector."""
    command = [
        "mmdebstrap",
        "--variant=minbase",
        "--format=tar",
        "--include=postgresql-17,postgresql-17-pgvector,locales",
        *(f"--dpkgopt=path-exclude={path}" for path in (*EXCLUDED_PATHS, "/usr/lib/*/libz3*")),
        *(f"--essential-hook={hook}" for hook in (*NO_DEFAULT_CLUSTER_HOOKS, *_USER_HOOKS)),
        "trixie",
        "-",
    ]
    base = recipe_tag("trixie", *command)
    if not image_exists(docker, base):
        log("building the substitute for PostgreSQL's image (once; about two minutes)")
        node_image.ensure_mmdebstrap(log)
        if apt.read_os_release().get("ID") == "debian":  # elsewhere, mmdebstrap uses its default mirror
            command.append(os_releases.apt_source_line("13", mirror_sites()))
        bootstrap_image(docker, "PostgreSQL image", command, ROOT, '["sh"]', base, STATE_DIRECTORY / "postgres-image.log")
    tag = recipe_tag("postgres", base, _STEPS, _ENTRYPOINT.read_text())
    if not image_exists(docker, tag):
        with tempfile.TemporaryDirectory() as context:
            shutil.copy(_ENTRYPOINT, context)
            Path(context, "Dockerfile").write_text(f"FROM {base}{_STEPS}")
            docker.run("build", "--tag", tag, context)
    return tag


def provide_substitute(docker: Engine, node: str) -> None:
    """Load the substitute on a node under the official TAGS, so that the node does not pull them."""
    if IS_OFFICIAL:
        return
    image = build_substitute(docker)
    load_on_node(docker, image, node)
    for tag in TAGS:
        docker.run("exec", compose.container_name(node), "docker", "tag", image, tag)
