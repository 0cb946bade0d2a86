"""Query the members of a database, and run commands in them. This needs only SSH, so it works while Consul is down."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from threading import Thread

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import try_decode
from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import NexusError
from ...config.model.postgres import MEMBER
from ...ssh.errors import checked
from ...ssh.execute import CommandLimits
from ...ssh.fleet import Fleet
from .model import Member, MemberStatus

STATUS_TIMEOUT = 8.0  # seconds, including the SSH login


def query_members(
    fleet: Fleet, specs: Sequence[ServiceSpec], *, skip: Collection[str] = (), timeout: float = STATUS_TIMEOUT
) -> tuple[Member, ...]:
    """Return the members in order, with the status of those that report one of this generation within `timeout` seconds.

    Args:
        skip: Hosts that are known to be down, and are not worth the wait.
    """
    statuses: dict[str, MemberStatus] = {}

    def query(member: Member) -> None:
        with suppress(NexusError):
            status = try_decode(MemberStatus, run_in_member(fleet, member, (*MEMBER, "status"), timeout=timeout))
            if status and status.generation == member.spec.generation:
                statuses[member.name] = status

    # Unlike `for_each_host`, this does not wait until the connection to a frozen host fails.
    threads = [Thread(target=query, args=(m,), daemon=True) for m in map(Member, specs) if m.host and m.host not in skip]
    deadline = time.monotonic() + timeout
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(deadline - time.monotonic())
    return tuple(Member(spec, statuses.get(spec.name)) for spec in specs)


def run_in_member(
    fleet: Fleet,
    member: Member,
    argv: Iterable[str],
    *,
    stdin: Iterable[bytes] = (),
    timeout: float = 60,
    on_line: Callable[[str], None] | None = None,
) -> str:
    """Run `argv` in the member's container, and return its stdout. `on_line` gets each line as it arrives.

    Raises:
        HostError: It failed, or took more than `timeout` seconds. In the latter case, it may still be running.
    """
    remote = fleet[member.host]
    command = ["docker", "exec", "--interactive", keys.instance_id(member.name), *argv]
    result = remote.run(command, stdin, on_line=on_line, limit=CommandLimits(idle_timeout=timeout, total_timeout=timeout))
    checked(remote.host, result)
    return result.stdout.decode("utf-8", "replace")
