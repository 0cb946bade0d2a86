"""bench.postgres: the pauses in writes to a replicated database, its throughput, its memory and its restores."""

from __future__ import annotations

import json
import os
import re
import shlex
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import Enum
from itertools import product
from pathlib import Path
from secrets import token_hex
from statistics import median
from typing import Any

import yaml

from fabfile.common.errors import InputError, NexusError
from fabfile.lab import engine, nodes
from fabfile.lab.compose import ORACLE_NODE
from fabfile.session.facts.paths import RESTIC_BINARY
from tests.bench.harness import machine, tools
from tests.bench.harness.measure import Progress
from tests.bench.harness.report import format_number, goal_line, table
from tests.bench.lab.replace import new_lab
from tests.e2e.support.lab import Lab, eventually, remove_volumes
from tests.e2e.support.postgres import CLIENT, DB, SECONDS, WORKERS, Postgres, Writer
from tests.e2e.support.postgres_faults import processes
from tests.support.markdown import DOCS_DIR, code_blocks

_CLOUD_WORKERS = ("w1", "m2", "w2")
# One thread would connect its clients in turn, which takes most of a run between clouds.
_WORKLOADS = {"read, 1 client": "-S -c 1", "write, 1 client": "-N -c 1", "write, 8 clients": "-N -c 8 -j 8"}
_PROGRAMS = {"postgres": "PostgreSQL", "patroni": "Patroni", "etcd": "etcd", "python3": "supervisor", "haproxy": "proxy"}
_REPOSITORY, _MANUAL_DIRECTORY = "/srv/bench-backups", "/srv/bench-manual"
_SCALE_PER_GB = 64  # of pgbench
_RESTORE_TIMEOUT = 7200  # seconds
_NOTES = """
- Each worker that stays up has a client that commits ten rows per second through `db:5432`. A *pause* is the longest time
  for which one of them got no acknowledgement, until all members were ready again. Goals apply to the slowest run.
- A lost host is powered off, which in the lab keeps its page cache. The lost standby is the synchronous one.
- pgbench runs `select-only` and `simple-update` at scale 2. The plain server has the same image, runs on the leader's host
  and has no proxy. All hosts share one machine's cores and disk, so the standbys' work slows down the leader.
- Memory is the proportional set size after pgbench, with PostgreSQL's default settings.
- Backups are measured on a single server with a repository on its own host. Eight clients write for 30 times the duration of
  the other runs, which is one upload interval by default. Base backups are not in that time. pgbench's data compresses well.
- Each restore runs once, and replays the log of those writes. *By hand* is the script of the point-in-time guide, on a local
  copy of the repository. It ends when the server accepts connections, and `volume.restore` when the service is ready.
"""


class Event(Enum):
    """A cause of a pause, with its goals in seconds for the flat lab and the clouds lab."""

    LEADER_LOST = ("the leader's host is lost", 30, 45)
    STANDBY_LOST = ("a standby's host is lost", 10, 10)
    UPDATE = ("all members are updated", 5, 10)
    REBOOT = ("the leader's host is rebooted", 5, 10)


@dataclass(frozen=True, slots=True)
class Pause:
    """One run of an event, with the numbers of acknowledged and of missing rows."""

    seconds: float
    rows: int
    missing: int


