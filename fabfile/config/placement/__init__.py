"""Decide where a service can run, and what stops without a host. This package does no I/O."""
