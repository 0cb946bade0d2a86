"""Two real btrfs images, with the sender and the receiver between them on loopback addresses."""

from __future__ import annotations

import mmap
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Thread

import pytest

from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.standby import Snapshot, StandbyRecord
from nexus_agents.standby import btrfs, contents, main, receiver, scrub
from nexus_agents.standby.channel import Channel, Reply, Request
from nexus_agents.standby.image import Image
from nexus_agents.standby.roles import apply_record, dissolve
from nexus_agents.standby.sender import Sender, SenderStatus

ADDRESSES = {"a": "127.0.8.1", "b": "127.0.8.2"}
RECORD = StandbyRecord(generation=2, active="a", standby="b", addresses=ADDRESSES, volumes=("data",))


@dataclass
class Pair:
    images: dict[str, Image]
    port: int

    def apply(self, record: StandbyRecord, *hosts: str) -> list[str]:
        return [name for host in hosts or ADDRESSES for name in apply_record(self.images[host], record, host)]

    def send(self, host: str = "a") -> Sender:
        with closing(Sender(self.images[host], self.port)) as sender:
            sender.run_cycle(self.images[host].read_state())
        return sender

    def data(self, host: str) -> Path:
        return self.images[host].volumes_dir / "data"

    def copy(self, host: str = "b") -> Path:
        snapshot = self.images[host].read_state().copy
        assert snapshot
        return self.images[host].path_of(snapshot) / "data"

    def request(self, source: str, request: Request, stream: bytes = b"") -> Reply:
        with closing(Channel(socket.create_connection((ADDRESSES["b"], self.port), 10, (source, 0)))) as channel:
            channel.send(request)
            with suppress(ConnectionError):
                for chunk in (stream, b"") if stream else ():
                    channel.send_chunk(chunk)
            return channel.receive(Reply)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    """The host `a` is active, and has the empty volume `data`."""
    if os.geteuid() or not shutil.which("mkfs.btrfs") or "btrfs" not in Path("/proc/filesystems").read_text():
        pytest.skip("needs root, btrfs and btrfs-progs")
    images = {host: Image("shop", tmp_path / host, tmp_path / f"run-{host}") for host in ADDRESSES}
    with socket.socket() as reservation:  # never listens; the wildcard gets a port that is free on both addresses
        reservation.bind(("", 0))
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        port = reservation.getsockname()[1]
        servers = {host: socket.create_server((address, port)) for host, address in ADDRESSES.items()}

    def accept(host: str) -> None:
        with suppress(OSError):
            while True:
                receiver.serve(servers[host].accept()[0], lambda app: replace(images[host], app=app))

    try:
        for host, image in images.items():
            image.create()
            image.mount()
            Thread(target=accept, args=(host,), daemon=True).start()
        pair = Pair(images, port)
        pair.apply(replace(RECORD, generation=1, volumes=()))
        contents.stage(images["a"], "data", None)
        contents.commit(images["a"], "data")
        pair.apply(RECORD)
        yield pair
    finally:
        for host, image in images.items():
            servers[host].shutdown(socket.SHUT_RDWR)
            servers[host].close()
            image.destroy()


def swapped(pair: Pair, **changes: object) -> StandbyRecord:
    copy = pair.images["b"].read_state().copy
    assert copy
    return replace(RECORD, generation=3, active="b", standby="a", promote_from=copy.sequence, **changes)  # type: ignore[arg-type]


def test_unsynced_and_mapped_writes_are_copied_and_an_idle_volume_is_not(pair: Pair) -> None:
    with open(pair.data("a") / "file", "w+b", buffering=0) as file:
        file.write(b"first")
        with mmap.mmap(file.fileno(), 5) as mapped:
            for text in (b"again", b"third"):
                mapped[:] = text
                copy = pair.send().status.copy
                assert (pair.copy() / "file").read_bytes() == text
    assert pair.send().status.copy == copy


@pytest.mark.parametrize("is_grown", [False, True])
def test_confirmed_copy_is_in_the_image_file(pair: Pair, tmp_path: Path, is_grown: bool) -> None:
    """A copy of the image file has only what a power cut would leave.

    The copy is mounted, as after a reboot, because `fsync` may write only to the log of btrfs, which a mount replays. An
    image that has not grown yet usually commits the whole transaction instead.
    """
    standby = pair.images["b"]
    if is_grown:
        standby.grow()
    (pair.data("a") / "file").write_text("confirmed")
    confirmed = pair.send().status.copy
    with standby.locked("receiver"), standby.locked():
        btrfs.run("cp", "--sparse=always", standby.file, tmp_path / "image")
        standby.destroy()
        standby.directory.mkdir(parents=True)
        (tmp_path / "image").rename(standby.file)
        standby.mount()
    assert standby.read_state().copy == confirmed
    assert (pair.copy() / "file").read_text() == "confirmed"


