"""Test exporting and importing a cluster's secrets. Most files use a low scrypt work factor, for speed."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from stat import S_IMODE
from typing import Any

import pyrage
import pytest

from fabfile.common.errors import InputError, NexusError
from fabfile.common.refusals import Refusal
from fabfile.config.model.secrets import Secrets
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.workspace.state import SECRETS_FILE, StateDirectory
from fabfile.session.workspace.vault import export, serialization
from fabfile.session.workspace.vault.export import export_state, import_state, read_export
from fabfile.session.workspace.vault.store import Vault
from tests.support.age_files import PASSPHRASE, encrypt
from tests.support.refusals import refused
from tests.support.samples.cluster import SECRETS

EXPORTED = replace(SECRETS, management="the-management-token", gossip_next="the-next-gossip-key")
DIFFERENT = replace(EXPORTED, management="another-management-token")
BACKUP_PATH = f"before-import-1/{SECRETS_FILE}"


def make_state(root: Path, secrets: Secrets = EXPORTED, name: str = "prod") -> Path:
    """Create a state directory as a deploy leaves it."""
    state = StateDirectory(root / name)
    (state.ensure() / "cluster.json").write_text('{"id": "0123456789abcdef"}')
    state.save_versions({"consul": "1.22.7"})
    state.save_addresses({"m1": HostAddress("10.0.0.1", "10.0.0.1")})
    state.save_acl_digest("digest")
    state.save_verified_at(1.0)
    Vault(root / name).save(secrets)
    return root / name


def files(directory: Path) -> dict[str, bytes]:
    """Return the contents of all files in the directory except the lock, by name."""
    paths = [p for p in directory.iterdir() if p.is_file() and p.name != ".lock"] if directory.is_dir() else []
    return {p.name: p.read_bytes() for p in paths}


def make_export(root: Path, secrets: Secrets = EXPORTED, name: str = "prod") -> Path:
    """Create another operator's export, `shared.age`, and return its path."""
    source = make_state(root / "theirs", secrets, name)
    contents = {n: c.decode() for n, c in files(source).items() if n != "verified.json"}
    file = root / "shared.age"
    file.write_bytes(encrypt(json.dumps({"cluster": name, "files": contents}).encode()))
    return file


def test_imported_state_is_private(tmp_path: Path) -> None:
    import_state(make_export(tmp_path), tmp_path / "mine" / "prod", PASSPHRASE, replace=False)
    local = tmp_path / "mine" / "prod"
    assert S_IMODE(local.stat().st_mode) == 0o700
    assert {S_IMODE(p.stat().st_mode) for p in local.iterdir()} == {0o600}
    assert Vault(local).load() == EXPORTED
    assert StateDirectory(local).cluster_id == "0123456789abcdef"
    assert StateDirectory(local).addresses() == {"m1": HostAddress("10.0.0.1", "10.0.0.1")}


def test_export_refuses_directory_without_secrets(tmp_path: Path) -> None:
    with refused(Refusal.SECRETS_MISSING):
        export_state(tmp_path / "none", PASSPHRASE)
    StateDirectory(tmp_path / "prod").ensure_cluster_id()
    with refused(Refusal.SECRETS_MISSING, naming="prod"):
        export_state(tmp_path / "prod", PASSPHRASE)


@pytest.mark.parametrize("passphrase", ["", "wrong", PASSPHRASE + " ", PASSPHRASE.upper()])
def test_wrong_passphrase_imports_nothing(tmp_path: Path, passphrase: str) -> None:
    file, local = make_export(tmp_path), tmp_path / "mine" / "prod"
    with pytest.raises(NexusError, match="passphrase") as caught:
        import_state(file, local, passphrase, replace=True)
    assert str(file) in caught.value.message
    assert files(local) == {}


@pytest.mark.parametrize("damage", ["empty", "text", "cut", "flipped", "header", "tail"])
def test_corrupt_export_imports_nothing(tmp_path: Path, damage: str) -> None:
    file, local = make_export(tmp_path), make_state(tmp_path / "mine", DIFFERENT)
    original, before = file.read_bytes(), files(local)
    middle = len(original) // 2
    file.write_bytes(
        {
            "empty": b"",
            "text": b"hello\n",
            "cut": original[:-20],
            "tail": original + b"x",
            "flipped": original[:middle] + bytes([original[middle] ^ 1]) + original[middle + 1 :],
            "header": original.replace(b"v1", b"v9", 1),
        }[damage]
    )
    with pytest.raises(NexusError) as caught:
        import_state(file, local, PASSPHRASE, replace=True)
    assert str(file) in caught.value.message
    assert files(local) == before


