"""Start a backup manually. The host captures the data in the same way as for a scheduled one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import replace

from nexus_agents.protocol import calls
from nexus_agents.protocol.backup_runs import BackupRequest, ExportRequest, ExportResult
from nexus_agents.protocol.backups import BackupResult, SnapshotKind

from ...common.errors import HostError, RefusedError
from ...common.refusals import Refusal
from ...session.consul_client.ownership import require_owner
from ..volumes.checks import LayoutFeature
from ..volumes.context import VolumeContext
from ..volumes.model import Placement
from ..volumes.operations import fetch_layout
from ..volumes.transfer import TransferProgress, pack_volume
from .backup_file import BackupWriter
from .host_runs import MissingAgentsError, export_volume, run_on_host
from .repositories import fetch_policy, load_keyring, select_destinations


def prepare_backup(context: VolumeContext, name: str, *, destination: str, live: bool, files: bool) -> BackupRequest:
    """Return the request for a backup: the volume's deployed policy, with the options of `volume.backup` applied.

    Raises:
        RefusedError: The volume has no deployed policy, or this cluster does not own the repositories.
        InputError: The destination is unknown.
    """
    keyring, policy = load_keyring(context.session.cluster), fetch_policy(context.session.store, name)
    known = [other for other in policy.destinations if other in keyring.destinations] if policy else []
    if policy is None or not known:
        raise RefusedError(
            Refusal.NOT_CONFIGURED,
            f"{name} has no deployed `backup` setting, so it has no repository",
            f"add one to the volume in services.yml and deploy, or back up to a file: inv volume.backup {name} FILE",
        )
    require_owner(context.session.store)
    destinations = select_destinations(known, destination, "--to")
    return BackupRequest(
        policy=replace(policy, destinations=destinations, live=live or policy.live, dump=() if files else policy.dump),
        credentials=tuple(keyring.credentials(other, name) for other in destinations),
    )


def back_up_to_repositories(
    context: VolumeContext, placement: Placement, request: BackupRequest
) -> Mapping[str, BackupResult]:
    """Run the backup on the volume's host, and return the result by destination.

    A failure in a destination is not raised. The caller must check the `failure` of each result.
    """
    return run_on_host(
        context.session[placement.host], calls.BACK_UP, placement.name, request, context.session.report
    ).results


def back_up_to_file(
    context: VolumeContext, placement: Placement, request: ExportRequest, write: Callable[[bytes], object]
) -> tuple[int, ExportResult]:
    """Write a gzipped dump or tar archive with a checksum trailer. Return its uncompressed size and the host's result."""
    progress = TransferProgress(0 if request.dump else context.survey.size(placement), context.session.report)
    if not request.dump:
        for finding in fetch_layout(context, placement.name, placement.host):
            if finding.feature is LayoutFeature.MOUNT:
                context.session.report(
                    f"warning: the backup includes the mount {finding.path}; a restore writes its files into the volume"
                )
    kind = SnapshotKind.DUMP if request.dump else SnapshotKind.FILES
    # An old copy has no services to stop, and its host may no longer run a worker agent.
    sent = request if context.survey.services(placement.name) else replace(request, live=True)

    def read(on_chunk: Callable[[bytes], None]) -> ExportResult:
        result = _export(context, placement, sent, on_chunk)
        if result.changed and not request.live:
            problem = f"{placement.name} was modified during the backup"
            raise HostError(placement.host, problem, "find the writer: inv volume.list")
        return result

    result = BackupWriter(write, progress).write(kind, read)
    if result.changed:
        context.session.report("files changed during the backup, so a database may not start from it; try without --live")
    return progress.done, result


def _export(
    context: VolumeContext, placement: Placement, request: ExportRequest, on_chunk: Callable[[bytes], None]
) -> ExportResult:
    remote, name = context.session[placement.host], placement.name
    try:
        return export_volume(remote, calls.EXPORT_VOLUME, name, request, on_chunk)
    except MissingAgentsError as error:
        if request.dump:
            error.hint = "add --files to back up the files instead of a dump, or install the agents: inv deploy"
            raise
    # A backup must be possible without working agents, so read the files as a move does.
    with nullcontext() if request.live else context.quiesce(placement):
        return ExportResult(changed=not pack_volume(remote, name, on_chunk))
