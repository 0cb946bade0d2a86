"""Report the instances that delayed a stop-first update until they were killed."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from contextlib import suppress

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import Options
from nexus_agents.protocol.spec import ServiceSpec

from ..common.concurrency import run_concurrently
from ..common.errors import HostError
from ..session.ssh.host_call import stream_call
from ..session.ssh.remote import Remote

KILL_MESSAGE = "still running {} s after the stop signal; sending SIGKILL"  # from stop-instance.sh
_TIMEOUT = 5  # seconds
_MAX_PARALLEL_QUERIES = 16


def forced_stop_warnings(
    workers: Iterable[Remote], before: Mapping[str, ServiceSpec], after: Mapping[str, ServiceSpec], seconds: float
) -> list[str]:
    """Return a warning per service and host with a kill in the last `seconds`, the duration of the update.

    An update that is start-first, or shorter than `stop_timeout`, causes no query.
    """
    stopped = [
        old
        for name, old in before.items()
        if (new := after.get(name)) and new.in_place and new.revision != old.revision and seconds >= old.stop_timeout
    ]
    warnings = []

    def query(job: tuple[Remote, ServiceSpec]) -> None:
        worker, spec = job
        message = KILL_MESSAGE.format(math.ceil(spec.stop_timeout))
        matches = [f"NEXUS_SERVICE={spec.name}", f"NEXUS_REVISION={spec.revision}", f"MESSAGE={message}"]
        options = Options(["--quiet", "--output=cat", f"--since=-{math.ceil(seconds)}s", *matches])
        with suppress(HostError):  # a missing warning must not fail the deploy
            if stream_call(worker, calls.READ_JOURNAL, options, timeout=_TIMEOUT).stdout:
                remedy = "set stop_signal to a signal that it handles" if spec.image and not spec.engine else "check its log"
                warnings.append(
                    f"{spec.name} on {worker.host.name} did not stop within {spec.stop_timeout:g} s and was killed, "
                    f"which delayed the update; {remedy}, or adjust stop_timeout"
                )

    if stopped:
        jobs = [(worker, spec) for worker in workers for spec in stopped]
        run_concurrently(jobs, query, key=lambda job: job[0].host.name, limit=_MAX_PARALLEL_QUERIES)
    return sorted(warnings)
