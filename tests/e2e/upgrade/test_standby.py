"""Standby volumes of the previous release stay in use during the upgrade, and fail over after it."""

from __future__ import annotations

import json
from pathlib import Path

from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.standby import CLOCK, SECONDS, Site, uploading
from tests.e2e.upgrade.test_from_release import PREVIOUS
from tests.support.toolkit_releases import checked_out


def test_upgrade_restarts_no_service_and_the_standby_takes_over_afterwards(fresh_lab: Lab, tmp_path: Path) -> None:
    lab, site = fresh_lab, Site(fresh_lab)
    site.use_three_servers()
    site.configure(clock=CLOCK)
    site.build_demo_image()
    with checked_out(PREVIOUS, tmp_path / "previous") as previous:
        lab.deploy_from(previous)

        def can_take_over() -> bool:
            status, _ = json.JSONDecoder().raw_decode(lab.inv_from(previous, "status", "--json"))
            return any(standby["can_take_over"] for standby in status["standbys"])

        eventually(can_take_over, SECONDS)
    before = site.processes("web", "clock")
    assert len(before) == 2

    with uploading() as uploads:
        lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=3 * SECONDS)
        active, standby, _ = site.hosts_in_sync()
    assert (site.processes("web", "clock"), uploads.failed) == (before, [])

    assert site.standby()["protects_writes"]
    with uploading() as later, Postgres(lab).powered_off(active):
        eventually(lambda: [host for host, _ in site.processes("web", "clock")] == [standby] * 2, SECONDS)
    assert site.hosts_in_sync()[:2] == (standby, active)
    assert site.missing(uploads) == site.missing(later) == set()
