"""The names, paths and Patroni settings of one member. The variables are listed in config/model/postgres.py."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any

NAME = os.environ["NEXUS_SERVICE"]
MEMBERS = [f"{os.environ['NEXUS_PG_NAME']}-{number}" for number in (1, 2, 3)]
PEERS = [name for name in MEMBERS if name != NAME]
GENERATION = int(os.environ["NEXUS_PG_GENERATION"])
SCOPE = f"generation-{GENERATION}"
ADMIN, PASSWORD = "nexus_admin", os.environ["NEXUS_PG_ADMIN_PASSWORD"]
VOLUME = Path(os.environ["NEXUS_PG_VOLUME"])
DATA = VOLUME / "pgdata"
SOCKETS = "/run/postgresql"
PATRONI_PORT, STATUS_PORT = 8008, 8009

_PREFIX = "NEXUS_PG_SET_"
PARAMETERS = {k.removeprefix(_PREFIX).replace("__", ".").lower(): v for k, v in os.environ.items() if k.startswith(_PREFIX)}
# Patroni reads these only from etcd.
SHARED_NAMES = {
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_replication_slots",
    "max_wal_senders",
    "max_worker_processes",
    "track_commit_timestamp",
    "wal_keep_size",
    "wal_level",
}
SHARED_PARAMETERS = {name: value for name, value in PARAMETERS.items() if name in SHARED_NAMES}
# The default of wal_keep_size. Continuous backups read the log from any member's disk.
WAL_KEEP_MB = max(128, min(1024, (shutil.disk_usage(VOLUME).total >> 20) // 20))

# Strict mode is enabled after the first copy. Until then, the founder takes writes alone, and no other member can lead.
INITIAL_SHARED_CONFIG: dict[str, Any] = {
    "ttl": 20,  # Patroni's minimum
    "loop_wait": 1,
    "retry_timeout": 9,
    "primary_start_timeout": 10,
    "synchronous_mode": True,
    # The default would bar the synchronous standby during a bulk load, although it lacks no acknowledged commit.
    "maximum_lag_on_failover": 2**62,
    "check_timeline": True,
    "ignore_slots": [{"type": "logical"}],
    "postgresql": {"use_pg_rewind": True},
}
_MAX_RETAINED_MB = 4096  # of the write-ahead log, for an absent member


def patroni_config() -> dict[str, Any]:
    """Return the local configuration. It has no `bootstrap` section, so an empty member never creates a database."""
    login = {"username": ADMIN, "password": PASSWORD}
    retained_mb = min(_MAX_RETAINED_MB, (shutil.disk_usage(VOLUME).free >> 20) // 4)
    defaults = {
        "max_slot_wal_keep_size": f"{retained_mb}MB",
        "wal_sender_timeout": "5s",  # commits wait this long for a lost standby
        "wal_receiver_timeout": "10s",
        "wal_retrieve_retry_interval": "1s",
        # The sessions of a lost host would otherwise keep their locks for two hours.
        "tcp_keepalives_idle": 10,
        "tcp_keepalives_interval": 3,
        "tcp_keepalives_count": 3,
        "client_connection_check_interval": "5s",  # ends the query of a client that has gone, and releases its locks
        "fsync": "on",
        "full_page_writes": "on",
        "synchronous_commit": "on",
    }
    own = {name: value for name, value in PARAMETERS.items() if name not in SHARED_NAMES}
    return {
        "scope": SCOPE,
        "name": NAME,
        "log": {"format": "patroni %(levelname)s: %(message)s", "level": "WARNING"},
        "etcd3": {"host": "127.0.0.1:2379", "use_proxies": True},
        "restapi": {
            "listen": f"0.0.0.0:{PATRONI_PORT}",
            "connect_address": f"{NAME}:{PATRONI_PORT}",
            "authentication": login,
        },
        "watchdog": {"mode": "off"},
        "postgresql": {
            "listen": "0.0.0.0:5432",
            "connect_address": f"{NAME}:5432",
            "data_dir": str(DATA),
            "pgpass": f"{SOCKETS}/pgpass",
            "use_unix_socket": True,
            "use_unix_socket_repl": True,
            "authentication": {"superuser": login, "replication": login},
            "basebackup": {"checkpoint": "fast"},
            "remove_data_directory_on_rewind_failure": True,
            "parameters": {**defaults, **own, "unix_socket_directories": SOCKETS},
        },
    }
