"""The names of the exported metrics."""

from __future__ import annotations

from nexus_agents.metrics.openmetrics import FAMILIES, SUFFIXES


def sample_names() -> frozenset[str]:
    """Return every sample name, including its suffix, as used in Prometheus queries."""
    return frozenset(name + suffix for name, family in FAMILIES.items() for suffix in SUFFIXES[family.kind])
