"""Tests of the public keys that `access.add` accepts."""

from __future__ import annotations

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from fabfile.common.errors import InputError, RefusedError
from fabfile.operations.access.operations import with_key
from fabfile.operations.access.public_keys import parse_public_key
from nexus_agents.protocol.access import DeployKey


def public(private):
    return private.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


PRIVATE = ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32))
PUBLIC = public(PRIVATE)


@pytest.mark.parametrize("text", [PUBLIC, f"{PUBLIC} ci@runner\r\n", f"# for CI\n\n  {PUBLIC.replace(' ', chr(9))} a b\n"])
def test_key_is_read_without_its_comment(text):
    assert parse_public_key(text, "ci.pub") == PUBLIC


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "has 0 lines"),
        (f"{PUBLIC}\n{PUBLIC}", "has 2 lines"),
        (f'command="sh" {PUBLIC}', "without options"),
        (PUBLIC[:-8], "corrupt or incomplete"),
        (PUBLIC.replace("ssh-ed25519", "ssh-rsa"), "corrupt or incomplete"),
        (PRIVATE.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode(), "is a private key"),
        (public(rsa.generate_private_key(65537, 1024)), "at least 2048 bits"),  # noqa: S505
    ],
    ids=lambda value: value if len(value) < 25 else "",
)
def test_anything_else_is_refused(text, problem):
    with pytest.raises(InputError, match=problem):
        parse_public_key(text, "ci.pub")


def test_adding_a_key_again_changes_nothing_and_a_conflict_is_refused():
    existing = {"ci": DeployKey(name="ci", app="shop", public_key=PUBLIC, added_at=1)}
    assert with_key(existing, DeployKey(name="ci", app="shop", public_key=PUBLIC, added_at=2)) == existing
    for name, app, key in (("ci", "shop", "other"), ("ci", "blog", PUBLIC), ("other", "shop", PUBLIC)):
        with pytest.raises(RefusedError, match="already"):
            with_key(existing, DeployKey(name=name, app=app, public_key=key))
