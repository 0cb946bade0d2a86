"""The `bench.*` commands, which measure speed and recovery times on the lab. See `tests/bench/`."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.errors import InputError
from fabfile.config.model.cluster import Cluster
from fabfile.lab.requirements import require_linux
from fabfile.session.console.command import command
from fabfile.session.console.inputs import load_inventory
from fabfile.session.console.output import confirm, print_message

_ALTERNATIVE = "read the results in docs/benchmarks.md"
_HELP = {
    "runs": "number of runs per tool or fault (default: 5; balancer: 3)",
    "only": "comma-separated names of the faults to inject (default: all)",
    "leader": "also inject the primary's faults while its host is the Raft leader",
    "report": "file to write the results to (default: benchmarks/results.md)",
}


@command(help=_HELP)
def deploy(
    c: Context, runs: int = 5, inventory_: str = "", report: str = "", yes: bool = False, debug: bool = False
) -> None:
    """Compare cold and no-op deploys with pyinfra and Ansible. Wipes and redeploys the lab's hosts."""
    from tests.bench import deploy as bench_deploy
    from tests.bench.harness.targets import lab_targets

    require_linux(_ALTERNATIVE)
    cluster = load_inventory(inventory_)
    targets = lab_targets(cluster, Path())  # reject hosts outside the lab before prompting
    confirm(f"Repeatedly wipe {', '.join(t.name for t in targets)} of cluster {cluster.name}?", yes)
    version, parts = bench_deploy.measure(cluster, _validate_runs(runs), print_message)
    _publish({"bench.deploy": [bench_deploy.NOTES], f"bench.deploy, Consul {version}": parts}, report)


@command(help=_HELP)
def balancer(
    c: Context, runs: int = 3, inventory_: str = "", report: str = "", yes: bool = False, debug: bool = False
) -> None:
    """Compare the load balancer's throughput and uploads with a bare Caddy. Needs the deployed lab; takes 12 minutes."""
    from tests.bench.balancer import benchmark

    require_linux(_ALTERNATIVE)
    cluster, count = _load_lab(inventory_, runs)
    confirm(f"Repeatedly change the services of cluster {cluster.name} under load?", yes)
    version, parts = benchmark.measure(cluster, count, print_message)
    _publish({f"bench.balancer, Caddy {version}": parts}, report)


