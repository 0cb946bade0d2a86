"""The commands to time, each with the same job by hand. They run in this order, and a round ends as it began."""

from __future__ import annotations

import re
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Case:
    """One command.

    Attributes:
        by_hand: A script that runs over one SSH connection to a worker. It uses a plain unit and a plain restic repository.
        is_about_one_service: Whether its time should be independent of the cluster's size.
        project: The directory in which the command runs.
    """

    command: str
    by_hand: str
    is_about_one_service: bool = False
    project: str = "demo"

    @property
    def name(self) -> str:
        return re.sub(" --(yes|accept-risk|file).*", "", self.command) + (
            " (new application)" if self.project != "demo" else ""
        )


# The by-hand scripts run in a directory that this one prepares.
SET_UP = """
mkdir -p data && printf x >data/index.html && restic init -q && restic backup -q data
printf '[Service]\\nExecStart=/bin/busybox httpd -f -p 127.0.0.1:8999 -h %s/data\\n' "$PWD" \\
  >/run/systemd/system/by-hand.service
systemctl daemon-reload && systemctl restart by-hand
"""
_STOP, _START = "systemctl stop by-hand", "systemctl start by-hand; until curl -sf 127.0.0.1:8999; do sleep 0.05; done"
_UNITS = "systemctl list-units 'nexus-*'"
_RESTART = f"{_STOP}; {_START}"
_MOVE = f"{_STOP}; mkdir new; tar -cC data . | tar -xC new; diff -r data new; rm -r data; mv new data; {_START}"

CASES = (
    Case("status", f"{_UNITS}; df; free"),
    Case("service.list", _UNITS),
    Case("app.list", _UNITS),
    Case("events", "journalctl -n 50 -u nexus-worker"),
    Case("audit", "journalctl -n 50 -t nexus-audit"),
    Case("doctor", f"{_UNITS}; df; free; nft list ruleset; wg; docker info; journalctl -p err --since -1h"),
    Case("verify", f"{_UNITS}; curl -s 127.0.0.1:8999; journalctl -p err --since -1h"),
    Case("plan", "find /etc/nexus /usr/local/lib/nexus -type f -exec sha256sum {} +"),
    Case("deploy --yes", "find /etc/nexus /usr/local/lib/nexus -type f -exec sha256sum {} +"),
    Case("logs hello", "journalctl -n 100 -u 'nexus-svc-hello*'", True),
    Case("requests hello", "journalctl -n 100 -u 'nexus-svc-hello*'", True),
    Case("service.exec store -- true", "true", True),
    Case("service.restart store --yes", _RESTART, True),
    Case("service.stop store --yes", _STOP, True),
    Case("service.start store", _START, True),
    Case("service.scale hello 3 --yes", _RESTART, True),
    Case("service.scale hello 2 --yes", _RESTART, True),
    Case("secrets.set KEY --file ../secret --yes", "echo x >secret; sync secret", True),
    Case("volume.list", "du -s /var/lib/nexus-volumes/* data; df"),
    Case("volume.backup data --yes", f"{_STOP}; restic backup -q data; {_START}", True),
    Case("volume.backups data", "restic snapshots", True),
    Case(
        "volume.restore data --yes", f"restic restore -q latest -t new; {_STOP}; rm -r data; mv new/data .; {_START}", True
    ),
    Case("volume.move data w2 --yes", f"rm -rf new; {_MOVE}", True),
    Case("volume.move data w1 --yes", _MOVE, True),
    Case("service.deploy --yes", f"systemctl daemon-reload; {_RESTART}", project="small"),
    Case("app.remove small --volumes --accept-risk remove:small_s0 --yes", f"{_STOP}; systemctl daemon-reload; {_START}"),
    Case("snapshot.save ../snapshot", "tar -cz /etc/nexus | sha256sum"),
    Case("host.drain w2 --yes --allow-downtime", _RESTART),  # on the large cluster, it has volumes
    Case("host.undrain w2", "true"),
    Case("add-worker SPARE --yes", f"cp /usr/local/bin/consul .; systemctl daemon-reload; {_RESTART}"),
    Case("host.remove w3 --yes", f"rm -f consul; systemctl daemon-reload; {_RESTART}"),
)
