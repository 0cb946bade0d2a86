"""Test that known_hosts files are read as OpenSSH reads them, and that invalid lines are skipped."""

from __future__ import annotations

import re
import subprocess
import time
from dataclasses import replace
from pathlib import Path

import paramiko
import pytest

from fabfile.common.errors import HostError, HostKeyError
from fabfile.config.model.cluster import SshDefaults
from fabfile.session.ssh.host_keys.known_hosts import KnownHosts
from fabfile.session.ssh.host_keys.trust import fetch_host_key, pin_key, pinned_fingerprints
from fabfile.session.ssh.remote import Remote
from tests.support.hosts.loopback_sshd import Sshd, make_remote


def connect_error(server: Sshd, directory: Path, known_hosts: str, config: str = "") -> str:
    """Connect and return the host key error, or "" on success. `{}` in `known_hosts` stands for the server's key."""
    base = make_remote(server, directory)
    key = f"{server.host_key.get_name()} {server.host_key.get_base64()}"
    (directory / "known_hosts").write_text(known_hosts.replace("{}", key).replace("PORT", str(server.port)))
    ssh = base.cluster.ssh
    if config:
        (directory / "config").write_text(config.replace("FOLDER", str(directory)))
        ssh = SshDefaults(None if "UserKnownHostsFile" in config else ssh.known_hosts, directory / "config")
    remote = Remote(replace(base.cluster, ssh=ssh), base.host)
    try:
        remote.run(["true"])
    except HostKeyError as error:
        return f"{error}\n{error.hint}"
    finally:
        remote.close()
    return ""


OTHER_KEY = f"ecdsa-sha2-nistp256 {paramiko.ECDSAKey.generate().get_base64()}"
UNUSUAL_LINES = (
    "@cert-authority * ssh-ed25519 AAAA\n@revoked x ssh-rsa\n@what is this\nhalf\n\xff\n1 35 123 x\n[127.0.0.1]:PORT a\n"
)


@pytest.mark.parametrize(
    "known_hosts",
    [
        UNUSUAL_LINES + "[127.0.0.1]:PORT {}\n",
        "# c\n[127.0.0.*]:PORT {} me\n",
        "a,[127.0.0.?]:* {}\n",
        "127.0.0.1 {}\n",
        f"[127.0.0.1]:PORT {OTHER_KEY}\n[127.0.0.1]:PORT {{}}\n",
        f"@revoked * {OTHER_KEY}\n[127.0.0.1]:PORT {{}}\n",
        "!other,* {}\n",
        "[127.0.0.1]:PORT ssh-ed25519 AAAA\n[127.0.0.1]:PORT {}\n",
    ],
)
def test_pinned_key_is_accepted(server: Sshd, tmp_path: Path, known_hosts: str) -> None:
    """An entry matches by name, by wildcard or without the port, regardless of the other lines."""
    assert connect_error(server, tmp_path, known_hosts) == ""


@pytest.mark.parametrize(
    ("known_hosts", "pattern"),
    [
        (f"[127.0.0.1]:PORT {OTHER_KEY}\n", "has CHANGED"),
        (f"127.0.0.1 {OTHER_KEY}\n", "is unknown"),
        ("", "is unknown"),
        ("!127.0.0.1,![127.0.0.1]:*,* {}\n", "is unknown"),
        ("other {}\n", "is unknown"),
        ("[127.0.0.1]:PORT {}\n@revoked * {}\n", "is rejected: revoked by .*known_hosts:2"),
        (f"@cert-authority * {OTHER_KEY}\n", "@cert-authority line matches the host, but the host offered no certificate"),
        ("[127.0.0.1]:PORT ecdsa-sha2-nistp256 AAAA\n", "known_hosts:1 matches the host, but its key is invalid"),
    ],
)
def test_changed_unknown_or_revoked_key_is_rejected(server: Sshd, tmp_path: Path, known_hosts: str, pattern: str) -> None:
    """If a line matches the host but is unusable, the error explains why."""
    assert re.search(pattern, connect_error(server, tmp_path, known_hosts), re.DOTALL)


