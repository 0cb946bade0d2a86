"""bench.standby: the age of a standby's copy, its cost for writes, for a database and while idle, and its failover."""

from __future__ import annotations

import json
import re
import tempfile
import time
from pathlib import Path
from statistics import median

from fabfile.common.errors import NexusError
from fabfile.lab.compose import ORACLE_NODE
from tests.bench.harness import machine
from tests.bench.harness.measure import Progress
from tests.bench.harness.report import format_number, goal_line, table
from tests.bench.lab.replace import new_lab
from tests.bench.standby_writes import IMAGE, NOTES, SECTORS_WRITTEN, measure_writes
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.standby import DIRECTORY, SECONDS, VOLUMES, Site, uploading

_FILES, _FILE_SIZE = 100_000, 10_000
_SAMPLE_PERIOD = 30.0  # seconds, for the age and for the idle cost
_FILL = f"""
import os
for number in range({_FILES}):
    os.makedirs(directory := f"{DIRECTORY}/media/{{number // 1000}}", exist_ok=True)
    with open(f"{{directory}}/{{number}}", "wb") as file:
        file.write(os.urandom({_FILE_SIZE}))
"""
_WRITE = f"while sleep 0.1; do head -c 100000 /dev/urandom >{DIRECTORY}/media/new-$$(date +%s%N); done"
_MARIADB = """
set -e
mariadb-install-db --no-defaults --user=root --datadir={directory} >/dev/null 2>&1
mariadbd --no-defaults --user=root --datadir={directory} --socket=/run/bench.sock --skip-networking >/dev/null 2>&1 &
until mariadb-admin --socket=/run/bench.sock ping >/dev/null 2>&1; do sleep 0.2; done
mariadb-slap --socket=/run/bench.sock --concurrency=8 --number-of-queries={queries} --auto-generate-sql \
  --auto-generate-sql-load-type=write --auto-generate-sql-add-autoincrement
kill $! && wait
rm -r {directory}
"""
_QUERIES = 40_000
_NOTES = f"""
- The volume has {_FILES:,} files of {_FILE_SIZE // 1000} kB. The age is read on the standby, while the active host
  writes ten files of 100 kB per second.
- MariaDB commits single rows from eight clients, as fast as it can. The rounds alternate their order. Both hosts share one
  machine's cores and disk, so the standby's work slows down the active host.
- The idle cost is that of the agent, its programs and the receiver, on both hosts together.
- The failover runs once. The active host is the primary, and is powered off during uploads through every load balancer.
{NOTES}"""


def measure(runs: int, progress: Progress, *, clouds: bool) -> tuple[list[str], bool]:
    """Return the parts of the Markdown section, and whether all goals are met. Raises NexusError if a step fails."""
    try:
        with tempfile.TemporaryDirectory() as work, new_lab(Path(work), progress, clouds=clouds, current_caddy=True) as lab:
            active, standby = _deploy(lab, clouds=clouds)
            progress("bench.standby: measuring the age of the copy")
            ages = _measure_ages(lab, active, standby)
            progress("bench.standby: comparing writes with `standby: async`")
            write_rows, write_goals = measure_writes(Site(lab), runs, clouds=clouds)
            progress("bench.standby: measuring the idle cost")
            percent, written = _measure_idle(lab, active, standby)
            progress("bench.standby: comparing MariaDB with a plain volume")
            rates = _measure_mariadb(lab, active, 0 if clouds else runs)
            progress("bench.standby: powering off the active host")
            pause, lost = _measure_failover(lab, active, standby)
    except AssertionError as error:
        raise NexusError(f"bench.standby failed: {error}") from error
    rows = [
        ["age of the copy", "seconds, median", format_number(median(ages))],
        ["age of the copy", "seconds, maximum", format_number(max(ages))],
        ["idle", "percent of a core", format_number(percent)],
        ["idle", "bytes written", str(written)],
        ["failover", "pause, seconds", format_number(pause)],
        ["failover", "acknowledged writes that are lost", str(lost)],
        *write_rows,
    ]
    for number, (plain, with_standby) in enumerate(rates, 1):
        label = f"round {number}: {with_standby:.0f} and {plain:.0f} commits per s"
        rows.append(["MariaDB, standby and plain", label, format_number(with_standby / plain)])
    pause_goal = 60 if clouds else 45
    goals = [
        goal_line("the pause of a failover, in seconds", pause_goal, pause, more_is_better=False),
        goal_line("the copy's maximum age, in seconds", 10, max(ages), more_is_better=False),
        goal_line("the idle cost, in percent of a core", 1, percent, more_is_better=False),
        goal_line("the bytes written while idle", 0, written, more_is_better=False),
        goal_line("the acknowledged writes that the failover loses", 0, lost, more_is_better=False),
        *write_goals,
    ]
    parts = [f"{machine.size()}.\n", table(("what", "measure", "result"), rows), "".join(f"{g.rstrip()}\n" for g in goals)]
    return [*parts, _NOTES], not any("MISSED" in goal for goal in goals)


