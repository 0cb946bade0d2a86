"""After every fault, two applications in opposite roles run again and can fail over, without an operator.
No acknowledged upload is lost.

NEXUS_TEST_FAULTS is the number of rounds, and NEXUS_TEST_SEED selects their faults. With `-s`, pytest shows each one.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from fabfile.lab import compose
from nexus_agents.orchestrator.cluster_view import FLAP_COOLDOWN
from nexus_agents.protocol.standby import STANDBY_PORT
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.postgres_faults import HOST_FAULTS, Fault
from tests.e2e.support.repositories import Repository
from tests.e2e.support.standby import CLOCK, SECONDS, SERVERS, VOLUMES, Site, dropping, uploading

COUNT = int(os.environ.get("NEXUS_TEST_FAULTS", "3"))
SEED = int(os.environ.get("NEXUS_TEST_SEED", "20"))  # it starts with two hosts at once, a power-off and a killed move
SERVICES = {"default": "web", "timer": "timer_clock"}  # by application
_AGENTS = "nexus-worker nexus-orchestrator 'nexus-standby@*' 'nexus-standby-lease@*' 'nexus-standby-barrier*.service'"
_HOLD_DELAY = 10  # seconds in which a hold stops the site
_RECOVERY_TIMEOUT = FLAP_COOLDOWN + 2 * SECONDS


@contextmanager
def frozen_agents(cluster: Postgres, host: str) -> Iterator[None]:
    cluster.lab.run(host, f"systemctl kill --signal STOP {_AGENTS}")
    try:
        yield
    finally:
        cluster.lab.run(host, f"systemctl kill --signal CONT {_AGENTS}", check=False)  # a watchdog may have killed some


@contextmanager
def killed_consul(cluster: Postgres, host: str) -> Iterator[None]:
    cluster.lab.run(host, "systemctl kill --signal KILL consul")
    yield


def dropped_port(cluster: Postgres, host: str) -> AbstractContextManager[None]:
    return dropping(cluster.lab, host, f"tcp dport {STANDBY_PORT}")


FAULTS: Mapping[str, Fault] = {
    **HOST_FAULTS,
    "frozen agents": frozen_agents,
    "killed Consul": killed_consul,
    "dropped standby port": dropped_port,
}


def run_round(site: Site, rng: random.Random) -> None:
    """Inject one or two faults and end them. They last less or more than a lease, and two of them overlap."""
    count = rng.choice((0, 1, 1, 1, 1, 2, 2))
    if count == 0:
        print(f"{time.strftime('%X')} killed volume.move", flush=True)
        site.lab.kill_at(r": stopping web", "volume.move", VOLUMES[0], site.hosts()[1], "--yes")
        time.sleep(_HOLD_DELAY)
        return
    hosts = dict(zip(("active host", "standby", "third host"), site.hosts(), strict=True))
    with ExitStack() as stack:
        for role in rng.sample(list(hosts), count):
            fault, seconds = rng.choice(list(FAULTS)), rng.uniform(3, 70) / count
            print(f"{time.strftime('%X')} {fault}: {hosts[role]}, the site's {role}, then {seconds:.0f} s", flush=True)
            stack.enter_context(FAULTS[fault](Postgres(site.lab), hosts[role]))
            time.sleep(seconds)


def assert_recovers(site: Site) -> None:
    ended_at = time.monotonic()

    def is_running() -> bool:
        return all(len(site.processes(service)) == 1 for service in SERVICES.values())

    def is_protected(app: str) -> bool:
        standby = site.standby(app)
        return standby["can_take_over"] and [host for host, _ in site.processes(SERVICES[app])] == [standby["active"]]

    running = eventually(is_running, _RECOVERY_TIMEOUT, lambda: site.lab.inv("status"))
    with uploading():
        pass
    eventually(lambda: all(map(is_protected, SERVICES)), _RECOVERY_TIMEOUT, lambda: site.lab.inv("status"))
    protected = time.monotonic() - ended_at
    print(f"{time.strftime('%X')} running after {running:.0f} s, and can take over after {protected:.0f} s", flush=True)


def give_opposite_roles(site: Site, timer: Repository) -> None:
    """Move the timer to the site's standby. A takeover leaves both applications on one host."""
    active, standby, _ = site.hosts_in_sync()
    if [site.standby("timer")[key] for key in ("active", "host")] != [standby, active]:
        for host in (active, standby):
            timer.inv_ok("volume.move", "log", host, "--yes")
    eventually(lambda: site.standby("timer")["can_take_over"], SECONDS, lambda: site.standby("timer"))


def test_services_run_again_after_random_faults(fresh_lab: Lab, tmp_path: Path) -> None:
    site, timer = Site(fresh_lab), Repository.create(tmp_path / "timer")
    site.use_three_servers()
    site.configure()
    site.build_demo_image()
    fresh_lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=SECONDS)
    cluster = [f"root@{node.ssh}" for node in compose.NODES if node.name in SERVERS]
    timer.commit({"services.yml": {"app": "timer", "cluster": cluster, "services": {"clock": CLOCK}}})
    timer.inv_ok("deploy", "--yes")
    rng = random.Random(SEED)  # noqa: S311
    for _ in range(COUNT):
        give_opposite_roles(site, timer)
        with uploading() as uploads:
            run_round(site, rng)
            assert_recovers(site)
        print(f"{len(uploads.acknowledged)} uploads were acknowledged, and {len(uploads.failed)} failed", flush=True)
        assert site.missing(uploads) == set()
