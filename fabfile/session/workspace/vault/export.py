"""Export and import the cluster's state as a passphrase-encrypted file.

The file uses the age format (through pyrage), so `age --decrypt FILE` also opens it. Both export and import validate the
content as a deploy would. A corrupt file must be detected now, not when it has become the only copy.
"""

from __future__ import annotations

import dataclasses
import json
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path
from secrets import token_hex

from pyrage import DecryptError
from pyrage import passphrase as age

from ....common.atomic_write import write_atomically
from ....common.errors import InputError, NexusError, RefusedError
from ....common.paths import display_path, explain_read_error
from ....common.refusals import Refusal
from ....common.strict_json import JsonError, parse_json_object
from ...facts.identity import original_id
from ..state import ACCESS_FILE, PULLED_FILE, REPLICATED_FILE, SECRETS_FILE, StateDirectory
from . import store
from .mesh import with_new_keys
from .serialization import parse_secrets, serialize_secrets
from .storage import SecretStorage

_EXPORTED_FILES = (
    SECRETS_FILE,
    "cluster.json",
    "versions.json",
    "addresses.json",
    "acl.json",
    REPLICATED_FILE,
)
_IRREPLACEABLE_FILES = (SECRETS_FILE, "cluster.json", "versions.json")  # cannot be regenerated
_DECRYPT_ATTEMPTS = 5
_WORK_FACTOR_MESSAGE = "Excessive work parameter"  # from pyrage
_BACKUP_NAME_FORMAT = "before-import-{}"  # the directory for files that an import or a pull replaces


def export_state(directory: Path, passphrase: str) -> bytes:
    """Return the encrypted export of a state directory.

    Raises:
        RefusedError: The directory has no secrets.
        NexusError: A file is corrupt.
    """
    storage = SecretStorage(directory)
    if storage.read(SECRETS_FILE) is None:
        raise RefusedError(
            Refusal.SECRETS_MISSING, f"{display_path(directory)} has no secrets to share", "run inv deploy to create them"
        )
    state = StateDirectory(directory)
    with state.locked():
        files = _read_files(storage, _EXPORTED_FILES)
    validate_state_files(files, state)
    content = {"cluster": directory.name, "files": {name: text.decode() for name, text in files.items()}}
    encrypted: bytes = age.encrypt(json.dumps(content).encode(), passphrase)
    return encrypted


def _read_files(storage: SecretStorage, names: Iterable[str]) -> dict[str, bytes]:
    return {name: content for name in names if (content := storage.read(name)) is not None}


def import_state(file: Path, directory: Path, passphrase: str, replace: bool, *, new_hosts: bool = False) -> Path | None:
    """Import an export into the cache on disk. With `new_hosts`, it becomes a new incarnation of the cluster.

    Returns:
        The directory that contains a backup of the replaced files, or None if no backup was needed.

    Raises:
        RefusedError: The directory has different secrets or a different cluster ID, and `replace` is false.
        NexusError: The file is not an export, the passphrase is wrong, or the content is corrupt. Nothing is written.
    """
    return import_files(read_export(file, directory.name, passphrase), file, directory, replace, new_hosts=new_hosts)


def import_files(
    files: Mapping[str, bytes], file: Path, directory: Path, replace: bool, *, new_hosts: bool = False
) -> Path | None:
    """Like `import_state`, for the decrypted `files` by name. `file` is used in error messages."""
    state, storage = StateDirectory(directory), SecretStorage(directory)
    try:
        validate_state_files(files, state)
    except NexusError as error:
        hint = "nothing was changed; request a new export"
        raise NexusError(f"{display_path(file)}: the export is corrupt: {error.message}", hint) from None
    if new_hosts:
        files = _as_new_incarnation(_with_deploy_keys(files, storage))
    with state.locked():
        before = _read_files(storage, _IRREPLACEABLE_FILES)
        conflicting = {name: content for name, content in before.items() if name in files and files[name] != content}
        if not replace and (conflict := next((n for n in conflicting if n != "versions.json"), None)):
            difference = "different secrets" if conflict == SECRETS_FILE else "a different cluster ID"
            reason = Refusal.SECRETS_CONFLICT if conflict == SECRETS_FILE else Refusal.OTHER_CLUSTER
            if conflict == SECRETS_FILE and not storage.is_on_disk:
                hint = "commands read the secrets from the managers; only if theirs are outdated, use --replace"
                raise RefusedError(reason, f"the managers already have {difference}", hint)
            hint = "if the local file is outdated, use --replace (a backup is kept)"
            raise RefusedError(reason, f"{display_path(directory / conflict)} already has {difference}", hint)
        storage.use_disk()
        backup = back_up_files(directory, before) if conflicting else None
        if PULLED_FILE in files:  # first, so that an interruption leaves one record of the version that was seen
            write_atomically(directory / PULLED_FILE, files[PULLED_FILE])
        if new_hosts or SECRETS_FILE in conflicting:
            (directory / REPLICATED_FILE).unlink(missing_ok=True)  # it describes the replaced secrets
        for name, content in files.items():
            write_atomically(directory / name, content)
    return backup


