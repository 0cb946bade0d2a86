"""List every key of a service, in the order of the documentation.

Each key is declared once, in the module for its subject. To add a key, append it to a group in that module, add a field
to the protocol's `ServiceSpec`, and write the code that uses it. See docs/development/extending.md.
"""

from __future__ import annotations

from ...yaml import validators
from ...yaml.schema import ANY_NAME, Key
from . import (
    container_options,
    files,
    health,
    image,
    network,
    ports,
    postgres,
    process,
    replicas,
    rollout,
    routes,
    schedule,
    secrets,
    source,
    volumes,
)

SERVICE_NAME_KEY = Key(ANY_NAME, validators.validate_service_name, "the name of the service")
SERVICE_KEYS = (
    process.COMMAND_KEY,
    *image.IMAGE_KEYS,
    *ports.MAIN_PORT_KEYS,
    health.CHECK_KEY,
    *replicas.PLACEMENT_KEYS,
    *process.ENV_KEYS,
    *postgres.POSTGRES_KEYS,
    volumes.VOLUMES_KEY,
    *secrets.SECRET_KEYS,
    files.FILES_KEY,
    source.ASSETS_KEY,
    *process.PROCESS_KEYS,
    *process.RELEASE_KEYS,
    *image.RELEASE_IMAGE_KEYS,
    *rollout.ROLLOUT_KEYS,
    process.STOP_TIMEOUT_KEY,
    *volumes.BACKUP_KEYS,
    *routes.DOMAIN_KEYS,
    *ports.EXTRA_PORT_KEYS,
    *network.NETWORK_KEYS,
    routes.ROUTES_KEY,
    *source.SOURCE_KEYS,
    source.STATIC_KEY,
    source.STATIC_ALLOW_KEY,
    source.SPA_KEY,
    *routes.DOMAIN_OPTION_KEYS,
    health.SLO_KEY,
    routes.MAINTENANCE_KEY,
    schedule.SCHEDULE_KEY,
    *container_options.CONTAINER_OPTION_KEYS,
)
