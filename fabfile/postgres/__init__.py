"""Query and change the members of PostgreSQL databases."""
