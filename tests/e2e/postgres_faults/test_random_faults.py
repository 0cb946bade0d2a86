"""No acknowledged row is lost under overlapping faults, with a writer on every worker.

NEXUS_TEST_FAULTS is the number of faults in each test, and NEXUS_TEST_SEED selects them. With `-s`, pytest shows each one.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from tests.e2e.support.lab import eventually
from tests.e2e.support.postgres import SECONDS, Postgres, Writer
from tests.e2e.support.postgres_faults import HOST_FAULTS, PROCESS_FAULTS, SERVER_FAULTS, allow_handover, frozen, small_disks

COUNT = int(os.environ.get("NEXUS_TEST_FAULTS", "5"))
SEED = int(os.environ.get("NEXUS_TEST_SEED", "36"))  # its first five faults include every host fault
FAULTS = {**HOST_FAULTS, **PROCESS_FAULTS, **SERVER_FAULTS}
ROLES = ("leader", "synchronous standby", "other standby")


@dataclass(frozen=True, order=True)
class Step:
    """Inject `fault`, or undo it if that is empty, `at` seconds into a round. `role` is from the start of the round."""

    at: float
    role: str
    fault: str = ""


def plan_rounds(seed: int, count: int, faults: Sequence[str]) -> Iterator[list[Step]]:
    """Yield rounds of faults on up to three nodes. They start and end before, during and after the 20 s of a lease."""
    rng = random.Random(seed)  # noqa: S311
    while count:
        roles = rng.sample(ROLES, min(count, rng.choice((1, 2, 2, 3))))
        count -= len(roles)
        start, steps = 0.0, []
        for role in roles:
            fault, duration = rng.choice(faults), rng.uniform(3, 40)
            if fault in SERVER_FAULTS:
                duration += 15  # a handover takes longer than a lease
            steps += [Step(start, role, fault), Step(start + duration, role)]
            start += rng.uniform(0, duration)
        yield sorted(steps)


def run_round(database: Postgres, steps: Sequence[Step]) -> None:
    nodes, started = dict(zip(ROLES, database.nodes_by_role(), strict=True)), time.monotonic()
    with ExitStack() as stack:
        active = {role: stack.enter_context(ExitStack()) for role in ROLES}
        for step in steps:
            time.sleep(max(0, started + step.at - time.monotonic()))
            print(f"{time.strftime('%X')} {step.fault or 'undo'}: {nodes[step.role]}, the {step.role}", flush=True)
            if step.fault:
                active[step.role].enter_context(FAULTS[step.fault](database, nodes[step.role]))
            else:
                active[step.role].close()


def assert_recovers(database: Postgres, writer: Writer) -> None:
    database.wait_converged()
    writer.wait_for_rows()
    assert writer.missing() == set()
    print(f"{time.strftime('%X')} ready; none of {len(writer.acknowledged)} rows is missing", flush=True)


@pytest.fixture
def writer(database: Postgres) -> Iterator[Writer]:
    with Writer(database) as running:
        yield running


def test_random_faults_lose_no_acknowledged_row(database: Postgres, writer: Writer) -> None:
    for steps in plan_rounds(SEED, COUNT, [*HOST_FAULTS, *HOST_FAULTS, *PROCESS_FAULTS]):
        run_round(database, steps)
        assert_recovers(database, writer)


def test_random_faults_with_full_disks_and_hung_servers_lose_no_row(database: Postgres, writer: Writer) -> None:
    with small_disks(database):
        for steps in plan_rounds(SEED, COUNT, [*[*SERVER_FAULTS] * 4, "freeze", "partition", *PROCESS_FAULTS]):
            allow_handover(database)
            run_round(database, steps)
            assert_recovers(database, writer)


def test_old_leader_that_thaws_alone_never_leads(database: Postgres, writer: Writer) -> None:
    """It also does not lead when a standby returns and gives it a quorum."""
    old = database.leader()
    with ExitStack() as freeze:
        freeze.enter_context(frozen(database, old))
        new = database.leader()
        [standby] = set(database.workers) - {old, new}
        database.wait_ready(2)
        writer.wait_for_rows(50)
        with database.powered_off(new):
            with database.powered_off(standby):
                freeze.close()
                eventually(lambda: database.members()[old]["role"] == "waiting", SECONDS, database.members)
            assert database.leader() == standby
    assert_recovers(database, writer)


def test_old_leader_that_thaws_as_the_others_return_loses_no_row(database: Postgres, writer: Writer) -> None:
    """It has a quorum again before it notices that it was replaced, and when the new leader's lease is overdue too."""
    old = database.leader()
    with ExitStack() as freeze:
        freeze.enter_context(frozen(database, old))
        database.leader()
        writer.wait_for_rows(50)
        with frozen(database, *set(database.workers) - {old}):
            time.sleep(25)  # the duration of the fault: longer than a lease
            freeze.close()
    writer.wait_for_rows(50)
    assert_recovers(database, writer)