@dataclass
class Results:
    """What has been measured so far. `save` gets the parts of the Markdown section after every step."""

    setup: str
    clouds: bool
    progress: Progress
    save: Callable[[list[str]], None]
    pauses: dict[Event, list[Pause]] = field(default_factory=dict)
    throughput: list[list[str]] = field(default_factory=list)
    memory: list[list[str]] = field(default_factory=list)
    write_rates: list[tuple[float, float]] = field(default_factory=list)  # per second, without and with continuous backups
    restores: dict[str, float] = field(default_factory=dict)  # seconds, by method
    failures: list[str] = field(default_factory=list)
    is_finished: bool = False

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Record a failure of the block instead of raising it, so that the other steps still run."""
        self.progress(f"bench.postgres: {name}")
        try:
            yield
        except Exception:
            self.failures.append(name)
            self.progress(traceback.format_exc())
        self.save(self.render()[0])

    def render(self) -> tuple[list[str], bool]:
        """Return the parts of the Markdown section, and whether every step succeeded and all goals are met."""
        pauses, goals_met = render_pauses(self.pauses, clouds=self.clouds) if self.pauses else ([], False)
        gaps = "".join(f"- FAILED: {name}\n" for name in self.failures)
        gaps += "" if self.is_finished else "- INCOMPLETE: the run has not finished\n"
        throughput = table(("pgbench", "from", "plain, per s", "three members, per s", "ratio"), self.throughput)
        memory = table(("memory in MB", "host", *_PROGRAMS.values(), "total"), self.memory)
        backups, backup_goals_met = render_backups(self.write_rates, self.restores)
        parts = (self.setup, gaps, *pauses, throughput, memory, *backups, _NOTES)
        return list(filter(None, parts)), goals_met and backup_goals_met and not gaps


def measure(
    runs: int,
    seconds: int,
    progress: Progress,
    *,
    gigabytes: int,
    clouds: bool,
    reuse: Path | None,
    save: Callable[[list[str]], None],
) -> tuple[list[str], bool]:
    """Return the result of `Results.render`. Raises NexusError if the cluster cannot be deployed.

    Args:
        seconds: The duration of each run of pgbench.
        gigabytes: The size of the database that is backed up and restored.
        reuse: The hosts.yml of a running cluster of this benchmark or of a `postgres` part. None replaces the lab.
    """
    setup = f"{machine.size()}. PostgreSQL {DB['postgres']}. Rounds: {runs}, with {seconds} s for each run of pgbench.\n"
    setup += f"The database that is backed up and restored has {gigabytes} GB.\n"
    results = Results(setup, clouds, progress, save)
    try:
        with _cluster(progress, clouds, reuse) as database:
            with results.step("comparing with a plain server"):
                compare_throughput(database, runs, seconds, results)
            with results.step("measuring memory"):
                results.memory = measure_memory(database)
            with results.step("measuring pauses"):
                measure_pauses(database, runs, results)
            with results.step("measuring continuous backups"):
                measure_backups(database, gigabytes, runs, 30 * seconds, results)
                results.is_finished = True
    except AssertionError as error:
        raise NexusError(f"bench.postgres failed: {error}") from error
    return results.render()


def render_pauses(pauses: Mapping[Event, Sequence[Pause]], *, clouds: bool) -> tuple[list[str], bool]:
    """Return the table and the list of goals, and whether all goals are met."""
    every = [run for runs in pauses.values() for run in runs]
    total, missing = sum(run.rows for run in every), sum(run.missing for run in every)
    goals: list[tuple[str, float, float]] = [(f"none of {total} acknowledged rows is missing", 0, missing)]
    rows = []
    for event, runs in pauses.items():
        title, flat_limit, clouds_limit = event.value
        limit, times = clouds_limit if clouds else flat_limit, [run.seconds for run in runs]
        rows.append([title, f"{limit} s", *(format_number(summary(times)) for summary in (median, min, max))])
        goals.append((f"a pause of at most {limit} s when {title}", limit, max(times)))
    lines = "".join(goal_line(*goal, more_is_better=False) for goal in goals)
    goals_met = all(value <= limit for _, limit, value in goals)
    return [table(("pause in writes when", "goal", "median s", "min", "max"), rows), lines], goals_met


def render_backups(write_rates: Sequence[tuple[float, float]], restores: Mapping[str, float]) -> tuple[list[str], bool]:
    """Return the tables and the goals for what `Results` has so far, and whether those goals are met."""
    parts, goals = [], ""
    if write_rates:
        row = [format_number(median(column)) for column in zip(*write_rates, strict=True)]
        parts.append(table(("writes per s, dumps only", "with continuous backups"), [row]))
    kept = median(continuous / plain for plain, continuous in write_rates) if write_rates else None
    slowdown = restores["--at TIME"] / restores["by hand"] if "--at TIME" in restores else None
    if restores:
        parts.append(table(("restore", "s"), [[method, format_number(value)] for method, value in restores.items()]))
    if kept is not None:
        goals += goal_line("writes keep 0.9 of their rate with continuous backups", 0.9, kept)
    if slowdown is not None:
        goals += goal_line("a restore takes at most 1.5 times as long as by hand", 1.5, slowdown, more_is_better=False)
    return [*parts, goals], (kept is None or kept >= 0.9) and (slowdown is None or slowdown <= 1.5)


@contextmanager
def _cluster(progress: Progress, clouds: bool, reuse: Path | None) -> Iterator[Postgres]:
    workers = _CLOUD_WORKERS if clouds else WORKERS
    if reuse and clouds != nodes.has_clouds():
        raise InputError(["--clouds: does not match the running lab"], "omit --inventory to replace the lab")
    os.environ.update(engine.docker_environment(nodes.STATE_DIRECTORY) if reuse else {})
    work = tools.WORK / "postgres"
    with nullcontext(Lab(reuse, verbose=False)) if reuse else new_lab(work, progress, clouds=clouds) as lab:
        if clouds and not reuse:
            lab.inventory.write_text(with_one_worker_per_cloud(lab.inventory.read_text()))
        database = Postgres(lab, workers)
        database.provide_images()
        database.configure()
        progress(f"bench.postgres: deploying {lab.inventory}")
        lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=6 * SECONDS)
        yield database


def with_one_worker_per_cloud(text: str) -> str:
    """Adapt the text of the lab's hosts.yml to the clouds lab."""
    inventory = yaml.safe_load(text)
    hosts = inventory["hosts"]
    hosts["m1"]["roles"].remove("worker")
    hosts["m2"]["roles"].append("worker")
    hosts[ORACLE_NODE]["firewall_coexist"] = True
    return yaml.safe_dump(inventory, sort_keys=False)


