"""Tests for the hook, with real commands."""

from __future__ import annotations

import fcntl
import json
from dataclasses import replace
from pathlib import Path

import pytest

from nexus_agents.protocol.dns import DnsProvider, DnsSettings, RecordState
from nexus_agents.records.hook import HookPublisher, run_hook
from nexus_agents.records.publisher import ProviderError, Targets

from .conftest import APP, ONE, TWO

pytestmark = pytest.mark.linux
TARGETS = Targets(records={APP: (ONE,), "old.shop.test": ()}, addresses=(ONE, TWO), active="b1")


def hook(script: str) -> DnsSettings:
    return DnsSettings(provider=DnsProvider.HOOK, owner="prod", secret="s3cret", command=("sh", "-c", script))


def test_input(tmp_path: Path) -> None:
    run_hook(hook(f"cd {tmp_path}; cat >stdin; env | sed -n s/^NEXUS_DNS_//p >env"), TARGETS, 7)
    assert json.loads((tmp_path / "stdin").read_text()) == {"records": {APP: [ONE]}, "removed": ["old.shop.test"]}
    expected = [f"ADDRESSES={ONE} {TWO}", f"DOMAINS={APP}", "EPOCH=7", "HOST=b1", "SECRET=s3cret", "TTL=30"]
    assert sorted((tmp_path / "env").read_text().splitlines()) == expected


def test_failure_hides_the_secret_and_is_retried_until_it_succeeds(tmp_path: Path) -> None:
    at, settings = 0.0, hook(f'echo "bad token $NEXUS_DNS_SECRET" >&2; test -e {tmp_path}/fixed')
    publisher = HookPublisher(settings, epoch=1, is_primary=lambda: True, clock=lambda: at)
    assert publisher.publish(TARGETS)[APP].detail.endswith("bad token ***")
    assert publisher.publish(TARGETS) == {}
    (tmp_path / "fixed").touch()
    at = 1.0
    assert publisher.publish(TARGETS)[APP].state is RecordState.SYNCED
    at = 50.0
    assert publisher.publish(replace(TARGETS, records={APP: (ONE,)})) == {}


def test_new_primary_repeats_it_once_to_undo_a_late_run_of_its_predecessor() -> None:
    at, runs = 0, []
    publisher = HookPublisher(hook("true"), epoch=2, is_primary=lambda: True, clock=lambda: at)
    for at in range(0, 1000, 10):
        if publisher.publish(Targets(records={APP: (ONE,)})):
            runs.append(at)
    assert runs == [0, 60]


def test_former_primary_does_not_run_it() -> None:
    assert HookPublisher(hook("true"), epoch=1, is_primary=lambda: False).publish(TARGETS) == {}


def test_missing_program_is_reported() -> None:
    with pytest.raises(ProviderError, match="/missing"):
        run_hook(replace(hook(""), command=("/missing",)), TARGETS, 1)


def test_timeout_also_kills_children(tmp_path: Path) -> None:
    with pytest.raises(ProviderError, match="timed out"):
        run_hook(hook(f"cd {tmp_path}; flock lock sh -c 'sleep 20; touch late' & wait"), TARGETS, 1, timeout=0.3)
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # waits until the child has exited
    assert not (tmp_path / "late").exists()
