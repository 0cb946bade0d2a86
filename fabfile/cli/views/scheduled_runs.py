"""Brings the records of drills that the cluster did by itself to those of the operator's."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...core.errors import NexusError
from ..console.output import say
from . import drill_view

if TYPE_CHECKING:
    from ...core.model.cluster import Cluster


def bring(cluster: Cluster) -> None:
    """Only where hosts.yml has `drills`. Without an answer the reports are of what is here, and say so."""
    if cluster.drills is None:
        return
    from ...drills.report import store
    from ...drills.verdict.record_schema import readable_records
    from ...edge.consul.drill_runs import scheduled_runs
    from ...edge.ssh.fleet import Fleet

    try:
        with Fleet(cluster) as fleet:
            values = scheduled_runs(fleet)
    except NexusError as error:
        say(f"note: without the drills that {cluster.name} did by itself: {error.first_line}")
        return
    if new := store.add_missing(drill_view.records_folder(cluster), readable_records(values)):
        say(f"{new} new, of drills that {cluster.name} did by itself")