def measure_pauses(database: Postgres, runs: int, results: Results) -> None:
    """Cause each event `runs` times. Raises AssertionError if the database does not recover from one."""
    for number, event in product(range(runs), Event):
        database.wait_converged()
        with results.step(f"round {number + 1}: {event.value[0]}"):
            pause = _measure_pause(database, event, number)
            results.pauses.setdefault(event, []).append(pause)
            results.progress(f"  a pause of {pause.seconds:.1f} s; {pause.missing} of {pause.rows} rows are missing")


def _measure_pause(database: Postgres, event: Event, number: int) -> Pause:
    leader, standby, _ = database.nodes_by_role()
    target = {Event.STANDBY_LOST: standby, Event.UPDATE: ""}.get(event, leader)
    with ExitStack() as stack:
        writers = [stack.enter_context(Writer(database, [node])) for node in database.workers if node != target]

        def await_writes() -> None:
            for writer in writers:
                writer.wait_for_rows()

        started = time.monotonic()
        if event is Event.UPDATE:
            settings = {"version": DB["postgres"], "parameters": {"work_mem": f"{5 + number}MB"}}
            database.deploy(db={**DB, "postgres": settings})
        elif event is Event.REBOOT:
            stack.callback(database.lab.inv, "host.undrain", target)  # a failed reboot leaves it drained
            database.lab.inv_ok("host.reboot", target, "--yes", timeout=2 * SECONDS)
        else:
            try:
                database.power.power_off(target)
                await_writes()
            finally:
                database.power.start(target)  # `power_on` allows a busy machine too little time for the boot
        database.wait_ready()
        await_writes()
    pause = max(writer.longest_pause(started) for writer in writers)
    return Pause(pause, sum(len(w.acknowledged) for w in writers), sum(len(w.missing()) for w in writers))