def test_swapped_roles_continue_incrementally_and_leave_no_old_copy(pair: Pair) -> None:
    (pair.data("a") / "large").write_bytes(os.urandom(1 << 20))
    pair.send()
    assert not pair.data("b").exists()
    assert pair.apply(swapped(pair)) == []
    assert not pair.data("a").exists()
    (pair.data("b") / "new").touch()
    before = (pair.copy("a") / "large").stat()
    assert pair.send("b").status.problem == ""
    assert sorted(os.listdir(pair.copy("a"))) == ["large", "new"]
    assert (pair.copy("a") / "large").stat().st_ctime_ns == before.st_ctime_ns


def test_demoted_host_retains_what_it_has_not_sent(pair: Pair) -> None:
    pair.send()
    (pair.data("a") / "unsent").touch()
    [old] = pair.apply(swapped(pair, retains_copies=True))
    assert pair.send("b").status.problem == ""
    contents.delete_unused(pair.images["a"])
    dissolve(pair.images["a"])
    assert os.listdir(pair.images["a"].volumes_dir / old) == ["unsent"]


def test_removing_an_old_copy_spares_the_others_of_its_takeover(pair):
    image = pair.images["a"]
    contents.stage(image, "other", None)
    contents.commit(image, "other")
    (image.volumes_dir / "other/kept").touch()
    with image.locked():
        removed, kept = contents.retire_live(image, image.old / "takeover")
        contents.drop(image, removed)
    contents.delete_unused(image)
    assert os.listdir(image.old / "takeover") == ["other"]
    assert os.listdir(image.volumes_dir / kept) == ["kept"]


def test_volume_that_has_not_joined_is_retained_but_never_promoted(pair: Pair) -> None:
    contents.stage(pair.images["a"], "other", None)
    contents.commit(pair.images["a"], "other")
    pair.send()
    assert [name.partition(".")[0] for name in pair.apply(swapped(pair, retains_copies=True))] == ["data", "other"]
    contents.finish_commits(pair.images["b"])
    assert not os.path.lexists(pair.images["b"].volumes_dir / "other")


def test_copy_that_is_older_than_the_move_is_not_promoted(pair: Pair) -> None:
    pair.send()
    with pytest.raises(OSError, match="no current copy"):
        pair.apply(replace(swapped(pair), promote_from=99), "b")


def test_missing_volume_never_overwrites_the_copy(pair: Pair) -> None:
    (pair.data("a") / "file").touch()
    pair.send()
    shutil.rmtree(pair.data("a").resolve())
    assert "no data" in pair.send().status.problem
    assert os.listdir(pair.copy()) == ["file"]


def test_nested_subvolume_is_reported_instead_of_being_omitted(pair: Pair) -> None:
    btrfs.run("btrfs", "subvolume", "create", pair.data("a") / "inner")
    assert "data/inner is a btrfs subvolume" in pair.send().status.problem


@pytest.mark.parametrize(
    ("source", "request_"),
    [
        ("127.0.8.3", Request(app="shop", generation=2)),
        (ADDRESSES["a"], Request(app="shop", generation=1)),
        (ADDRESSES["a"], Request(app="other", generation=2)),
        (ADDRESSES["a"], Request(app="../shop", generation=2)),
    ],
)
def test_only_the_active_host_of_the_current_generation_is_served(pair: Pair, source: str, request_: Request) -> None:
    assert pair.request(source, request_).error


def test_stream_cannot_write_outside_the_image(pair: Pair, tmp_path: Path) -> None:
    """The stream of a real snapshot is changed to create its file through an absolute symlink."""
    image, snapshot, victim = pair.images["a"], Snapshot(sequence=9, token="0" * 16, at=1), tmp_path / "victim"
    victim.mkdir()
    (image.live / "a-link").symlink_to(victim)
    (image.live / "b-real").mkdir()
    (image.live / "b-real" / "planted").touch()
    btrfs.snapshot(image.live, image.path_of(snapshot), read_only=True)
    stream = subprocess.run(["btrfs", "send", image.path_of(snapshot)], capture_output=True, check=True).stdout
    forged = with_checksums(stream.replace(b"b-real/planted", b"a-link/planted"))
    assert forged != stream
    reply = pair.request(ADDRESSES["a"], Request(app="shop", generation=2, snapshot=snapshot), forged)
    assert ("a-link/planted" in reply.error, os.listdir(victim)) == (True, []), reply


def with_checksums(stream: bytes) -> bytes:
    """Recompute the CRC-32C of each command. See the send stream format in btrfs's documentation."""
    result, position = bytearray(stream), 17
    while position < len(result):
        end, crc = position + 10 + int.from_bytes(result[position : position + 4], "little"), 0
        result[position + 6 : position + 10] = bytes(4)
        for byte in result[position:end]:
            crc ^= byte
            for _ in range(8):
                crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
        result[position + 6 : position + 10], position = crc.to_bytes(4, "little"), end
    return bytes(result)


def damage(image: Image, marker: bytes) -> None:
    """Overwrite the first bytes of the block that starts with `marker`, as a faulty disk would."""
    btrfs.sync(image.root)
    with open(image.file, "r+b") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
        os.pwrite(file.fileno(), b"rotten", content.find(marker, 0))
        os.fsync(file)


