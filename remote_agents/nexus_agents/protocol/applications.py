"""Name the services, volumes and networks of applications.

Names are qualified once, after services.yml is parsed, so that placement, rollouts and backups need no notion of an
application. A name in the default application is not changed.
"""

from . import keys
from .view import KvView

DEFAULT_APP = "default"  # the application of a services.yml without `app`


def qualified_name(app: str, name: str) -> str:
    """Return the cluster-wide name of an application's service, volume or network: `shop_web`."""
    return name if app == DEFAULT_APP else f"{app}_{name}"


def short_name(app: str, qualified: str) -> str:
    """Return the name that services.yml uses for a qualified name of this application."""
    return qualified if app == DEFAULT_APP else qualified.removeprefix(f"{app}_")


def environment_names(values: KvView) -> frozenset[str]:
    """Return the applications that are environments. No other field of their records needs to be valid."""
    records = ((app, values.data(key)) for app, key in values.keys_of(keys.APPLICATIONS).items())
    return frozenset(app for app, record in records if isinstance(record, dict) and record.get("environment"))
