"""The order of a deploy's actions, and the structure that keeps features out of the flow."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from invoke.exceptions import Exit

from fabfile.config.model.resolved import ResolvedServices, as_resolved
from fabfile.deploy import application_flow
from fabfile.deploy.plan.model import ApplicationPlan, PlannedStep, Work
from fabfile.deploy.steps import databases, delivery, order, publication, recovery_time, release_commands, standby, waiting
from fabfile.deploy.steps.step import Step
from tests.support.samples.cluster import CLUSTER
from tests.support.samples.plans import application_plan, deploy_plan, parse_application
from tests.unit.test_architecture import OPERATOR, nodes, sources

SERVICES = parse_application("shop", web={"image": "web:1"})
ACTIONS = {
    databases: "store_passwords apply_setups prepare_volumes apply_password_changes retire_former_members verify_extensions",
    delivery: "supply_hosts extract_assets store_service_files prune wait_for_second_copies",
    publication: "refuse_unplanned_risks record_discovered_volumes save_previous_versions publish_application",
    recovery_time: "upload_before_release print_time_before_release",
    release_commands: "plan_repeats retry_failed_releases forget_repaired_releases",
    standby: "apply_standby _wait_for_standby",
    waiting: "wait_for_services forced_stop_warnings",
}
DELIVERY = "lock store_passwords supply_hosts extract_assets store_service_files"
PUBLICATION = (
    f"{DELIVERY} refuse_unplanned_risks record_discovered_volumes apply_standby apply_setups save_previous_versions "
    "upload_before_release prepare_volumes apply_password_changes plan_repeats publish_application"
)
ROLLOUT = "retry_failed_releases wait_for_services"
SUCCESS = (
    "forget_repaired_releases forced_stop_warnings retire_former_members prune verify_extensions unlock "
    "_wait_for_standby wait_for_second_copies"
)


@pytest.fixture
def actions(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace everything that the steps do on hosts, and record the calls."""
    recorder = Mock()
    for module, names in ACTIONS.items():
        for name in names.split():
            getattr(recorder, name).return_value = {}
            monkeypatch.setattr(module, name, getattr(recorder, name))

    @contextmanager
    def lock(*_: object) -> Iterator[Mock]:
        recorder.lock()
        try:
            yield Mock()
        finally:
            recorder.unlock()

    recorder.application_lock = lock
    for name in ("read_under_lock", "is_same_deploy", "application_in", "require_no_orphaned_workers"):
        monkeypatch.setattr(publication, name, Mock())
    return recorder


@pytest.fixture
def session(tmp_path: Path, actions: Mock) -> Mock:
    session = MagicMock(cluster=replace(CLUSTER, state=tmp_path), application_lock=actions.application_lock)
    session.via.return_value = session
    return session


def called(actions: Mock) -> list[str]:
    return [name for name, _, _ in actions.method_calls]


def unchanged_plan() -> ApplicationPlan:
    plan = application_plan(SERVICES, changes=())
    return replace(plan, before=plan.after)


def with_standby(plan: ApplicationPlan) -> ApplicationPlan:
    return plan.with_steps(standby.ChangeStandby(MagicMock()))


@pytest.mark.parametrize("fails", [False, True])
def test_order_of_a_deploy_that_publishes(actions: Mock, session: Mock, fails: bool) -> None:
    plan = with_standby(application_plan(SERVICES))
    actions.wait_for_services.side_effect = Exit(code=1) if fails else None
    with pytest.raises(Exit) if fails else nullcontext():
        application_flow.apply_application(session, deploy_plan(None, plan), plan, "deploy", MagicMock())
    end = "print_time_before_release forget_repaired_releases prune unlock" if fails else SUCCESS
    assert called(actions) == f"{PUBLICATION} {ROLLOUT} {end}".split()


def test_order_of_a_deploy_that_publishes_nothing(actions: Mock, session: Mock) -> None:
    plan = with_standby(unchanged_plan())
    application_flow.apply_application(session, deploy_plan(None, plan), plan, "deploy", MagicMock())
    assert called(actions) == f"{DELIVERY} apply_standby upload_before_release {ROLLOUT} {SUCCESS}".split()


def test_deploy_without_work_takes_no_lock(actions: Mock, session: Mock) -> None:
    plan = unchanged_plan()
    application_flow.apply_application(session, deploy_plan(None, plan), plan, "deploy", MagicMock(), awaited=["shop_web"])
    assert called(actions) == ["wait_for_services", "_wait_for_standby", "wait_for_second_copies"]


def test_recovery_ends_with_the_publication(actions: Mock, session: Mock) -> None:
    plan = with_standby(application_plan(SERVICES))
    application_flow.publish_stopped(session, deploy_plan(None, plan), plan, "recover", MagicMock())
    assert called(actions) == f"{PUBLICATION} unlock".split()


def test_new_image_gives_work_only_to_the_publication_and_the_wait() -> None:
    plan = application_plan(parse_application("shop", web={"image": "web:2"}), before=application_plan(SERVICES).after)
    assert {type(step): step.work(plan) for step in plan.steps if step.work(plan)} == {
        publication.Publish: Work.CHANGE | Work.WAIT,
        waiting.AwaitServices: Work.WAIT,
    }


def test_every_step_is_listed() -> None:
    assert {type(step) for step in order.EMPTY_STEPS} == set(Step.__subclasses__())
    with pytest.raises(KeyError):
        unchanged_plan().with_steps(PlannedStep())


def test_flow_imports_few_modules_and_names_no_feature() -> None:
    flow = OPERATOR / "deploy/application_flow.py"
    assert sum(isinstance(node, ast.Import | ast.ImportFrom) for node in nodes(flow)) < 20
    assert not re.findall(r"postgres|database|standby|volume|backup|handover|release", flow.read_text(), re.IGNORECASE)


def test_only_the_build_marks_services_as_resolved() -> None:
    creators = {as_resolved.__name__, ResolvedServices.__name__}
    callers = {
        str(path.relative_to(OPERATOR))
        for path in sources(OPERATOR)
        for node in nodes(path)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in creators
    }
    assert callers == {"config/model/resolved.py", "deploy/delivery/application_build.py"}