def test_damaged_standby_keeps_its_copy_until_a_full_one_has_arrived(pair: Pair) -> None:
    standby, content = pair.images["b"], os.urandom(1 << 16)
    (pair.data("a") / "photo").write_bytes(content)
    copy = pair.send().status.copy
    damage(standby, content[:32])
    scrub.scrub(standby)
    assert (standby.read_state().damage, standby.read_state().copy) == ("data/photo", copy)
    assert pair.send().status.problem == ""
    assert (standby.read_state().damage, (pair.copy() / "photo").read_bytes()) == ("", content)
    repaired = pair.send().status.copy
    scrub.scrub(standby)
    assert (standby.read_state().damage, pair.send().status.copy) == ("", repaired)


def test_damage_on_the_active_host_is_named_until_the_file_is_replaced(pair: Pair) -> None:
    active, content = pair.images["a"], os.urandom(1 << 16)
    copy = pair.send().status.copy
    (pair.data("a") / "photo").write_bytes(content)
    damage(active, content[:32])
    with closing(Sender(active, pair.port)) as sender:
        assert not any(sender.run_cycle(active.read_state()) for _ in range(5))
    assert (sender.has_read_error, active.read_state().copy) == (True, copy)
    for _ in range(2):
        scrub.scrub(active)
        assert active.read_state().damage == "data/photo"
    (pair.data("a") / "photo").unlink()
    scrub.scrub(active)
    assert (active.read_state().damage, pair.send().status.problem) == ("", "")


def test_move_repairs_a_damaged_active_host(pair: Pair) -> None:
    content = os.urandom(1 << 16)
    (pair.data("a") / "photo").write_bytes(content)
    pair.send()
    damage(pair.images["a"], content[:32])
    scrub.scrub(pair.images["a"])
    assert pair.send().status.problem == ""
    pair.apply(swapped(pair))
    assert pair.send("b").status.problem == ""
    assert (pair.copy("a") / "photo").read_bytes() == content


def test_sparse_file_with_a_new_hole_is_copied(pair: Pair) -> None:
    (file := pair.data("a") / "disk").write_bytes(os.urandom(4 << 20))
    pair.send()
    btrfs.run("fallocate", "--punch-hole", "--offset", "4096", "--length", "3M", file)
    assert pair.send().status.problem == ""
    assert (pair.copy() / "disk").read_bytes() == file.read_bytes()
    assert pair.request(ADDRESSES["a"], Request(app="shop", generation=2)).stream_version == btrfs.receivable_version()


def test_backup_reads_the_old_copy_that_a_restore_has_left(pair: Pair) -> None:
    image = pair.images["a"]
    (pair.data("a") / "before").touch()
    contents.stage(image, "data", None)
    [old] = contents.commit(image, "data")
    with contents.frozen(image, old) as previous, contents.frozen(image, "data") as current:
        assert (os.listdir(previous), os.listdir(current)) == (["before"], [])


def test_min_free_is_stored_within_a_generation(pair: Pair) -> None:
    pair.apply(replace(RECORD, min_free=7 << 30))
    pair.apply(replace(RECORD, generation=1, min_free=1 << 30))
    assert pair.images["a"].space().min_free == 7 << 30


def test_transfers_do_not_queue_behind_a_slow_one(pair: Pair) -> None:
    request = Request(app="shop", generation=2, snapshot=Snapshot(sequence=9, token="0" * 16, at=1))
    with pair.images["b"].locked("receiver"):
        reply = pair.request(ADDRESSES["a"], request, b"stream")
    assert "still writing an earlier copy" in reply.error
    assert pair.send().status.problem == ""


def test_shutdown_extends_its_stop_timeout_while_transfers_make_progress(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transfer takes 600 s, the next one is smaller, and that one stalls after another 600 s."""
    clock, extended_at, image = [1.0], [], pair.images["a"]

    def sleep(_: float) -> None:
        clock[0] += 1
        sent = int(clock[0]) * 1000 if clock[0] < 600 else int(min(clock[0], 1200))
        copy = Snapshot(sequence=1 + (clock[0] >= 600), token="0" * 16, at=1)
        image.write_runtime_file("json", encode(SenderStatus(sent=sent, copy=copy)))

    monkeypatch.setattr(main, "now", lambda: clock[0])
    monkeypatch.setattr(main, "sleep", sleep)
    monkeypatch.setattr(main, "notify", lambda text: extended_at.append((clock[0], text)))
    monkeypatch.setattr(main, "_own_name", lambda: "a")
    monkeypatch.setattr(main, "_has_last_changes", lambda _: True)
    monkeypatch.setattr(main, "Image", lambda _: image)
    assert main.main(["shutdown", "shop"]) == 1
    assert extended_at == [(at, "EXTEND_TIMEOUT_USEC=20000000") for at in range(6, 1321, 5)]