def compare_throughput(database: Postgres, runs: int, seconds: int, results: Results) -> None:
    """Measure pgbench's transactions per second, alternating between a plain server and the three members."""
    leader = database.leader()
    with _pgbench_databases(database, leader) as clients:
        places = {"the leader's host": leader, "the synchronous standby's host": database.nodes_by_role()[1]}
        for (place, node), (workload, options) in product(places.items(), _WORKLOADS.items()):
            with results.step(f"pgbench from {place}: {workload}"):
                rounds = [[_rate(database, node, c, f"{options} -T {seconds}") for c in clients] for _ in range(runs)]
                assert database.leader() == leader, "the leader changed during pgbench"
                columns = (*zip(*rounds, strict=True), [replicated / plain for plain, replicated in rounds])
                results.throughput.append([workload, place, *(format_number(median(column)) for column in columns)])


@contextmanager
def _pgbench_databases(database: Postgres, node: str) -> Iterator[tuple[str, str]]:
    """Add a plain server on the node, and fill both databases. Yields the client service of the plain one, and of `db`."""
    volume = {"source": "plain-data", "target": "/var/lib/postgresql/data", "backup": False}
    plain = {"postgres": DB["postgres"], "labels": {"host": node}, "volumes": [volume]}
    try:
        database.deploy(plain=plain, baseline={**CLIENT, "database": "plain"})
        for client in ("baseline", "client"):
            _pgbench(database, node, client, "--initialize --init-steps dtGvp --scale 2")
        database.wait_ready()
        yield "baseline", "client"
        _pgbench(database, node, "client", "--initialize --init-steps d")
    finally:
        database.configure()
        database.lab.deploy_accepting_risks()
    remove_volumes(database.lab, "plain-data")


def _pgbench(database: Postgres, node: str, client: str, options: str) -> str:
    command = shlex.quote(f'pgbench {options} "$DATABASE_URL"')
    return database.lab.run(node, f"docker exec $(docker ps --quiet --filter name=^nexus-svc-{client}) sh -c {command}")


def _rate(database: Postgres, node: str, client: str, options: str) -> float:
    [rate] = re.findall(r"^tps = ([\d.]+)", _pgbench(database, node, client, options), re.M)
    return float(rate)


def measure_memory(database: Postgres) -> list[list[str]]:
    """Return rows with the MB that each program of a member, and the proxy on its host, use."""
    rows = []
    for role, node in zip(("leader", "standby", "standby"), database.nodes_by_role(), strict=True):
        pids = processes(database, node)
        sizes = [_megabytes(database.lab, node, pids[program]) for program in _PROGRAMS]
        rows.append([role, node, *(f"{size:.0f}" for size in (*sizes, sum(sizes)))])
    return rows


def _megabytes(lab: Lab, node: str, pids: Sequence[str]) -> float:
    files = " ".join(f"/proc/{pid}/smaps_rollup" for pid in pids)
    return sum(int(line.split()[1]) for line in lab.run(node, f"cat {files} | grep ^Pss:").splitlines()) / 1024


def measure_backups(database: Postgres, gigabytes: int, runs: int, seconds: int, results: Results) -> None:
    """Measure the writes to a new single server with and without continuous backups, and then time its restores."""
    lab, node, name = database.lab, database.workers[-1], f"pg{token_hex(3)}"  # a used name would wait for a restore
    volume = f"{name}-data"

    def configure(continuous: str | bool) -> None:
        backup = {"every": "1d", "to": ["bench"], "drill": False, "continuous": continuous}
        mount = {"source": volume, "target": "/var/lib/postgresql/data", "backup": backup}
        server = {"postgres": DB["postgres"], "labels": {"host": node}, "volumes": [mount]}
        entries: dict[str, Any] = {name: server, "baseline": {**CLIENT, "database": name}}
        database.configure(**entries)

    def write_rate(continuous: str | bool) -> float:
        configure(continuous)
        lab.deploy_accepting_risks()
        if continuous:
            _wait_for_range(lab, volume)
        return _rate(database, node, "baseline", f"{_WORKLOADS['write, 8 clients']} -T {seconds}")

    def restore(at: str) -> float:
        started = time.monotonic()
        lab.inv_ok("volume.restore", volume, "--at", at, "--yes", timeout=_RESTORE_TIMEOUT)
        elapsed = time.monotonic() - started
        _wait_for_range(lab, volume)  # its new base backup must not slow down the next restore
        return elapsed

    with _repository(database, node, volume):
        configure(continuous=False)
        lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=3 * SECONDS)
        _pgbench(database, node, "baseline", f"--initialize --init-steps dtGvp --scale {gigabytes * _SCALE_PER_GB}")
        for remaining in range(runs, 0, -1):  # the order alternates, and ends with the continuous backup that is restored
            order: list[str | bool] = [False, "7d"] if remaining % 2 else ["7d", False]
            rates = {continuous: write_rate(continuous) for continuous in order}
            results.write_rates.append((rates[False], rates["7d"]))
        _wait_for_range(lab, volume)  # heavy writes can leave a gap
        target = datetime.now(UTC).isoformat(" ", "seconds")
        [dump] = json.loads(lab.inv("volume.backup", volume, "--json", timeout=_RESTORE_TIMEOUT).stdout)["backups"]
        _wait_for_range(lab, volume)
        results.restores["by hand"] = _recover_by_hand(lab, node, volume, target)
        results.restores["--at TIME"] = restore(target)
        results.restores["the dump"] = restore(dump["id"])