@pytest.mark.parametrize("kind", ["text", "krl", "none"])
def test_key_in_revokedhostkeys_is_rejected(server: Sshd, tmp_path: Path, kind: str) -> None:
    """The file is a list of keys or a KRL. If it is missing, every key is rejected, as in OpenSSH."""
    public = tmp_path / "host.pub"
    public.write_text(f"{server.host_key.get_name()} {server.host_key.get_base64()}\n")
    if kind == "text":
        (tmp_path / "revoked").write_text(public.read_text())
    if kind == "krl":
        subprocess.run(["ssh-keygen", "-q", "-k", "-f", str(tmp_path / "revoked"), str(public)], check=True)
    error = connect_error(server, tmp_path, "[127.0.0.1]:PORT {}\n", "RevokedHostKeys FOLDER/revoked")
    assert ("cannot be read" if kind == "none" else "revoked by") in error


def test_key_not_in_revokedhostkeys_is_accepted(server: Sshd, tmp_path: Path) -> None:
    other = tmp_path / "other.pub"
    other.write_text(OTHER_KEY + "\n")
    for command in (["cp", str(other)], ["ssh-keygen", "-q", "-k", "-f"]):
        argv = [*command, str(tmp_path / "revoked"), *([str(other)] if "-k" in command else [])]
        subprocess.run(argv, check=True)
        assert connect_error(server, tmp_path, "[127.0.0.1]:PORT {}\n", "RevokedHostKeys FOLDER/revoked") == ""


def test_known_hosts_file_none_trusts_and_pins_nothing(server: Sshd, tmp_path: Path) -> None:
    """`none` is a keyword, not a file name."""
    config = "UserKnownHostsFile none\nGlobalKnownHostsFile none\n"
    assert "is unknown" in connect_error(server, tmp_path, "[127.0.0.1]:PORT {}\n", config)
    base = make_remote(server, tmp_path)
    cluster = replace(base.cluster, ssh=SshDefaults(None, tmp_path / "config"))
    with pytest.raises(HostError, match="specifies no known_hosts file"):
        fetch_host_key(cluster, base.host)


def test_revoked_key_is_not_offered_for_pinning(server: Sshd, tmp_path: Path) -> None:
    """`trust` reports an error instead of prompting."""
    base = make_remote(server, tmp_path)
    key = f"{server.host_key.get_name()} {server.host_key.get_base64()}"
    (tmp_path / "known_hosts").write_text(f"@revoked * {key}\n")
    with pytest.raises(HostKeyError, match="revoked by"):
        fetch_host_key(base.cluster, base.host)


def test_pinning_preserves_other_lines(tmp_path: Path) -> None:
    """Replacing removes only the host's own lines, not those with a wildcard or a marker."""
    file, key = tmp_path / "known_hosts", paramiko.ECDSAKey.generate()
    other_lines = f"# mine\n@revoked * {OTHER_KEY}\nwhat\n*.test {OTHER_KEY}\nb,c {OTHER_KEY}\n".encode() + b"\xff\n"
    file.write_bytes(other_lines + f"a.test {OTHER_KEY}\n".encode())
    pin_key(file, "a.test", key, replace=True)
    assert file.read_bytes() == other_lines + f"a.test {key.get_name()} {key.get_base64()}\n".encode()
    assert len(pinned_fingerprints(file, "a.test")) == 2


def test_hashed_names_are_found(tmp_path: Path) -> None:
    file = tmp_path / "known_hosts"
    file.write_text(f"[a.test]:22022 {OTHER_KEY}\nb {OTHER_KEY}\n")
    subprocess.run(["ssh-keygen", "-q", "-H", "-f", str(file)], check=True, capture_output=True)
    assert len(pinned_fingerprints(file, "[a.test]:22022")) == 1
    assert pinned_fingerprints(file, "a.test") == []


@pytest.mark.slow  # a benchmark of CPU time
def test_large_file_is_parsed_quickly() -> None:
    """The file has 100,000 lines, half of them hashed."""
    line = "|1|F1E1KeoE/eEWhi10WpGv4OdiO6Y=|3988QV0VE8wmZL7suNrYQLITLCg="
    text = "".join(f"h{n} {OTHER_KEY}\n{line} {OTHER_KEY}\n" for n in range(50_000))
    started = time.thread_time()  # CPU time is unaffected by other load on this machine
    assert len(KnownHosts(text).lookup("h49999")) == 1
    assert time.thread_time() - started < 5
