"""Dumps of PostgreSQL, and their restores."""
