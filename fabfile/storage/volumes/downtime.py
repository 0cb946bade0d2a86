"""Announce that a volume's services will be stopped, and wait until they are ready again."""

from __future__ import annotations

import time
from collections.abc import Sequence

from invoke.exceptions import Exit

from ...common.formatting import format_seconds
from ...health.wait import SERVICE_READY_TIMEOUT, wait_until_converged
from ...session.console.output import print_message
from .checks import lacks_quorum
from .context import VolumeContext
from .model import VolumeSurvey


def wait_for_services(context: VolumeContext, name: str, stopped_at: float | None, others: Sequence[str] = ()) -> None:
    """Wait until the volume's services are ready, and print their downtime since `stopped_at`. Exits with 1 on timeout.

    Args:
        stopped_at: The monotonic time at which the services began to stop. With None, no downtime is printed.
        others: Other volumes whose services were stopped at the same time.
    """
    services = sorted({service for volume in (name, *others) for service in affected_services(context.survey, volume)})
    if not services or lacks_quorum(context.survey, name):
        return
    awaited = {*services, *(member.name for member in context.survey.available_members(name).values())}
    timeout = SERVICE_READY_TIMEOUT + max(map(context.survey.start_period, (name, *others)))
    if not wait_until_converged(
        context.session.via_all(), awaited, timeout, lambda text: print_message(f"services: {text}"), lambda _: True
    ):
        print_message(f"error: {', '.join(services)} did not become ready within {timeout:.0f} s")
        print_message("hint: inv service.list; inv events; inv service.logs NAME")
        raise Exit(code=1)
    if stopped_at is not None:
        verb = "was" if len(services) == 1 else "were"
        print_message(f"{', '.join(services)} {verb} stopped for {format_seconds(time.monotonic() - stopped_at)}")


def affected_services(survey: VolumeSurvey, name: str) -> tuple[str, ...]:
    """Return the services that use a volume. A replicated database counts as a single service."""
    return (group,) if (group := survey.group(name)) else survey.services(name)


def downtime_note(services: Sequence[str]) -> str:
    """Return the part of a confirmation prompt that names the services that will be stopped."""
    return f"{', '.join(services)} will be stopped temporarily" if services else "no service uses it"
