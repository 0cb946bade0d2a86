"""Test the validation of SSH host certificates created with ssh-keygen."""

from __future__ import annotations

import subprocess
from base64 import b64decode
from pathlib import Path

import paramiko
import pytest

from fabfile.session.ssh.host_keys.known_hosts import ChangedKeyError, PinnedKeys, RevokedKeyError, UnknownKeyError

VALID_OPTIONS = "-s ca -h -n web.test"


def keygen(directory: Path, options: str, *extra_args: str) -> None:
    subprocess.run(["ssh-keygen", "-q", *options.split(), *extra_args], cwd=directory, check=True, capture_output=True)


def blob(directory: Path, name: str) -> bytes:
    return b64decode((directory / f"{name}.pub").read_text().split()[1])


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("keys")
    for options in ("-f ca -t rsa -b 2048", "-f other -t ed25519", "-f host -t ed25519"):
        keygen(directory, options, "-N", "")
    return directory


def certified_key(keys: Path, options: str = VALID_OPTIONS) -> paramiko.PKey:
    """Return the host key with a certificate, as it is received in a handshake."""
    keygen(keys, f"{options} -I web -z 7 host.pub")
    return paramiko.Ed25519Key(data=blob(keys, "host-cert"))


@pytest.fixture
def pinned(keys: Path) -> PinnedKeys:
    return PinnedKeys("[web.test]:2222", authorities=[blob(keys, "ca")])


@pytest.mark.parametrize("options", [VALID_OPTIONS, "-s ca -h -n a,*.test -V -1h:+1h"])
def test_certified_key_is_accepted(keys: Path, pinned: PinnedKeys, options: str) -> None:
    pinned.check(certified_key(keys, options))


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("-s other -h -n web.test", "another authority"),
        ("-s ca -n web.test", "is a user certificate"),
        ("-s ca -h -n db.test", "is not valid for web.test"),
        ("-s ca -h", "is not valid for"),
        (f"{VALID_OPTIONS} -V -2h:-1h", "has expired"),
        (f"{VALID_OPTIONS} -V +1h:+2h", "not valid yet"),
        (f"{VALID_OPTIONS} -O critical:a=b", "critical options"),
        (f"{VALID_OPTIONS} -t ssh-rsa", "SHA-1"),
    ],
)
def test_invalid_certificate_is_rejected_with_the_reason(keys: Path, pinned: PinnedKeys, options: str, reason: str) -> None:
    with pytest.raises(UnknownKeyError) as caught:
        pinned.check(certified_key(keys, options))
    assert reason in caught.value.uncertified


def test_certificate_with_a_substituted_key_is_rejected(keys: Path, pinned: PinnedKeys) -> None:
    certified_key(keys)
    forged = blob(keys, "host-cert").replace(blob(keys, "host")[-32:], blob(keys, "other")[-32:])
    with pytest.raises(UnknownKeyError) as caught:
        pinned.check(paramiko.Ed25519Key(data=forged))
    assert "has an invalid signature" in caught.value.uncertified


@pytest.mark.parametrize("revoked", ["ca", "host", "host-cert"])
@pytest.mark.parametrize("source", ["known_hosts", "list", "krl"])
def test_revoked_authority_key_or_certificate_is_rejected(keys: Path, pinned: PinnedKeys, revoked: str, source: str) -> None:
    key = certified_key(keys)
    keygen(keys, f"-k -f krl {revoked}.pub")
    pinned.revoked_file = {"list": keys / f"{revoked}.pub", "krl": keys / "krl"}.get(source)
    pinned.revoked = [] if pinned.revoked_file else [(blob(keys, revoked), "known_hosts:1")]
    with pytest.raises(RevokedKeyError):
        pinned.check(key)


def test_pinned_key_takes_precedence_over_a_certificate(keys: Path, pinned: PinnedKeys) -> None:
    pinned.keys = [("ssh-ed25519", blob(keys, "other"))]
    with pytest.raises(ChangedKeyError):
        pinned.check(certified_key(keys))
