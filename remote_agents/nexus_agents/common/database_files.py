"""Recognize the files of databases by their names and first bytes."""

from __future__ import annotations

import re

HEADER_SIZE = 32  # bytes
HEADER = re.compile(
    rb"SQLite format 3\0|\x37\x7f\x06[\x82\x83]"  # SQLite and its write-ahead log
    rb"|REDIS\d{4}|VALKEY\d{3}|H:2,|.{8}DUCK"  # Redis, Valkey, H2 and DuckDB
    rb"|.{16}(\xed\xda\x0c\xed|\xde\xc0\xef\xbe)",  # Bolt and LMDB
    re.S,
)
# Files that identify a data directory.
MARKER = re.compile(
    r"/(global/pg_control|ibdata1|aria_log_control|WiredTiger\.wt"  # PostgreSQL, MySQL, MariaDB and MongoDB
    r"|MANIFEST-\d{6}|KEYREGISTRY|segments_[0-9a-z]{1,4}"  # LevelDB, RocksDB, Badger and Lucene
    r"|appendonly\.aof[\w.]*)$"  # Redis
)
# Further entries whose directory belongs to a database, but may be only a part of it.
_PART_MARKER = re.compile(
    r"/(PG_VERSION|archive_status|ib_logfile0|#innodb_redo|mysql\.ibd|[^/]+\.aof\.manifest"
    r"|schema\.DAT|nodes_running_at_shutdown|msg_stores|node\.lock|translog\.ckp"  # RabbitMQ and Elasticsearch
    r"|_dbs\.couch|data\.mdb|influxd\.bolt|chunks_head|member/wal"  # CouchDB, LMDB, InfluxDB, Prometheus and etcd
    r"|format_version\.txt|meta\.properties|store_lock|jetstream/\$G)$"  # ClickHouse, Kafka, Neo4j and NATS
)
# Journals and temporary files, which may have no header yet.
_COMPANION = re.compile(r"(-(wal|shm|journal|mj[0-9A-F]{9})|\.(aof|rdb|wal|sqlite3?|ibd|(mv|trace)\.db))$")
_LOG_HEADER = re.compile(rb"\xfebin|\xd9\xd5\x05\xf9\x20\xa1\x63\xd7")  # MySQL's binary log, and SQLite's journal


def data_directory(path: str) -> str | None:
    """Return the directory that the entry `path` identifies as a database's, or None."""
    marker = MARKER.search(path) or _PART_MARKER.search(path)
    return path[: marker.start()] if marker else None


def is_database_file(name: str, header: bytes) -> bool:
    """Return whether a file with these first HEADER_SIZE bytes belongs to a database, whatever else its directory has."""
    return bool(HEADER.match(header) or _LOG_HEADER.match(header) or _COMPANION.search(name))
