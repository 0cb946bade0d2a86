"""Tests for the derivation of repository credentials."""

from __future__ import annotations

from nexus_agents.protocol.backups import CONSUL, Destination, Keyring, S3Key
from nexus_agents.protocol.codec import decode, encode

S3 = Destination(
    s3="https://s3.example.com/bucket/",
    key=S3Key(access_key="admin", secret_key="deletes"),
    worker_key=S3Key(access_key="worker", secret_key="appends"),
)
KEYRING = Keyring(master_key="master", destinations={"near": Destination(address="127.0.0.1"), "far": S3})


def test_location_and_password_never_change() -> None:
    """A change would lock every cluster out of its backups. The digest comes from `openssl dgst -sha256 -hmac`."""
    credentials = decode(Keyring, encode(KEYRING)).credentials("far", "data")
    assert credentials.url == "s3:https://s3.example.com/bucket/volume-data"
    assert credentials.password == "b3907be590aad41f52ee7616c09c6ac4c5819bafb3d843ab46163564a5425b97"


def test_repositories_share_no_credentials() -> None:
    values = [v for name in ("data", "consul", CONSUL) for v in KEYRING.credentials("near", name).environment().values()]
    assert len(set(values)) == len(values)


def test_workers_do_not_get_the_login_that_deletes() -> None:
    for name in KEYRING.destinations:
        worker, admin = (KEYRING.credentials(name, "data", admin=admin) for admin in (False, True))
        assert not set(worker.login.values()) & set(admin.login.values())


def test_repr_shows_no_secret() -> None:
    credentials = KEYRING.credentials("far", "data")
    assert [s for s in ("master", "deletes", "appends", credentials.password) if s in repr((KEYRING, credentials))] == []
