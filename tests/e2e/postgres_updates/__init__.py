"""Updates of PostgreSQL, and changes to its members."""
