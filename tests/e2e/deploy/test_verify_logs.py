"""The log check of `inv verify`, against real journals."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator

import pytest

from fabfile.session.workspace.state import StateDirectory
from tests.e2e.support.lab import UNWRAPPED, Lab, eventually

# Writes a line to a unit's journal by joining the unit's cgroup.
WRITE_LOG = """
set -eu
group=$(systemctl show -p ControlGroup --value "$1")
for tree in /sys/fs/cgroup /sys/fs/cgroup/systemd /sys/fs/cgroup/unified; do  # cgroup v2, v1 and hybrid
  [ ! -e "$tree$group/cgroup.procs" ] || echo $$ >"$tree$group/cgroup.procs"
done
# journald can look up a line's unit only while the writing process is alive.
systemd-cat sh -c 'printf "%s\\n" "$1"; sleep 0.5' sh "$2"
"""
CADDY_RELOAD_LINE = '{"level":"error","logger":"http","msg":"server shutdown","error":"context canceled"}'


def write_log(lab: Lab, host: str, unit: str, line: str) -> None:
    lab.run(host, f"sh -s -- {unit} '{line}'", stdin=WRITE_LOG)


@pytest.fixture(autouse=True)
def _discard_injected_errors(lab: Lab) -> Iterator[None]:
    """`verify` reports recent errors unless a deploy followed, so later tests would see the injected ones."""
    yield
    StateDirectory(lab.state).save_verified_at(time.time())


def test_verify_ignores_routine_log_lines_and_warns_about_others(lab: Lab) -> None:
    """Caddy's reload message is harmless. Consul's errors are counted from a baseline, as other tests may leave some."""
    write_log(lab, "lb1", "caddy.service", CADDY_RELOAD_LINE)
    line = logs_line(lab)
    assert "lb1 caddy" not in line
    before = error_count(line)
    for _ in range(2):
        write_log(lab, "w1", "consul.service", "[ERROR] agent: made up")
    eventually(lambda: error_count(logs_line(lab)) >= before + 2, describe=lambda: logs_line(lab))
    after = logs_line(lab)
    assert after.startswith("WARN")
    assert error_count(after) == before + 2


def logs_line(lab: Lab) -> str:
    """Return the line of verify's output for the log check."""
    (line,) = (text for text in lab.inv_ok("verify", env=UNWRAPPED).splitlines() if "errors in the units' logs" in text)
    return line


def error_count(line: str) -> int:
    """Return the number of errors that the line reports for Consul on w1."""
    match = re.search(r"w1 consul (\d+)", line)
    return int(match[1]) if match else 0
