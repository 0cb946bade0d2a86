"""Point-in-time recovery of PostgreSQL."""
