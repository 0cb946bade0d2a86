"""Test exporting and importing a cluster's secrets. Most files use a low scrypt work factor, for speed.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.session.workspace.vault.export import export_state, import_state
from fabfile.session.workspace.vault.store import Vault
from tests.support.age_files import PASSPHRASE
from tests.unit.session.workspace.vault.test_export import EXPORTED, files, make_state


@pytest.mark.slow
def test_export_and_import_round_trip(tmp_path: Path) -> None:
    """The export is an age file and contains no secret in plain text."""
    source, target = make_state(tmp_path / "a"), tmp_path / "b" / "prod"
    encrypted = export_state(source, PASSPHRASE)
    assert encrypted.startswith(b"age-encryption.org/v1\n-> scrypt ")
    sensitive = [
        EXPORTED.gossip,
        EXPORTED.management,
        EXPORTED.gossip_next,
        EXPORTED.authority.key,
        PASSPHRASE,
        "0123456789abcdef",
        "gossip",
    ]
    sensitive += [t.secret for t in EXPORTED.tokens.values()] + [p.key for p in EXPORTED.certs.values()]
    assert not [s for s in sensitive if (s or "").strip().encode() in encrypted]
    (tmp_path / "f").write_bytes(encrypted)
    import_state(tmp_path / "f", target, PASSPHRASE, replace=False)
    expected = {n: c for n, c in files(source).items() if n != "verified.json"}  # verification is per operator
    assert files(target) == expected
    assert Vault(target).load() == EXPORTED