@contextmanager
def _repository(database: Postgres, node: str, volume: str) -> Iterator[None]:
    """Add the destination `bench` to hosts.yml. Afterwards, remove it with the added services and the volume's copies."""
    lab, original = database.lab, database.lab.inventory.read_text()
    inventory = yaml.safe_load(original)
    inventory["backups"] = {**(inventory.get("backups") or {}), "bench": {"host": node, "path": _REPOSITORY}}
    lab.inventory.write_text(yaml.safe_dump(inventory, sort_keys=False))
    try:
        yield
    finally:
        lab.inventory.write_text(original)
        database.configure()
        lab.deploy_accepting_risks()
        copies = [copy for copy in lab.run(node, "ls /var/lib/nexus-volumes").split() if copy.startswith(volume)]
        remove_volumes(lab, *sorted(copies, reverse=True))
        lab.run(node, f"rm -rf {_REPOSITORY} {_MANUAL_DIRECTORY}")


def _wait_for_range(lab: Lab, volume: str) -> None:
    """Wait until the continuous backup can restore the present."""
    now = time.time()

    def covers_now() -> bool:
        time.sleep(10)  # each attempt competes with the base backup
        lab.inv("chaos.restore-volume", volume, "--dry-run")  # uploads the newest log
        ranges = json.loads(lab.inv("volume.backups", volume, "--json").stdout)["ranges"]
        return any(each["open"] and each["end"] > now for each in ranges)

    eventually(covers_now, _RESTORE_TIMEOUT / 4, lambda: lab.inv("volume.list").stdout)


def _recover_by_hand(lab: Lab, node: str, volume: str, target: str) -> float:
    """Return the seconds that the guide's script takes in the database's image."""
    directory, variables = _MANUAL_DIRECTORY, json.loads(lab.inv("volume.key", volume, "--json").stdout)
    lab.run(node, f"mkdir -p {directory}/work && cp -r {_REPOSITORY}/wal-{volume} {directory}/repository")
    lab.run(node, f"cp {RESTIC_BINARY} {directory}/restic && chown -R 999:999 {directory}")  # the image's postgres

    def run(script: str) -> str:
        exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
        lab.run(node, f"cat >{directory}/script", stdin=f"PATH=$PATH:/manual\n{exports}{script}")
        options = f"--rm --network none --user postgres --volume {directory}:/manual --workdir /manual/work"
        return lab.run(node, f"docker run {options} {CLIENT['image']} bash -e /manual/script")

    variables |= {"RESTIC_REPOSITORY": "/manual/repository", "HOME": "/manual", "TARGET": target}
    base = json.loads(run("restic --no-lock snapshots --json --tag kind=base"))[-1]
    variables |= {"BASE": base["id"], "CHAIN": dict(tag.partition("=")[::2] for tag in base["tags"])["chain"]}
    started = time.monotonic()
    run(code_blocks(DOCS_DIR / "reference/restores.md")[-1].text)
    elapsed = time.monotonic() - started
    lab.run(node, f"rm -r {directory}")
    return elapsed
