"""Recover the cluster's state from a backup bucket with the recovery key.

The recovery key is `Secrets.snapshots`, from which the repositories' passwords are derived. Next to its copy, each manager
has one that is encrypted to that key. The backup agent uploads it without being able to read it.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from pyrage import DecryptError, IdentityError, decrypt, x25519

from nexus_agents.protocol.applications import DEFAULT_APP
from nexus_agents.protocol.backups import CONSUL, STATE_TAG, repository_name, repository_password, tag_value

from ...common.errors import InputError, NexusError, RefusedError
from ...common.formatting import sanitize_line
from ...common.paths import display_path
from ...common.refusals import Refusal
from ...common.text import NotUtf8Error, decode_text
from ...config.model.cluster import BackupDestination, Cluster
from ..workspace.state import REPLICATED_FILE, SECRETS_FILE
from ..workspace.vault.backups import derive_master_key
from ..workspace.vault.export import read_export, require_export
from ..workspace.vault.serialization import serialize_secrets
from ..workspace.vault.store import parse_vault_file
from .cache import parse_state, serialize_state
from .model import ClusterState

_KEY_LINE = re.compile(r"^[ \t]*(AGE-SECRET-KEY-1\w+)", re.M | re.ASCII)
_LOGIN_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_RESTIC_TIMEOUT = 120  # seconds
_LOGIN_TIMEOUT = 20  # seconds; restic retries a rejected key or a refused connection for many minutes
_RUNBOOK_HINT = "see docs/runbook/whole-cluster-lost.md"


def describe_recovery(cluster: Cluster) -> str:
    """Return what the operator must save to recover from the loss of all managers. It never contains a key."""
    if cluster.has_bucket:
        return "with the bucket, the recovery key restores a lost cluster; save it: inv secrets.export FILE --recovery-key"
    return "without a backup bucket, only an export restores the secrets if all managers are lost: inv secrets.export FILE"


def read_recovery_key(file: Path) -> str | None:
    """Return the recovery key in a file, or None if it has none or is unreadable."""
    try:
        match = _KEY_LINE.search(decode_text(file.read_bytes(), display_path(file), foreign=True))
    except OSError, NotUtf8Error:  # an export is binary
        return None
    return match[1] if match else None


def load_newest_state(
    cluster: Cluster, file: Path, passphrase: Callable[[], str], env: Mapping[str, str]
) -> tuple[dict[str, bytes], list[str]]:
    """Like `download_state`, for a file with the recovery key or an export. An export may be old, so the bucket wins."""
    if key := read_recovery_key(file):
        return download_state(cluster, key, env)
    require_export(file)
    exported = read_export(file, cluster.name, passphrase())
    secrets = parse_vault_file(exported[SECRETS_FILE], file)
    if not (cluster.has_bucket and secrets.snapshots):
        return exported, []
    bucket, values = next(entry for entry in cluster.backups.values() if entry.s3), secrets.app_values(DEFAULT_APP)
    login = (values.get(name, "").strip() for name in (bucket.access_key, bucket.secret_key))
    return download_state(cluster, secrets.snapshots, {**dict(zip(_LOGIN_VARIABLES, login, strict=True)), **env})


def download_state(cluster: Cluster, key: str, env: Mapping[str, str]) -> tuple[dict[str, bytes], list[str]]:
    """Download the newest state from the buckets in hosts.yml, with this machine's restic and the S3 key in `env`.

    Returns:
        The files for the state directory by name, and a warning for each bucket that could not be read.

    Raises:
        NexusError: A requirement is missing, or no bucket has a state that the key opens.
    """
    if not cluster.has_bucket:
        message = f"a recovery key needs the cluster's bucket, but `backups` in {cluster.source.name} has none"
        raise RefusedError(Refusal.NOT_CONFIGURED, message, _RUNBOOK_HINT)
    if missing := [name for name in _LOGIN_VARIABLES if not env.get(name)]:
        raise InputError([f"{name} is not set" for name in missing], "export a key that can read the bucket")
    if not shutil.which("restic"):
        raise NexusError("restic is not installed on this machine", "install it from https://restic.net")
    found, errors = list[tuple[str, ClusterState]](), []
    for name, destination in cluster.backups.items():
        try:
            found += _read_bucket(destination, key, env) if destination.s3 else ()
        except (NexusError, ValueError, DecryptError, IdentityError) as error:
            errors.append(f"cannot read {name}: {sanitize_line(str(error))}")
    if not found:
        raise NexusError("\n".join(errors) or "no bucket has the cluster's state", _RUNBOOK_HINT)
    state = max(found, key=lambda entry: entry[0])[1]
    if state.cluster != cluster.name:
        message = f"the bucket belongs to the cluster {state.cluster}, not to {cluster.name}"
        raise RefusedError(Refusal.CLUSTER_NAME_MISMATCH, message, f"check `cluster` in {display_path(cluster.source)}")
    records = {**state.records, "cluster.json": {"id": state.cluster_id}}
    files = {name: (json.dumps(content, indent=1) + "\n").encode() for name, content in records.items()}
    return {**files, SECRETS_FILE: serialize_secrets(state.secrets), REPLICATED_FILE: serialize_state(state)}, errors


def _read_bucket(destination: BackupDestination, key: str, env: Mapping[str, str]) -> Iterator[tuple[str, ClusterState]]:
    """Yield the newest state with its label, if the bucket has one. Labels sort by time."""
    variables = {
        **{name: value for name, value in env.items() if not name.startswith("RESTIC_")},
        **({"AWS_DEFAULT_REGION": destination.region} if destination.region else {}),
        "RESTIC_REPOSITORY": f"s3:{destination.s3}/{repository_name(CONSUL)}",
        "RESTIC_PASSWORD": repository_password(derive_master_key(key), CONSUL),
    }

    def restic(*args: str, timeout: float = _RESTIC_TIMEOUT) -> bytes:
        argv = ["restic", "--no-lock", "--no-cache", *args]
        try:
            result = subprocess.run(argv, env=variables, input=b"", capture_output=True, timeout=timeout, check=False)
        except subprocess.TimeoutExpired as error:
            last_error = os.fsdecode(error.stderr or b"").strip().rpartition("\n")[2]
            raise NexusError(
                re.sub(r".*retrying after \S+ ", "", last_error)[:300] or f"no response within {timeout} s"
            ) from None
        if b"wrong password" in result.stderr:  # before 0.17, restic has no exit code for it
            raise NexusError("the recovery key belongs to another cluster")
        if result.returncode:
            raise NexusError(" ".join(os.fsdecode(result.stderr).split())[:300])
        return result.stdout

    restic("cat", "config", timeout=_LOGIN_TIMEOUT)
    snapshots = json.loads(restic("snapshots", "--json")) or ()
    label, snapshot = max(((tag_value(s.get("tags") or (), STATE_TAG), s["id"]) for s in snapshots), default=("", ""))
    if label:
        sealed = restic("dump", "--", snapshot, STATE_TAG).partition(b"\n")[2]
        if state := parse_state(decrypt(sealed, [x25519.Identity.from_str(key)]), destination.s3):
            yield label, state
