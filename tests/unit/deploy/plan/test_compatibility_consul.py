"""Tests for Consul upgrade paths: at most two minor versions at a time, and no downgrades."""

from __future__ import annotations

import pytest

from fabfile.common.refusals import Refusal
from fabfile.deploy.plan.compatibility import check_upgrade_path, upgrade_steps
from fabfile.session.artifacts.binaries import load_pins
from tests.support.refusals import refused

RELEASED = load_pins("consul").all_versions


@pytest.mark.parametrize(
    ("running", "desired"),
    [
        ("1.22.7", "1.22.7"),
        ("1.21.5", "1.22.7"),
        ("1.20.6", "1.22.0"),
        ("1.8.7", "1.10.12"),
        ("1.21.5", "2.0.2"),
        ("1.22.7", "2.0.2"),
        ("1.22.6", "1.22.7"),
    ],
)
def test_supported_upgrade_is_accepted(running: str, desired: str) -> None:
    check_upgrade_path([running], desired, RELEASED)


def test_upgrade_steps_use_newest_pinned_releases() -> None:
    assert upgrade_steps("1.17.3", "1.22.7", RELEASED) == ("1.19.2", "1.21.5", "1.22.7")
    assert upgrade_steps("1.20.6", "2.0.2", RELEASED) == ("1.22.7", "2.0.2")
    unpinned = ("1.10.12", "1.12.9", "1.14.11", "1.16.6")
    assert upgrade_steps("1.8.7", "1.22.7", RELEASED) == (*unpinned, "1.18.2", "1.20.6", "1.22.7")


def test_too_large_upgrade_is_refused_with_first_step() -> None:
    with refused(Refusal.CONSUL_UPGRADE_TOO_LARGE, naming="1.17.3 → 1.19.2 → 1.21.5 → 1.22.7") as caught:
        check_upgrade_path(["1.17.3", "1.17.3"], "1.22.7", RELEASED)
    assert caught.value.hint == "first: inv upgrade consul 1.19.2"
    with refused(Refusal.CONSUL_UPGRADE_TOO_LARGE) as caught:
        check_upgrade_path(["1.8.7"], "1.22.7", RELEASED)
    assert caught.value.hint == "first: inv upgrade consul 1.10.12 --checksum FILE"


def test_server_downgrade_is_refused() -> None:
    """This also applies during an unfinished upgrade, which can only be completed."""
    with refused(Refusal.CONSUL_DOWNGRADE, naming="1.21.5") as caught:
        check_upgrade_path(["1.22.7"], "1.21.5", RELEASED)
    assert "snapshot" in caught.value.hint
    with refused(Refusal.CONSUL_DOWNGRADE) as caught:
        check_upgrade_path(["1.20.6", "1.22.7"], "1.20.6", RELEASED)
    assert caught.value.hint.endswith("inv upgrade consul 1.22.7")
    check_upgrade_path(["1.20.6", "1.22.7"], "1.22.7", RELEASED)