def _with_deploy_keys(files: Mapping[str, bytes], storage: SecretStorage) -> Mapping[str, bytes]:
    """Return the files with the export's deploy keys, unless this machine has seen a later version of them."""
    exported = json.loads(files.get(REPLICATED_FILE, b"{}"))
    history = (exported.get("version"), *exported.get("ancestors", ()))
    with suppress(JsonError):
        for content in _read_files(storage, (REPLICATED_FILE, PULLED_FILE)).values():
            if (version := parse_json_object(content).get("version")) not in history:
                # The import deletes replicated.json, and a repeated one must still know that the local keys are later.
                return {PULLED_FILE: json.dumps({"version": version}).encode(), **files}
    return {ACCESS_FILE: json.dumps(exported.get("records", {}).get(ACCESS_FILE, {})).encode(), **files}


def _as_new_incarnation(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return valid files with a new cluster ID, and without anything that leads to the old hosts.

    With an old mesh key, one handshake would make an old host send its peer's traffic to the new one.
    """
    old_id = json.loads(files["cluster.json"])["id"] if "cluster.json" in files else token_hex(8)
    secrets = parse_secrets(files[SECRETS_FILE])
    mesh = {name: with_new_keys(node) for name, node in secrets.mesh.items()}
    return {
        **{name: content for name, content in files.items() if name != REPLICATED_FILE},
        "cluster.json": json.dumps({"id": f"{original_id(old_id)}-{token_hex(4)}"}).encode(),
        "addresses.json": b"{}",
        SECRETS_FILE: serialize_secrets(dataclasses.replace(secrets, mesh=mesh)),
    }


def require_export(file: Path) -> None:
    """Raise InputError unless the file is in the age format, so that no passphrase is requested for a wrong file."""
    try:
        is_encrypted = file.read_bytes().startswith(b"age-encryption.org/")
    except OSError as error:
        raise InputError([f"{display_path(file)}: {explain_read_error(file, error)[0]}"]) from None
    if not is_encrypted:
        problem = f"{display_path(file)}: is neither a recovery key nor an export"
        raise InputError([problem], "use a file that inv secrets.export has written, or save the recovery key as UTF-8")


def read_export(file: Path, cluster: str, passphrase: str) -> dict[str, bytes]:
    """Decrypt an export and return its files by name.

    Raises:
        InputError: The file cannot be read.
        NexusError: The file is not an export, or the passphrase is wrong.
        RefusedError: The export belongs to another cluster.
    """
    try:
        content = parse_json_object(_decrypt_export(file.read_bytes(), passphrase))
        files = {name: str.encode(content["files"][name]) for name in _EXPORTED_FILES if name in content["files"]}
        if SECRETS_FILE not in files:
            raise JsonError("has no secrets")
        exported_cluster = content["cluster"]
    except OSError as error:
        raise InputError([f"{display_path(file)}: {explain_read_error(file, error)[0]}"]) from None
    except Exception as error:  # pyrage raises several unrelated exception types
        busy_hint = "this machine is too busy or too slow to decrypt it; try again, or use another machine"
        hint = busy_hint if _WORK_FACTOR_MESSAGE in str(error) else "check the file and the passphrase"
        raise NexusError(f"{display_path(file)} cannot be decrypted", hint) from error
    if exported_cluster != cluster:
        raise RefusedError(
            Refusal.CLUSTER_NAME_MISMATCH, f"{file} belongs to the cluster {exported_cluster}, not to {cluster}"
        )
    return files


def _decrypt_export(encrypted: bytes, passphrase: str) -> bytes:
    """Decrypt an export. Until 0.7.0, the byte order mark of a passphrase file became part of the passphrase."""
    try:
        return _decrypt(encrypted, passphrase)
    except DecryptError as error:
        if _WORK_FACTOR_MESSAGE in str(error):
            raise
        return _decrypt(encrypted, f"\ufeff{passphrase}")


def _decrypt(encrypted: bytes, passphrase: str) -> bytes:
    """Decrypt with retries. pyrage benchmarks the machine and refuses slow work, which a brief load spike can trigger."""
    for _ in range(_DECRYPT_ATTEMPTS - 1):
        try:
            return bytes(age.decrypt(encrypted, passphrase))
        except DecryptError as error:
            if _WORK_FACTOR_MESSAGE not in str(error):
                raise
        time.sleep(1)
    return bytes(age.decrypt(encrypted, passphrase))


def validate_state_files(files: Mapping[str, bytes], state: StateDirectory) -> None:
    """Raise NexusError if a deploy would reject any of the files."""
    for name, content in files.items():
        if name == SECRETS_FILE:
            store.parse_vault_file(content, state.path / name)
        else:
            state.parse(name, content)


def back_up_files(directory: Path, files: Mapping[str, bytes]) -> Path:
    """Write the files to a new numbered subdirectory and return it. Earlier backups are never overwritten."""
    for number in count(1):
        backup = directory / _BACKUP_NAME_FORMAT.format(number)
        try:
            backup.mkdir(mode=0o700)
            break
        except FileExistsError:
            continue
    for name, content in files.items():
        write_atomically(backup / name, content)
    return backup
