"""Check that the services and URLs which worked before a change to the whole cluster work after it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ...common.errors import HostError, NexusError
from ...common.formatting import join_truncated
from ...common.polling import Attempts
from ...config.model.cluster import Cluster
from ...deploy.outcome import down_services
from ...health.queries import fetch_services_health
from ...health.url_checks import find_working_urls, url_targets
from ...session.console.activity import Activity
from ...session.console.output import print_warnings
from ...session.consul_client.published_services import fetch_published_services
from ...session.context import Session

_RECOVERY_TIMEOUT = 120.0  # seconds; includes the failover of a database
_URL_TIMEOUT = 5.0  # seconds
_MAX_NAMES = 5


@contextmanager
def expecting_recovery(cluster: Cluster, outcome: str) -> Iterator[None]:
    """After the block, wait for what worked before it. Raises NexusError, which starts with `outcome`, after a timeout."""
    were_down, urls = set[str](), []
    with Session(cluster) as session, suppress(HostError):  # the change may resume one that has cost the quorum
        were_down = down_services(fetch_services_health(session))
        urls = find_working_urls(url_targets(cluster, {}, fetch_published_services(session.store).routes, ()), _URL_TIMEOUT)
    yield
    with Session(cluster) as session, Activity("checking the services"):
        for _ in Attempts(_RECOVERY_TIMEOUT, 1.0):
            try:
                down = down_services(fetch_services_health(session))
            except HostError as error:
                problem = f"the state of the services is unknown: {error.first_line}"
                continue
            working = find_working_urls(urls, _URL_TIMEOUT)
            if not (failing := [*sorted(down - were_down), *(target.url for target in urls if target not in working)]):
                break
            problem = f"these no longer work: {join_truncated(failing, _MAX_NAMES)}"
        else:
            raise NexusError(f"{outcome}, but {problem}", "inv doctor")
    print_warnings(f"{name} is still down: inv status" for name in sorted(down))