def test_missing_export_raises_input_error(tmp_path: Path) -> None:
    """A missing file or a directory must not be reported as a wrong passphrase."""
    for path in (tmp_path / "none", tmp_path):
        with pytest.raises(InputError, match=r"not found|is a directory"):
            import_state(path, tmp_path / "prod", PASSPHRASE, replace=False)


def test_errors_show_paths_relative_to_the_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "prod").mkdir()
    (tmp_path / "prod" / SECRETS_FILE).write_text("{")
    with pytest.raises(NexusError, match=rf"^prod/{SECRETS_FILE} cannot be read"):
        Vault(tmp_path / "prod").load()
    with pytest.raises(InputError, match=r"^copy\.age: not found$"):
        import_state(tmp_path / "copy.age", tmp_path / "prod", PASSPHRASE, replace=False)


def test_import_refuses_another_cluster_even_with_replace(tmp_path: Path) -> None:
    file, local = make_export(tmp_path, name="stage"), make_state(tmp_path / "mine", DIFFERENT)
    before = files(local)
    for overwrite in (False, True):
        with refused(Refusal.CLUSTER_NAME_MISMATCH, naming=("stage", "prod")):
            import_state(file, local, PASSPHRASE, replace=overwrite)
    assert files(local) == before


def test_import_refuses_different_secrets_without_replace(tmp_path: Path) -> None:
    file, local = make_export(tmp_path), make_state(tmp_path / "mine", DIFFERENT)
    before = files(local)
    with refused(Refusal.SECRETS_CONFLICT) as caught:
        import_state(file, local, PASSPHRASE, replace=False)
    assert "--replace" in caught.value.hint
    assert files(local) == before


def test_replaced_secrets_are_backed_up(tmp_path: Path) -> None:
    file, local = make_export(tmp_path), make_state(tmp_path / "mine", DIFFERENT)
    before = files(local)[SECRETS_FILE]
    import_state(file, local, PASSPHRASE, replace=True)
    assert Vault(local).load() == EXPORTED
    assert (local / BACKUP_PATH).read_bytes() == before
    assert S_IMODE((local / BACKUP_PATH).stat().st_mode) == 0o600


def test_identical_secrets_are_imported_without_replace(tmp_path: Path) -> None:
    file, local = make_export(tmp_path), make_state(tmp_path / "mine")
    import_state(file, local, PASSPHRASE, replace=False)
    assert Vault(local).load() == EXPORTED


def test_each_replacing_import_gets_its_own_backup(tmp_path: Path) -> None:
    local, versions = make_state(tmp_path / "mine", DIFFERENT), [replace(EXPORTED, management=f"m{n}") for n in range(3)]
    backups = [import_state(make_export(tmp_path, secrets), local, PASSPHRASE, replace=True) for secrets in versions]
    assert backups == [local / f"before-import-{n}" for n in (1, 2, 3)]
    assert [Vault(directory).load() for directory in backups if directory] == [DIFFERENT, *versions[:2]]
    assert Vault(local).load() == versions[2]


def test_different_cluster_id_requires_replace_and_is_backed_up(tmp_path: Path) -> None:
    """The ID of a running cluster is as important as its secrets."""
    file, local = make_export(tmp_path), make_state(tmp_path / "mine")
    (local / "cluster.json").write_text('{"id": "fedcba9876543210"}')
    with refused(Refusal.OTHER_CLUSTER):
        import_state(file, local, PASSPHRASE, replace=False)
    backup = import_state(file, local, PASSPHRASE, replace=True)
    assert StateDirectory(local).cluster_id == "0123456789abcdef"
    assert backup is not None
    assert StateDirectory(backup).cluster_id == "fedcba9876543210"


