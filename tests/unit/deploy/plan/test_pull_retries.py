"""A deploy repeats failed pulls at once, because the user may have pushed the image or fixed the login."""

from __future__ import annotations

import pytest

from fabfile.config.model.service import Published
from fabfile.deploy.delivery.planner import plan_delivery
from fabfile.session.context import Session
from tests.support.samples.cluster import CLUSTER, bare_facts
from tests.support.samples.plans import application_plan, parse_application


@pytest.mark.parametrize(("waiting", "has_work"), [("shop", True), ("blog", False)])
def test_unchanged_deploy_has_work_while_its_application_waits_for_a_pull(waiting: str, has_work: bool) -> None:
    facts = {"w1": bare_facts(has_pull_backoff=True, failing_pulls=frozenset({waiting}))}
    plan = application_plan(parse_application("shop", web={"image": "web:1"}), facts=facts, changes=())
    assert (plan.has_changes, plan.has_work) == (False, has_work)


def test_only_selected_hosts_with_a_back_off_are_contacted() -> None:
    facts = {"w1": bare_facts(has_pull_backoff=True), "w2": bare_facts(has_pull_backoff=True), "m1": bare_facts()}
    assert plan_delivery(Session(CLUSTER), ["w1", "m1"], facts, Published()).pull_retries == ("w1",)
