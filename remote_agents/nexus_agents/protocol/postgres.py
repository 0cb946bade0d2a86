"""Define how the operator and the backup agents call the programs in a PostgreSQL database's container."""

from __future__ import annotations

PROGRAMS = "/usr/local/lib/nexus-postgres"  # in the containers
SERVER = ("bash", f"{PROGRAMS}/server.sh")  # followed by serve, check, preflight, dump, load, psql or admin
PARAMETER_PREFIX = "NEXUS_PG_SET_"  # of a variable; followed by a parameter's name, with `__` for a dot
BACKUP_SCRIPT = "postgres/backup.sh"  # in remote_agents/, and in the agents' zipapp
