"""The operator accepts each data risk by its ID."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.service import Services
from fabfile.deploy.data_risks import host_rollback_risks, refuse_unplanned_risks
from fabfile.deploy.plan.diff import diff_host
from fabfile.session.consul_client.kv import KvStore
from fabfile.storage.volumes.risk_review import accept_risks, show_risks
from fabfile.storage.volumes.risks import DataRisk, RiskKind
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, desired_manifest, facts_for
from tests.support.samples.plans import application_plan, deploy_plan
from tests.unit.deploy.desired.test_backups import CONTEXT

RISKS = [DataRisk(RiskKind.REMOVE, (name,), "") for name in "ab"]
Keyboard = Callable[[bytes], int]


@pytest.fixture
def type_in(monkeypatch: pytest.MonkeyPatch) -> Iterator[Keyboard]:
    keyboard, terminal = os.openpty()
    with os.fdopen(terminal) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        yield lambda text: os.write(keyboard, text)
    os.close(keyboard)


@pytest.mark.parametrize("yes", [True, False])
def test_every_risk_must_be_named(yes: bool) -> None:
    with refused(Refusal.DATA_AT_RISK, naming="remove:b") as error:
        accept_risks(RISKS, ["remove:a"], yes=yes)
    accept_risks(RISKS, error.value.hint.split()[-1].split(","), yes=yes)


@pytest.mark.parametrize("name", ["all", "remove", "remove:c"])
def test_unknown_id_is_an_error(name: str) -> None:
    with pytest.raises(InputError):
        accept_risks(RISKS, ["remove:a", "remove:b", name], yes=True)


def test_prompt_requires_each_id(type_in: Keyboard) -> None:
    type_in(b"remove:a\nremove:b\nremove:a\ny\n")
    accept_risks(RISKS, [], yes=False)
    with refused(Refusal.NOT_CONFIRMED):
        accept_risks(RISKS, [], yes=False)


@pytest.mark.parametrize(("named", "yes"), [(None, False), ([], True)])
def test_no_prompt_with_yes_or_in_other_commands(type_in: Keyboard, named: list[str] | None, yes: bool) -> None:
    type_in(b"remove:a\nremove:b\n")
    with refused(Refusal.DATA_AT_RISK):
        accept_risks(RISKS, named, yes=yes)


def test_nothing_is_published_unchecked() -> None:
    with refused(Refusal.NO_LEADER):
        refuse_unplanned_risks(KvStore([]), deploy_plan(application=application_plan(Services())))


@pytest.mark.parametrize("host", ["m1", "w1", "lb1"])
def test_host_rollback_that_ends_backups_is_a_risk(host: str) -> None:
    on, off = desired_manifest(host, context=CONTEXT), desired_manifest(host, context=replace(CONTEXT, cluster=CLUSTER))
    assert [risk.id for risk in host_rollback_risks([diff_host(host, off, facts_for(on))])] == [f"backup-host:{host}"]
    assert not list(host_rollback_risks(diff_host(host, on, facts_for(current)) for current in (on, off)))


def test_command_in_a_hint_is_not_split(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "80")
    show_risks([replace(RISKS[0], hint="to keep its data and backups, first run: inv volume.rename data calendars")])
    assert "volume.rename data calendars" in capsys.readouterr().out
