"""Replace the lab for the duration of a benchmark."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fabfile.lab import engine, nodes
from tests.bench.harness.measure import Progress
from tests.e2e.support.baseline import Baseline, program_settings, remove_nodes
from tests.e2e.support.lab import KEEP, Lab


@contextmanager
def new_lab(work: Path, progress: Progress, *, clouds: bool = False, current_caddy: bool = False) -> Iterator[Lab]:
    """Yield new nodes with a project in `work`. Removes the lab afterwards, unless NEXUS_LAB_KEEP is set."""
    lab = Lab(work / "project" / "hosts.yml", verbose=False)
    lab.inventory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    nodes.STATE_DIRECTORY.mkdir(parents=True, exist_ok=True, mode=0o700)
    engine.ensure_engine(nodes.STATE_DIRECTORY, progress)
    os.environ.update(engine.docker_environment(nodes.STATE_DIRECTORY))
    remove_nodes()
    shutil.rmtree(nodes.STATE_DIRECTORY.parent / "lab", ignore_errors=True)  # the state of the removed cluster
    try:
        yield Baseline(lab, program_settings(work, current_caddy=current_caddy)).new_nodes(clouds=clouds)
    finally:
        if not KEEP:
            nodes.down(progress)
