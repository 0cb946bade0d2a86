"""Distinguish a URL that a firewall blocks from one that its service does not answer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import LocalRoute

from ..common.errors import HostError
from ..common.polling import Attempts
from ..session.context import Session
from ..session.facts.firewalls import blocking_firewalls
from ..session.facts.model import Facts
from ..session.ssh.host_call import call
from .url_checks import UrlFinding, UrlProblem, UrlTarget, is_still_unanswered

_DNS_PROBLEMS = (UrlProblem.NO_RECORD, UrlProblem.WRONG_RECORD)
_SETTLE_TIME = 5.0  # seconds for the load balancer to apply a new route


def with_blocked_paths(session: Session, facts: Mapping[str, Facts], findings: Sequence[UrlFinding]) -> list[UrlFinding]:
    """Return the findings, with `blocked_by` set where a firewall appears to block the URL.

    A URL counts as blocked if it has no DNS problem, and its load balancer responds to a request from the load balancer's
    own host but not from this machine.

    Args:
        facts: The facts of the reachable hosts, gathered before the deploy.
    """
    misdirected = [finding.target for finding in findings if finding.problem in _DNS_PROBLEMS]
    blocked: dict[tuple[str, int], bool] = {}  # by address and port, which is all that a firewall distinguishes

    def explain(finding: UrlFinding) -> UrlFinding:
        target = finding.target
        if not finding.is_unanswered or target in misdirected or target.balancer_host not in facts:
            return finding
        if not _answers_on_its_host(session, target):
            return finding
        if (key := (target.balancer, target.port)) not in blocked:
            blocked[key] = is_still_unanswered(target)  # otherwise, the application was only slow to start
        host = session.cluster.host(target.balancer_host)
        is_opened = session.cluster.firewall and host.firewall_coexist  # this deploy may have opened the ports
        others = (replace(other, has_managed_rules=False) for other in facts[host.name].unmanaged_firewalls or ())
        firewalls = () if is_opened else blocking_firewalls(others)
        return replace(finding, blocked_by=firewalls) if blocked[key] else finding

    return [explain(finding) for finding in findings]


def _answers_on_its_host(session: Session, target: UrlTarget) -> bool:
    route = LocalRoute(target.host, target.port, target.uses_tls, target.path)
    try:
        return any(
            call(session[target.balancer_host], calls.CHECK_LOCAL_ROUTE, route)
            for _ in Attempts(_SETTLE_TIME if target.is_new else 0, 0.5)
        )
    except HostError:
        return False