def _deploy(lab: Lab, *, clouds: bool) -> tuple[str, str]:
    """Deploy the site, and return the active host and the standby. With clouds, they are in different ones."""
    site = Site(lab)
    site.use_three_servers(("w1", ORACLE_NODE, "w2") if clouds else ("m1", "w1", "w2"))
    if clouds:
        # This host has Oracle Cloud's iptables rules, which the deploy otherwise refuses to work beside.
        inventory = json.loads(lab.inventory.read_text())
        inventory["hosts"][ORACLE_NODE]["firewall_coexist"] = True
        lab.inventory.write_text(json.dumps(inventory))
    site.configure()
    lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=2 * SECONDS)
    standby = site.standby()
    return standby["active"], standby["host"]


def _read_age(lab: Lab, standby: str) -> float:
    return float(time.time() - json.loads(lab.run(standby, f"cat {IMAGE}/mnt/state.json"))["copy"]["at"])


def _measure_ages(lab: Lab, active: str, standby: str) -> list[float]:
    lab.run(active, "python3 -", stdin=_FILL)
    filled_at, ages = time.monotonic(), []
    lab.run(active, f"systemd-run --unit bench-writer sh -c '{_WRITE}'")
    try:
        eventually(lambda: _read_age(lab, standby) < min(5, time.monotonic() - filled_at), 4 * SECONDS)
        deadline = time.monotonic() + _SAMPLE_PERIOD
        while time.monotonic() < deadline:
            ages.append(_read_age(lab, standby))
            time.sleep(0.2)
    finally:
        lab.run(active, "systemctl stop bench-writer")
    return ages


def _read_counters(lab: Lab, hosts: tuple[str, str]) -> tuple[float, int]:
    """Return the CPU seconds of the standby's processes with their children, and the bytes written to the images."""
    ticks = "awk '{ sum += $14 + $15 + $16 + $17 } END { print sum }'"
    processes = f"for pid in $(pgrep -f 'pyz (standby-agen[t]|receive-standb[y])'); do cat /proc/$pid/stat; done | {ticks}"
    return sum(int(lab.run(h, processes)) for h in hosts) / 100, 512 * sum(int(lab.run(h, SECTORS_WRITTEN)) for h in hosts)


def _measure_idle(lab: Lab, active: str, standby: str) -> tuple[float, int]:
    pair = active, standby
    eventually(lambda: _read_age(lab, standby) > 40, SECONDS)  # btrfs frees deleted snapshots within 30 s
    before = _read_counters(lab, pair)
    time.sleep(_SAMPLE_PERIOD)
    after = _read_counters(lab, pair)
    return 100 * (after[0] - before[0]) / _SAMPLE_PERIOD, after[1] - before[1]


def _measure_mariadb(lab: Lab, host: str, runs: int) -> list[tuple[float, float]]:
    """Return the commits per second of each round, in a plain directory and in a standby volume."""

    def rate(directory: str) -> float:
        output = lab.run(host, _MARIADB.format(directory=directory, queries=_QUERIES))
        return _QUERIES / float(re.findall(r"Average number of seconds to run all queries: ([\d.]+)", output)[0])

    if runs:
        lab.run(host, "apt-get update -qq && apt-get install -qq --no-install-recommends mariadb-server </dev/null")
    directories, rounds = (f"{DIRECTORY}/plain", f"{DIRECTORY}/thumbs/mariadb"), []
    for number in range(runs):
        rates = {directory: rate(directory) for directory in (directories[::-1] if number % 2 else directories)}
        rounds.append((rates[directories[0]], rates[directories[1]]))
    return rounds


def _measure_failover(lab: Lab, active: str, standby: str) -> tuple[float, int]:
    """Return the pause of the uploads in seconds, and the number of acknowledged ones that are lost."""
    site = Site(lab)
    lab.inv("host.promote", active, "--yes")  # it may be the primary already
    with uploading() as uploads:
        eventually(lambda: site.standby()["can_take_over"] and _read_age(lab, standby) < 5, SECONDS)
        Postgres(lab).power.power_off(active)
        lab.eventually(standby, "systemctl is-active nexus-svc-web", SECONDS)
    return uploads.longest_pause, len(uploads.acknowledged.keys() - site.stored(standby, *VOLUMES))
