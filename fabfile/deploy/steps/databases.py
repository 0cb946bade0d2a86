"""The steps that create and change an application's PostgreSQL databases, and limit the damage of a failure."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import override

from invoke.exceptions import Exit

from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.versions import ServiceVersions, with_current_settings

from ...config.model.versions import NO_REJECTED_VERSION, find_rollback_blocker
from ...health.queries import fetch_services_health
from ...session.console.output import print_message
from ...session.ssh.remote import guarded_by
from ...storage.postgres.logins import apply_password_changes
from ...storage.postgres.operations import prepare_volumes, retire_former_members
from ...storage.postgres.passwords import store_passwords
from ...storage.postgres.plan import DatabaseChanges, DatabasePlan, PasswordChange
from ...storage.postgres.setup import Setup, apply_setups, verify_extensions
from ...storage.volumes.risks import DataRisk
from ..plan.model import ApplicationPlan, Lines, Section, Work
from ..plan.observe import read_under_lock
from ..publish import ApplicationChange, fetch_application, publish_application
from ..wait import wait_for_services
from .step import Run, Step


@dataclass(frozen=True, kw_only=True)
class PrepareDatabases(Step):
    """Store the passwords of new databases. This step also holds and describes the plan of the other database steps.

    Attributes:
        changes: The lines for the plan. The other attributes are those of `DatabaseChanges`.
    """

    passwords: Mapping[str, str] = field(default_factory=dict, repr=False)
    plans: tuple[DatabasePlan, ...] = ()
    setups: tuple[Setup, ...] = ()
    password_changes: tuple[PasswordChange, ...] = ()
    data_risks: tuple[DataRisk, ...] = ()
    changes: tuple[str, ...] = ()

    @classmethod
    def of(cls, databases: DatabaseChanges, specs: Mapping[str, ServiceSpec]) -> PrepareDatabases:
        """Return the step that leads to the final `specs`. Raises like `check_members_can_update`."""
        return cls(
            passwords=databases.passwords,
            plans=databases.plans,
            setups=databases.setups,
            password_changes=databases.password_changes,
            data_risks=databases.risks,
            changes=tuple(databases.check_and_describe(specs)),
        )

    @override
    def lines(self, plan: ApplicationPlan) -> Lines:
        return {Section.DATA: self.changes}

    @override
    def risks(self) -> tuple[DataRisk, ...]:
        return self.data_risks

    @override
    def work(self, plan: ApplicationPlan) -> Work:
        return Work.CHANGE.only_if(self.changes) | Work.OTHER.only_if(self.passwords)

    @override
    def apply(self, run: Run) -> None:
        store_passwords(run.session.cluster, self.passwords)
        if self.password_changes:
            # After a revert, nothing may delay the restart that gives the previous version its new password.
            run.prunes_early = False


class SetUpDatabases(Step):
    """Give the running databases their extensions and grants."""

    needs_publication = True

    @override
    def apply(self, run: Run) -> None:
        apply_setups(run.session, run.plan.step(PrepareDatabases).setups)


class ChangeDatabases(Step):
    """Prepare the volumes for a new set of members, and change the owners' passwords."""

    needs_publication = True

    @override
    def apply(self, run: Run) -> None:
        databases, notice = run.plan.step(PrepareDatabases), partial(run.progress.notice, "databases")
        with guarded_by(run.lock.check):
            run.writes += prepare_volumes(run.reachable, databases.plans, run.plan.after.specs, run.state.published, notice)
            apply_password_changes(run.session, databases.password_changes)


class RetireFormerMembers(Step):
    """Turn the other copies of the databases that have shrunk into old copies."""

    @override
    def apply(self, run: Run) -> None:
        retire_former_members(run.session, run.plan.step(PrepareDatabases).plans)


class VerifyExtensions(Step):
    """Create the extensions that a database has skipped at its start."""

    @override
    def apply(self, run: Run) -> None:
        verify_extensions(run.session, run.plan.step(PrepareDatabases).setups)


class ReconnectPreviousVersions(Step):
    """After a failed deploy that has changed a password, give the new secrets to the versions that stay.

    A reverted version keeps its own secrets, which the database now rejects. The next deploy tries the new version again.
    """

    @override
    def apply(self, run: Run) -> None:
        session, plan = run.reachable, run.plan
        if not plan.step(PrepareDatabases).password_changes:
            return
        specs, states = {}, fetch_services_health(session).services
        versions = read_under_lock(session.store, run.lock).published.versions or ServiceVersions()
        for name in (s.name for s in states if s.is_reverted or s.postponed_reason or not s.is_converged):
            if (new := plan.after.specs.get(name)) and (spec := with_new_secrets(new, versions)):
                specs[name] = spec
        if specs:
            print_message(f"{', '.join(specs)}: restarting the previous version with the database's new password")
            current = fetch_application(session.store, plan.after.name)
            change = ApplicationChange(before=current, after=replace(current, specs={**current.specs, **specs}))
            publish_application(session, change, run.lock)
            with suppress(Exit):  # the deploy has already failed
                wait_for_services(run.session, plan.services, set(specs), updated=specs)


def with_new_secrets(failed: ServiceSpec, versions: ServiceVersions) -> ServiceSpec | None:
    """Return the version that runs in place of `failed`, updated with the secrets of `failed`.

    Return None if there is no such version, if it cannot be restored, or if the new secrets do not affect it.

    The running version is not always the previously published version, which may have failed too. The primary treats the
    result as a rollback and skips its release command, because the schema may now be newer than its code.
    """
    running = versions.running_instead_of(failed)
    if running is None or failed.engine or find_rollback_blocker(failed, running):
        return None
    spec = with_current_settings(running, failed)
    if spec.revision == running.revision:  # its secrets are unchanged, or it uses other ones
        return None
    return replace(spec, rolled_back_from=spec.rolled_back_from or NO_REJECTED_VERSION)
