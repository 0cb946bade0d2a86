"""Rename a volume: hold both names, rename the directory, and rewrite its records in one transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.view import KvView
from nexus_agents.protocol.volumes import RENAMING

from ...common.errors import NexusError, RefusedError
from ...common.refusals import Refusal
from ...session.consul_client.application_lock import ApplicationLock
from ...session.consul_client.kv import Delete, KvConflictError, Put
from .checks import VolumeChange
from .context import VolumeContext
from .hold import put_placement
from .operations import require_safe_layout
from .rename_plan import Rename, RenameStage, plan_rename, record_prefixes, renamed_records
from .transfer import run_volume_script
from .users import VolumeUsers, wait_until_unused

_MAX_ATTEMPTS = 10  # attempts to write the records if other writes conflict


def prepare_rename(context: VolumeContext, old: str, new: str) -> Rename | None:
    """Check and plan a rename without changing anything. Return None if the rename is already complete.

    Raises:
        RefusedError: The volume cannot be renamed now, or the new name is taken.
        InputError: The volume does not exist, or its application cannot use the new name.
    """
    plan = plan_rename(context.survey, _read_records(context, old, new), old=old, new=new, command=context.command)
    if plan is None or plan.stage is not RenameStage.NOT_STARTED:
        return plan
    for name in (old, new):
        require_safe_layout(context, name, plan.source.host, VolumeChange.RENAME)
    return plan


@contextmanager
def renaming(context: VolumeContext, plan: Rename, copy_backups: Callable[[], None]) -> Iterator[float | None]:
    """Rename the volume, and yield the monotonic time at which its services began to stop, or None if they run again.

    The caller waits for the services inside the `with` block. The old name stays held until the block ends, so that a
    primary that has not yet read the new specs cannot create an empty volume under the old name.

    Args:
        copy_backups: Called under the lock before the services stop. Not called if both names are already held.

    Raises:
        RefusedError: Another command has changed the volume since it was planned.
        HostError: A step failed. Running the same command again resumes the rename.
    """
    old, stopped_at = plan.source.name, None
    with context.locked(old, plan.new) as lock:
        # Plan again, because the lock was not held while the operator confirmed.
        survey = replace(context.survey, placements=context.placements.all())
        current = plan_rename(survey, _read_records(context, old, plan.new), old=old, new=plan.new, command=context.command)
        # The primary may have lifted the hold of a killed rename meanwhile.
        if current not in (plan, replace(plan, source=context.placements.refresh(plan.source))):
            problem = f"{old}: another process has changed its placement or its services"
            raise RefusedError(Refusal.CONCURRENT_CHANGE, problem, "run the same command again")
        if plan.stage is RenameStage.NOT_STARTED:
            copy_backups()
        if plan.stage is not RenameStage.COMMITTED:
            stopped_at = context.placements.stopped_at([old])
            _stop_services(context, plan, lock)
            _switch(context, plan)
        yield stopped_at
        context.placements.delete_data_markers(old)
        obsolete = keys.VOLUMES.of(old), keys.PENDING_RESTORES.of(old), keys.BACKUP_REPORTS.of(plan.source.host, old)
        context.session.store.transact(Delete(key) for key in obsolete)


def _stop_services(context: VolumeContext, plan: Rename, lock: ApplicationLock) -> None:
    """Hold the volume until it is unused, and then hold both names until the rename is finished.

    On failure, the holds are undone, unless this command is resuming an earlier rename.
    """
    source, remote = plan.source, context.session[plan.source.host]
    key, marker = keys.VOLUMES.of(plan.new), keys.VOLUME_MARKERS.of(source.host, plan.new)
    users = VolumeUsers(plan.services, context.survey.stop_timeout(source.name))
    is_new = plan.stage is RenameStage.NOT_STARTED
    hold = context.new_hold(context.placements.refresh(source), lock)
    try:
        hold.take(source.host, command=context.command, reason=context.hold_reason(lock), is_serving=True)
        wait_until_unused(remote, source.name, users, context.session.report)
        held = replace(hold.placements[source.name], hold=RENAMING)
        # The marker stops the worker from creating an empty directory, even if a restored Consul snapshot drops the hold.
        added = Put(key, held.value()), Put(marker, True)
        context.session.store.transact((lock.fence, put_placement(held), *added))
    except BaseException:
        if is_new:
            with suppress(NexusError):
                _write(context, {key: None, marker: None, keys.VOLUMES.of(source.name): replace(source, hold=None).value()})
        raise


def _switch(context: VolumeContext, plan: Rename) -> None:
    old, remote = plan.source.name, context.session[plan.source.host]
    key, lifted = keys.VOLUMES.of(plan.new), replace(plan.source, hold=None).value()
    try:
        run_volume_script(remote, "rename", old, plan.new)
        for remaining in reversed(range(_MAX_ATTEMPTS)):
            values = context.session.store.get_prefixes((*record_prefixes(old, plan.new), key))
            try:
                return _write(context, {**renamed_records(values, old, plan.new), key: lifted}, values)
            except KvConflictError:  # other applications publish to the same keys
                if not remaining:
                    raise
    except BaseException:
        context.session.report(f"the services of {old} stay stopped until you finish: inv {context.command}")
        raise


def _read_records(context: VolumeContext, old: str, new: str) -> KvView:
    return context.session.store.get_prefixes(record_prefixes(old, new))


def _write(context: VolumeContext, messages: Mapping[str, object], based_on: KvView | None = None) -> None:
    """Write the messages, given by KV key, in one transaction. A message of None deletes its key.

    Raises:
        KvConflictError: A key to write has changed since `based_on` was read. By default, the keys are read now.
    """
    values = context.session.store.get_prefixes(messages.keys()) if based_on is None else based_on
    context.session.store.transact(
        Delete(key) if message is None else Put(key, message, index=values.index(key)) for key, message in messages.items()
    )
