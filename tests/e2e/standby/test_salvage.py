"""The files that a takeover leaves behind are reported until `volume.salvage` has copied them back."""

from __future__ import annotations

from nexus_agents.protocol.standby import STANDBY_PORT
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.standby import DIRECTORY, SECONDS, Site

MEDIA = f"{DIRECTORY}/media"
# Only transfers have large packets, so the lease continues, and the standby may still take over. The power-off ends it.
_DROP_TRANSFERS = f"""table inet test {{ chain output {{
    type filter hook output priority -300; oifname nexus-wg tcp dport {STANDBY_PORT} meta length > 1000 drop;
}}
}}
"""


def test_files_that_the_standby_never_received_are_reported_and_salvaged_once(fresh_lab: Lab) -> None:
    lab, site = fresh_lab, Site(fresh_lab)
    site.use_three_servers()
    site.configure()
    lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=SECONDS)
    active, standby, _ = site.hosts_in_sync()
    lab.inv("host.promote", standby, "--yes")
    write = f"for n in 1 2; do head -c 100000 /dev/urandom >{MEDIA}/$n.upload; done && sync -f {MEDIA}/"
    lab.run(active, f"nft -f - && {write}", stdin=_DROP_TRANSFERS)
    with Postgres(lab).powered_off(active):
        lab.eventually(standby, "systemctl is-active nexus-svc-web", SECONDS)
    eventually(lambda: site.standby()["stranded"], SECONDS, site.standby)
    assert site.stored(standby, "media") == set()
    assert any("has 2 files that media lacks" in problem for problem in lab.status()["problems"])
    assert "volume.salvage media" in lab.inv("doctor").stdout

    lab.inv_ok("volume.salvage", "media", "--yes", timeout=SECONDS)
    assert site.stored(standby, "media") == {1, 2}
    lab.run(standby, f"rm {MEDIA}/1.upload")
    lab.inv_ok("volume.salvage", "media", "--yes")
    assert site.stored(standby, "media") == {2}
    eventually(lambda: not site.standby()["stranded"], SECONDS, site.standby)