SERIALIZED = serialization.serialize_secrets(EXPORTED)
CORRUPT_FILES = {
    SECRETS_FILE: [
        b"",
        b"{}",
        b"[]",
        SERIALIZED[: len(SERIALIZED) // 2],
        b"[" * 100_000,
        SERIALIZED.replace(b'"serial"', b'"future_field"'),
    ],
    "cluster.json": [b"", b"[]", b"null", b"{}", b'{"id": 1}'],
    "versions.json": [b"[]", b"null", b'{"consul": null}'],
    "addresses.json": [b"[]", b'{"m1": "10.0.0.1"}'],
    "acl.json": [b"null"],
}


@pytest.mark.parametrize(
    ("name", "content"), [(name, content) for name, cases in CORRUPT_FILES.items() for content in cases]
)
def test_corrupt_state_file_stops_export_and_import(tmp_path: Path, name: str, content: bytes) -> None:
    source, local = make_state(tmp_path / "here"), make_state(tmp_path / "mine", DIFFERENT)
    (source / name).write_bytes(content)
    with pytest.raises(NexusError, match=name):
        export_state(source, PASSPHRASE)
    before, contents = files(local), {n: c.decode() for n, c in files(source).items() if n != "verified.json"}
    (tmp_path / "shared.age").write_bytes(encrypt(json.dumps({"cluster": "prod", "files": contents}).encode()))
    with pytest.raises(NexusError, match=r"shared\.age: the export is corrupt: ") as caught:
        import_state(tmp_path / "shared.age", local, PASSPHRASE, replace=True)
    assert "nothing was changed" in caught.value.hint
    assert files(local) == before
    assert not list(local.glob("before-import*"))


@pytest.mark.parametrize("overwrite", [True, False])
def test_repeated_import_does_not_overwrite_the_backup(tmp_path: Path, overwrite: bool) -> None:
    """An interrupted import must be safe to re-run."""
    file, local = make_export(tmp_path), make_state(tmp_path / "mine", DIFFERENT)
    before = files(local)[SECRETS_FILE]
    import_state(file, local, PASSPHRASE, replace=True)
    import_state(file, local, PASSPHRASE, replace=overwrite)
    assert (local / BACKUP_PATH).read_bytes() == before


def test_import_writes_only_known_file_names(tmp_path: Path) -> None:
    """A crafted export must not write outside the state directory."""
    file, local = make_export(tmp_path), tmp_path / "mine" / "prod"
    secrets = serialization.serialize_secrets(EXPORTED).decode()
    names = {"../evil": "x", "/tmp/evil-nexus": "x", "evil.json": "x", SECRETS_FILE: secrets}
    file.write_bytes(encrypt(json.dumps({"cluster": "prod", "files": names}).encode()))
    import_state(file, local, PASSPHRASE, replace=False)
    assert files(local) == {SECRETS_FILE: secrets.encode()}
    assert {p.name for p in (tmp_path / "mine").iterdir()} == {"prod", ".gitignore"}
    assert not Path("/tmp/evil-nexus").exists()


@pytest.mark.parametrize("content", [b"", b"hello", b"[]", b"null", b"{}", b'{"cluster": "prod"}', b"\xff"])
def test_age_file_that_is_not_an_export_is_rejected(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "f").write_bytes(encrypt(content))
    with pytest.raises(NexusError, match="cannot be decrypted") as caught:
        import_state(tmp_path / "f", tmp_path / "prod", PASSPHRASE, replace=False)
    assert str(tmp_path / "f") in caught.value.message


@pytest.mark.parametrize(
    "content",
    [{"files": {SECRETS_FILE: "{}"}}, {"cluster": "prod", "files": {}}, {"cluster": "prod", "files": {SECRETS_FILE: 1}}],
)
def test_export_with_missing_or_invalid_fields_is_rejected(tmp_path: Path, content: Mapping[str, Any]) -> None:
    local = make_state(tmp_path / "mine", DIFFERENT)
    (tmp_path / "f").write_bytes(encrypt(json.dumps(content).encode()))
    with pytest.raises(NexusError):
        import_state(tmp_path / "f", local, PASSPHRASE, replace=True)
    assert Vault(local).load() == DIFFERENT


@pytest.mark.parametrize(("failures", "succeeds"), [(2, True), (99, False)])
def test_decryption_is_retried_on_a_busy_machine(
    failures: int, succeeds: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under load, pyrage rejects the work factor as excessive. That cannot be triggered reliably, so it is faked."""
    file, attempts = tmp_path / "prod.age", iter(range(100))
    file.write_bytes(encrypt(json.dumps({"cluster": "prod", "files": {"secrets.json": "{}"}}).encode(), "passphrase"))
    decrypt = pyrage.passphrase.decrypt

    def flaky_decrypt(encrypted: bytes, passphrase: str) -> bytes:
        if next(attempts) < failures:
            raise pyrage.DecryptError("Excessive work parameter for passphrase.\nDecryption would take around 32 seconds.")
        return bytes(decrypt(encrypted, passphrase))

    monkeypatch.setattr(pyrage.passphrase, "decrypt", flaky_decrypt)
    monkeypatch.setattr(export.time, "sleep", lambda _: None)
    if succeeds:
        assert read_export(file, "prod", "passphrase") == {"secrets.json": b"{}"}
    else:
        with pytest.raises(NexusError, match="cannot be decrypted") as error:
            read_export(file, "prod", "passphrase")
        assert "too busy" in error.value.hint


def test_export_whose_passphrase_began_with_a_byte_order_mark_opens(tmp_path: Path) -> None:
    content = json.dumps({"cluster": "prod", "files": {SECRETS_FILE: "{}"}}).encode()
    (file := tmp_path / "old.age").write_bytes(encrypt(content, f"\ufeff{PASSPHRASE}"))
    assert read_export(file, "prod", PASSPHRASE) == {SECRETS_FILE: b"{}"}
