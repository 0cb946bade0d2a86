"""Plan and change PostgreSQL databases."""
