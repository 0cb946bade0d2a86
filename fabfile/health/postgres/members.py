"""Query the members of a database, and run commands in them. This needs only SSH, so it works while Consul is down."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from nexus_agents.protocol import calls, naming
from nexus_agents.protocol.call_messages import Container
from nexus_agents.protocol.codec import try_decode
from nexus_agents.protocol.spec import ServiceSpec

from ...common.concurrency import collect_within
from ...session.context import Session
from ...session.ssh.errors import checked
from ...session.ssh.execute import CommandLimits
from ...session.ssh.host_call import stream_call
from .model import Member, MemberStatus

STATUS_TIMEOUT = 8.0  # seconds, including the SSH login


def query_members(
    session: Session, specs: Sequence[ServiceSpec], *, skip: Collection[str] = (), timeout: float = STATUS_TIMEOUT
) -> tuple[Member, ...]:
    """Return the members in order, with the status of those that report one of this generation within `timeout` seconds.

    Args:
        skip: Hosts that are known to be down, and are not worth the wait.
    """
    members = {member.name: member for member in map(Member, specs) if member.host and member.host not in skip}

    def query(name: str) -> MemberStatus | None:
        remote, request = session[members[name].host], Container(naming.instance_id(name))
        result = checked(remote.host, stream_call(remote, calls.QUERY_MEMBER, request, timeout=timeout))
        status = try_decode(MemberStatus, result.stdout)
        return status if status and status.generation == members[name].spec.generation else None

    statuses = collect_within(members, query, timeout)
    return tuple(Member(spec, statuses.get(spec.name)) for spec in specs)


def run_in_member(
    session: Session,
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
    remote = session[member.host]
    command = ["docker", "exec", "--interactive", naming.instance_id(member.name), *argv]
    result = remote.run(command, stdin, on_line=on_line, limit=CommandLimits(idle_timeout=timeout, total_timeout=timeout))
    checked(remote.host, result)
    return result.stdout.decode("utf-8", "replace")
