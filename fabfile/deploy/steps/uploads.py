"""The steps with which a deploy key announces its uploads, and has them confirmed. They do nothing for an operator."""

from __future__ import annotations

from typing import override

from nexus_agents.protocol import keys
from nexus_agents.protocol.access import CONFIRM_UPLOADS
from nexus_agents.protocol.access_rules import builds_of
from nexus_agents.protocol.spec import DesiredServices

from ...session.ssh.fleet import for_each_host
from ...session.ssh.host_call import call
from .step import Run, Step


class OfferUploads(Step):
    """Have a manager check the new specs, and allow the hosts to accept their artifacts."""

    @override
    def apply(self, run: Run) -> None:
        if _has_new_builds(run):
            run.reachable.store.put(keys.KEY_OFFERS.of(run.plan.after.name), DesiredServices(services=run.plan.after.specs))


class ConfirmUploads(Step):
    """Have the hosts tell the managers which of those artifacts they have verified. One confirmation of each is enough."""

    @override
    def apply(self, run: Run) -> None:
        if _has_new_builds(run):
            hosts = (run.session[name] for name in run.plan.facts)
            receivers = [remote for remote in hosts if remote.host.roles != ("manager",)]
            for error in for_each_host(receivers, lambda remote: call(remote, CONFIRM_UPLOADS, None))[1]:
                run.progress.notice(error.host, f"the uploads were not confirmed: {error.short_reason}")


def _has_new_builds(run: Run) -> bool:
    before, after = (builds_of(state.specs.values()) for state in (run.plan.before, run.plan.after))
    return bool(run.session.cluster.deploy_key and after - before)
