"""Name the services, volumes and networks of applications.

Names are qualified once, after services.yml is parsed, so that placement, rollouts and backups need no notion of an
application. A name in the default application is not changed.
"""

from collections.abc import Mapping

from .keys import APPLICATIONS

DEFAULT_APP = "default"  # the application of a services.yml without `app`


def qualified_name(app: str, name: str) -> str:
    """Return the cluster-wide name of an application's service, volume or network: `shop_web`."""
    return name if app == DEFAULT_APP else f"{app}_{name}"


def short_name(app: str, qualified: str) -> str:
    """Return the name that services.yml uses for a qualified name of this application."""
    return qualified if app == DEFAULT_APP else qualified.removeprefix(f"{app}_")


def environment_names(values: Mapping[str, object]) -> frozenset[str]:
    """Return the applications that are environments, given decoded KV values by key. A corrupt record is not one."""
    records = ((key, value) for key, value in values.items() if key.startswith(APPLICATIONS) and isinstance(value, dict))
    return frozenset(key.removeprefix(APPLICATIONS) for key, record in records if record.get("environment"))
