"""This part's modules share one cluster with a replicated database."""

from tests.e2e.support.postgres_fixtures import database, postgres_cluster

__all__ = ["database", "postgres_cluster"]
