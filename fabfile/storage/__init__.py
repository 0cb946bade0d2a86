"""Keep the data: volumes, backups and PostgreSQL."""
