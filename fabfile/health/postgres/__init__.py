"""Observe the members of PostgreSQL databases."""