@command(
    help={
        **_HELP,
        "runs": "number of one-line changes per tool (default: 2)",
        "deploys": "number of deploys with a slow request in flight (default: 20)",
    }
)
def change(
    c: Context,
    runs: int = 2,
    deploys: int = 20,
    inventory_: str = "",
    report: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Compare deploys with Docker Compose and Nomad, and time them over a slow link. Wipes the lab's hosts."""
    from tests.bench.change import benchmark as change_benchmark
    from tests.bench.change import distant, image_step
    from tests.bench.lab.cluster import require_spare

    require_linux(_ALTERNATIVE)
    cluster, count = _load_lab(inventory_, runs)
    if deploys < 1:
        raise InputError([f"--deploys: must be at least 1, not {deploys}"], "--deploys 20")
    require_spare(cluster)
    confirm("Wipe all hosts of the lab, including the spare node?", yes)
    _publish({"bench.change": change_benchmark.measure(cluster, count, deploys, print_message)}, report)
    _publish({"bench.change, large image": image_step.measure(cluster, count, print_message)}, report)
    _publish({"bench.change, distant operator": distant.measure(cluster, count, print_message)}, report)


@command(help={**_HELP, "runs": "number of runs per tool and size (default: 1)"})
def network(
    c: Context, runs: int = 1, inventory_: str = "", report: str = "", yes: bool = False, debug: bool = False
) -> None:
    """Measure the mesh, and compare starting 40 and 100 services with Nomad. Needs the deployed lab."""
    from tests.bench.lab.cluster import require_spare
    from tests.bench.network import benchmark as network_benchmark

    require_linux(_ALTERNATIVE)
    cluster, count = _load_lab(inventory_, runs)
    require_spare(cluster)
    confirm(f"Temporarily add a service to cluster {cluster.name}, and wipe the spare node?", yes)
    _publish({"bench.network": network_benchmark.measure(cluster, count, print_message)}, report)


@command(help=_HELP)
def failover(
    c: Context,
    runs: int = 5,
    only: str = "",
    leader: bool = False,
    inventory_: str = "",
    report: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Inject faults into the deployed lab under load and time its recovery."""
    from tests.bench.failover import benchmark as failover_benchmark
    from tests.bench.failover.expectations import select_scenarios
    from tests.bench.harness import document
    from tests.bench.lab.cluster import require_lab

    require_linux(_ALTERNATIVE)
    cluster, names = load_inventory(inventory_), select_scenarios(only, leader)
    count, path = _validate_runs(runs), Path(report) if report else document.BENCHMARKS
    require_lab(cluster)
    confirm(f"Inject {', '.join(names)} into cluster {cluster.name}, {count} times each?", yes)
    tables, failing = failover_benchmark.measure(cluster, names, count, path, print_message)
    print("\n".join(tables))
    print_message(f"written to {path}")
    for fault in failing:
        print_message(f"FAIL: {fault}")
    if failing:
        raise Exit(code=1)


@command(help={**_HELP, "minutes": "how long to run without a fault (default: 30)"})
def clouds(c: Context, minutes: int = 30, report: str = "", yes: bool = False, debug: bool = False) -> None:
    """Run three hosts in three clouds under load, then power each one off. Replaces the lab, then removes it."""
    from tests.bench.clouds import benchmark as clouds_benchmark

    require_linux(_ALTERNATIVE)
    if minutes < 1:
        raise InputError([f"--minutes: must be at least 1, not {minutes}"], "--minutes 30")
    confirm(f"Replace the lab and run for about {minutes + 8} minutes?", yes)
    parts, goals_met = clouds_benchmark.measure(minutes, print_message)
    _publish({"bench.clouds": parts}, report)
    if not goals_met:
        raise Exit(code=1)


@command(
    help={
        **_HELP,
        "megabytes": "the size of the database (default: 1000)",
        "every": "seconds between scheduled backups (default: 60)",
        "runs": "number of full and incremental backups per tool (default: 3)",
    }
)
def backup(
    c: Context,
    megabytes: int = 1000,
    every: int = 60,
    runs: int = 3,
    report: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Back up PostgreSQL to S3 under writes, destroy its host, and restore it. Replaces the lab, then removes it."""
    from tests.bench import backup as bench_backup

    require_linux(_ALTERNATIVE)
    if megabytes < 1:
        raise InputError([f"--megabytes: must be at least 1, not {megabytes}"], "--megabytes 1000")
    if not 10 <= every <= 900:
        raise InputError([f"--every: {every} is out of range (10-900)"], "--every 60")
    count = _validate_runs(runs)
    confirm("Replace the lab?", yes)
    parts, goals_met = bench_backup.measure(megabytes, every, count, print_message)
    _publish({"bench.backup": parts}, report)
    if not goals_met:
        raise Exit(code=1)


@command(
    help={
        **_HELP,
        "runs": "number of runs per event and workload (default: 3)",
        "seconds": "duration of each run of pgbench (default: 10)",
        "size": "gigabytes in the database that is restored (default: 5)",
        "clouds": "use the lab with three clouds, and its goals",
        "inventory_": "reuse the cluster that a run with NEXUS_LAB_KEEP=1 left behind; overwrites its services.yml",
    }
)
def postgres(
    c: Context,
    runs: int = 3,
    seconds: int = 10,
    size: int = 5,
    clouds: bool = False,
    inventory_: str = "",
    report: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Time PostgreSQL's failovers, updates and restores, and run pgbench. Replaces the lab, then removes it."""
    from tests.bench import postgres as bench_postgres
    from tests.bench.harness import document

    require_linux(_ALTERNATIVE)
    if seconds < 1:
        raise InputError([f"--seconds: must be at least 1, not {seconds}"], "--seconds 10")
    if size < 1:
        raise InputError([f"--size: must be at least 1, not {size}"], "--size 5")
    count = _validate_runs(runs)
    reuse = _load_lab(inventory_, runs)[0].source.resolve() if inventory_ else None
    confirm(f"Overwrite {reuse.with_name('services.yml')}, and power off hosts?" if reuse else "Replace the lab?", yes)
    section = f"bench.postgres, {'clouds' if clouds else 'flat'} lab"
    save = partial(document.write_section, section, path=Path(report) if report else document.BENCHMARKS)
    parts, goals_met = bench_postgres.measure(
        count, seconds, print_message, gigabytes=size, clouds=clouds, reuse=reuse, save=save
    )
    _publish({section: parts}, report)
    if not goals_met:
        raise Exit(code=1)


@command(help={**_HELP, "runs": "rounds of each comparison (default: 2)", "clouds": "use the lab with three clouds instead"})
def standby(
    c: Context, runs: int = 2, clouds: bool = False, report: str = "", yes: bool = False, debug: bool = False
) -> None:
    """Measure the age of a standby volume's copy, and what the copy costs. Replaces the lab, then removes it."""
    from tests.bench import standby as bench_standby

    require_linux(_ALTERNATIVE)
    count = _validate_runs(runs)
    confirm("Replace the lab?", yes)
    parts, goals_met = bench_standby.measure(count, print_message, clouds=clouds)
    _publish({f"bench.standby, {'clouds' if clouds else 'flat'} lab": parts}, report)
    if not goals_met:
        raise Exit(code=1)


@command(
    help={
        **_HELP,
        "runs": "rounds at each size and distance (default: 2)",
        "against": "instead, compare the slowest commands with the release that is checked out in this directory",
    }
)
def commands(
    c: Context,
    runs: int = 2,
    against: str = "",
    inventory_: str = "",
    report: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Time the usual commands beside the same jobs by hand, on a small and a large cluster. Wipes the lab's hosts."""
    from tests.bench.commands import benchmark, comparison
    from tests.bench.lab.cluster import require_spare

    require_linux(_ALTERNATIVE)
    cluster, count = _load_lab(inventory_, runs)
    require_spare(cluster)
    confirm("Wipe all hosts of the lab, including the spare node?", yes)
    if against:
        _publish({"bench.commands --against": comparison.measure(cluster, Path(against), count, print_message)}, report)
    else:
        _publish({"bench.commands": benchmark.measure(cluster, count, print_message)}, report)


def _load_lab(inventory_: str, runs: int) -> tuple[Cluster, int]:
    """Return the cluster and the number of runs. Raises RefusedError if the cluster is not the lab."""
    from tests.bench.lab.cluster import require_lab

    cluster, count = load_inventory(inventory_), _validate_runs(runs)
    require_lab(cluster)
    return cluster, count


def _validate_runs(runs: int) -> int:
    if runs < 1:
        raise InputError([f"--runs: must be at least 1, not {runs}"], "--runs 5")
    return runs


def _publish(sections: dict[str, list[str]], report: str) -> None:
    from tests.bench.harness import document

    path = Path(report) if report else document.BENCHMARKS
    # Print first, so that an hour of results is not lost if the file cannot be written.
    for parts in sections.values():
        print("\n".join(parts))
    for name, parts in sections.items():
        document.write_section(name, parts, path)
    print_message(f"written to {path}")
