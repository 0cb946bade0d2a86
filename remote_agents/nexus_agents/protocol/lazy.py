"""Import a module of messages on first use, so that a table can name every type while a short call loads only its own."""

from __future__ import annotations

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from . import access as access
    from . import alerts as alerts
    from . import application_record as application_record
    from . import archive as archive
    from . import assignments as assignments
    from . import backup_runs as backup_runs
    from . import backups as backups
    from . import call_messages as call_messages
    from . import capacity as capacity
    from . import delivery as delivery
    from . import dns as dns
    from . import failover as failover
    from . import hosts as hosts
    from . import jobs as jobs
    from . import leadership as leadership
    from . import ledgers as ledgers
    from . import locks as locks
    from . import monitoring as monitoring
    from . import network as network
    from . import ownership as ownership
    from . import peers as peers
    from . import reports as reports
    from . import requests as requests
    from . import responses as responses
    from . import restores as restores
    from . import rollouts as rollouts
    from . import routes as routes
    from . import salvage as salvage
    from . import spec as spec
    from . import standby as standby
    from . import stops as stops
    from . import volumes as volumes
else:

    def __getattr__(name: str) -> ModuleType:
        if name.startswith("_"):  # Python's own tools probe for attributes such as `__path__`
            raise AttributeError(name)
        return import_module(f".{name}", __package__)
