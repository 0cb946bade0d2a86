"""PostgreSQL under injected faults."""
