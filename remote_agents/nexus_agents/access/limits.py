"""The limits on what a deploy key may store, and how often. docs/reference/security.md lists them."""

MAX_UPLOAD_BYTES = 10 << 30  # of one image or source
MAX_MANIFEST_BYTES = 1 << 25  # of a source, as for a copy between hosts
MAX_PATH_DEPTH = 100  # a deeper tree could not be removed without exceeding Python's recursion limit
MAX_OFFERS, OFFER_PERIOD = 60, 3600  # for each application, in seconds
MAX_CHANGES, CHANGE_PERIOD = 60, 600  # for each key, in seconds
MAX_AUDIT_RECORDS = 100  # of each key, so that one key cannot displace the operators' records
MAX_SESSIONS = 8  # of each key, in Consul
# All applications share one value for their specs, and one for each worker's instances, which a key must not fill.
MAX_APPLICATION_BYTES, MAX_TOTAL_BYTES, MAX_ASSIGNED_BYTES = 64 << 10, 256 << 10, 96 << 10
MAX_RECORD_BYTES = 32 << 10


def reserved_bytes(disk_bytes: int) -> int:
    """Return the space that an upload must leave free on a disk of this size."""
    return min(disk_bytes // 10, 2 << 30)
