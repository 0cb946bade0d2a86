"""The steps of the application flow, in the order in which they are applied."""

from __future__ import annotations

from . import databases, delivery, handover, publication, recovery_time, release_commands, standby, uploads, waiting
from .step import Step

type Stage = tuple[type[Step], ...]

BEFORE_LOCK: Stage = (publication.RecordCommit,)
PREPARATION: Stage = (
    databases.PrepareDatabases,
    publication.RequireCurrentPlan,
)
# No service may start without its files or data.
PUBLICATION: Stage = (
    uploads.OfferUploads,
    delivery.Deliver,
    uploads.ConfirmUploads,
    publication.ReadState,
    delivery.StoreFiles,
    publication.GuardData,
    standby.ChangeStandby,
    publication.AnnounceChanges,
    handover.StartHandover,
    databases.SetUpDatabases,
    publication.SavePreviousVersions,
    recovery_time.UploadWal,
    databases.ChangeDatabases,  # late, because a new password locks out the running clients
    release_commands.RepeatReleaseCommands,
    publication.Publish,
)
ROLLOUT: Stage = (
    release_commands.RetryFailures,
    handover.FinishHandover,
    waiting.AwaitServices,
)
# In place of the remaining stages, if a service did not become ready.
AFTER_FAILURE: Stage = (
    recovery_time.PrintRestoreTime,
    release_commands.ForgetRepairedCommands,
    databases.ReconnectPreviousVersions,
    delivery.PruneAfterFailure,
)
AFTER_SUCCESS: Stage = (
    release_commands.ForgetRepairedCommands,
    waiting.ReportForcedStops,
    databases.RetireFormerMembers,
    delivery.Prune,
    databases.VerifyExtensions,
)
AFTER_LOCK: Stage = (
    standby.AwaitStandby,
    delivery.AwaitSecondCopies,
)
# In place of the stages under the lock, if no step has work and nothing is left to prune.
WITHOUT_WORK: Stage = (waiting.AwaitServices,)

# The steps that a deploy key applies. It skips the others, and its plan is refused if one of them would have work.
KEY_STEPS: Stage = (
    publication.RecordCommit,
    publication.RequireCurrentPlan,
    uploads.OfferUploads,
    delivery.Deliver,
    uploads.ConfirmUploads,
    publication.ReadState,
    publication.AnnounceChanges,
    publication.SavePreviousVersions,
    recovery_time.UploadWal,
    publication.Publish,
    release_commands.RetryFailures,
    waiting.AwaitServices,
    recovery_time.PrintRestoreTime,
    delivery.PruneAfterFailure,
    waiting.ReportForcedStops,
    delivery.Prune,
    delivery.AwaitSecondCopies,
)

_STAGES = (BEFORE_LOCK, PREPARATION, PUBLICATION, ROLLOUT, AFTER_FAILURE, AFTER_SUCCESS, AFTER_LOCK, WITHOUT_WORK)
# One step of each kind, with nothing planned. Planners fill them in with `ApplicationPlan.with_steps`.
EMPTY_STEPS = tuple(kind() for kind in dict.fromkeys(kind for stage in _STAGES for kind in stage))
