"""Test pinning a host key in a known_hosts file."""

from __future__ import annotations

import os
import stat
import threading
from pathlib import Path

import pytest
from paramiko import ECDSAKey, HostKeys

from fabfile.common.errors import HostError, InputError
from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.session.ssh.host_keys.trust import fetch_host_key, pin_key

OLD, NEW = ECDSAKey.generate(bits=256), ECDSAKey.generate(bits=256)
OLD_KEY, NEW_KEY = (f"{key.get_name()} {key.get_base64()}" for key in (OLD, NEW))


def text_after_pinning(file: Path, text: str, name: str = "web", replace: bool = True) -> str:
    """Pin the new key in a file that contains `text`. Return the resulting text without the added line."""
    file.write_bytes(text.encode("latin-1"))
    pin_key(file, name, NEW, replace)
    new = file.read_bytes().decode("latin-1")
    assert new.endswith(f"{name} {NEW_KEY}\n")
    return new.removesuffix(f"{name} {NEW_KEY}\n")


def test_replacing_keeps_the_key_for_other_names_on_the_line(tmp_path: Path) -> None:
    file = tmp_path / "known_hosts"
    assert text_after_pinning(file, f"web,10.0.0.5,db {OLD_KEY} a b\n") == f"10.0.0.5,db {OLD_KEY} a b\n"
    assert text_after_pinning(file, f"10.0.0.5,WEB {OLD_KEY}\n") == f"10.0.0.5 {OLD_KEY}\n"
    assert text_after_pinning(file, f"[web]:2222,web {OLD_KEY}\nweb {OLD_KEY}\n") == f"[web]:2222 {OLD_KEY}\n"
    assert text_after_pinning(file, f"[web]:2222,web {OLD_KEY}\n", "[web]:2222") == f"web {OLD_KEY}\n"


def test_replacing_removes_only_the_matching_hashed_name(tmp_path: Path) -> None:
    hashed, other = HostKeys.hash_host("web"), HostKeys.hash_host("db")
    text = f"{hashed} {OLD_KEY}\n{other} {OLD_KEY}\n|1|x|y {OLD_KEY}\n|1|a {OLD_KEY}\n"
    assert text_after_pinning(tmp_path / "f", text) == text.partition("\n")[2]


@pytest.mark.parametrize(
    "text",
    [
        "# web\n",
        "",
        "\n \n",
        f"@revoked web {OLD_KEY}\n",
        f"@cert-authority *.web,web {OLD_KEY}\n",
        f"*eb {OLD_KEY}\n",
        f"db {OLD_KEY}\r\n",
        "# B\xe4r\n",
        "web\n",
        f"websites {OLD_KEY}\n",
    ],
)
def test_unrelated_lines_are_preserved_byte_for_byte(tmp_path: Path, text: str) -> None:
    assert text_after_pinning(tmp_path / "known_hosts", text) == text
    assert text_after_pinning(tmp_path / "known_hosts", text, replace=False) == text


def test_newline_is_added_after_an_unterminated_last_line(tmp_path: Path) -> None:
    assert text_after_pinning(tmp_path / "f", f"db {OLD_KEY}", replace=False) == f"db {OLD_KEY}\n"


def test_pinning_preserves_symlink_and_mode(tmp_path: Path) -> None:
    """A new file is created with mode 0600."""
    real, link = tmp_path / "real", tmp_path / "link"
    real.write_text("")
    real.chmod(0o640)
    link.symlink_to("real")
    pin_key(link, "web", NEW)
    assert link.is_symlink()
    assert real.read_text() == f"web {NEW_KEY}\n"
    assert stat.S_IMODE(real.stat().st_mode) == 0o640
    pin_key(tmp_path / "new" / "known_hosts", "web", NEW)
    assert stat.S_IMODE((tmp_path / "new" / "known_hosts").stat().st_mode) == 0o600


@pytest.mark.parametrize("kind", ["device", "pipe", "directory", "link to a device", "socket"])
def test_pinning_refuses_anything_but_a_regular_file(tmp_path: Path, kind: str) -> None:
    """The check comes before the host is contacted, and the path is left unchanged."""
    file = tmp_path / "known_hosts"
    if kind == "device":
        if os.geteuid() != 0:
            pytest.skip("creating a device requires root")
        os.mknod(file, 0o666 | stat.S_IFCHR, os.makedev(1, 3))
    elif kind == "pipe":
        os.mkfifo(file)
    elif kind == "directory":
        file.mkdir()
    elif kind.startswith("link"):
        file.symlink_to("/dev/null")
    else:
        os.mknod(file, 0o600 | stat.S_IFSOCK)
    before = os.lstat(file)
    host = Host("w1", "192.0.2.1", ("worker",))
    cluster = Cluster("c", (host,), tmp_path / "hosts.yml", tmp_path / "c", "dc1", ssh=SshDefaults(known_hosts=file))
    for attempt in (lambda: fetch_host_key(cluster, host), lambda: pin_key(file, "web", NEW, True)):
        with pytest.raises((HostError, InputError), match=r"cannot pin a key in this file|is a directory") as caught:
            attempt()
        assert caught.value.hint
    assert (os.lstat(file).st_mode, os.lstat(file).st_ino) == (before.st_mode, before.st_ino)


def test_concurrent_pinning_loses_no_line(tmp_path: Path) -> None:
    file = tmp_path / "known_hosts"
    threads = [threading.Thread(target=pin_key, args=(file, f"h{n}", NEW)) for n in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(line.split()[0] for line in file.read_text().splitlines()) == sorted(f"h{n}" for n in range(16))
