"""Give each single PostgreSQL server the scripts that start it and back it up."""

from __future__ import annotations

import hashlib
from dataclasses import replace

from nexus_agents.protocol.spec import FileMount

from ...common.resources import REMOTE_DIR
from ...config.model import postgres
from ...config.model.service import Published, Service, Services

_SERVER_SCRIPTS = {"server.sh": "nexus-postgres-{}.sh", "backup.sh": "nexus-postgres-backup-{}.sh"}  # with the recipe


def with_server_scripts(services: Services, published: Published) -> Services:
    """Mount the scripts of each single PostgreSQL server.

    A deployed server keeps its own until its image or recipe changes, so that upgrading Nexus Ops does not restart it.
    """
    if not any(service.postgres for service in services):
        return services
    scripts = {name: (REMOTE_DIR / postgres.SOURCES / name).read_bytes() for name in _SERVER_SCRIPTS}
    digests = {name: hashlib.sha256(content).hexdigest() for name, content in scripts.items()}

    def mount(service: Service) -> Service:
        deployed, recipe = published.services.get(service.name), postgres.recipe_of(service)
        current = [
            FileMount(source=source.format(recipe), target=f"{postgres.PROGRAMS}/{name}", sha256=digests[name])
            for name, source in _SERVER_SCRIPTS.items()
        ]
        files = deployed.files if deployed and deployed.image == service.image else ()
        retained = [file for file in files if any(file.source == script.source for script in current)]
        return replace(service, files=(*service.files, *(retained or current)))

    entries = tuple(mount(service) if service.postgres else service for service in services)
    return replace(services, entries=entries, contents={**services.contents, **{digests[n]: scripts[n] for n in scripts}})
