"""A connection on loopback whose other end does not read, or receives nothing."""

from __future__ import annotations

import ctypes
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from nexus_agents.standby.channel import CHUNK_SIZE, Channel

SO_ATTACH_FILTER = 26
CHUNKS = 100  # more than the buffers of both ends


@pytest.mark.slow
def test_transfer_outlasts_a_standby_that_stalls() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        ThreadPoolExecutor() as pool,
        closing(Channel(socket.create_connection(server.getsockname()))) as sender,
        closing(Channel(server.accept()[0])) as standby,
    ):
        sending = pool.submit(lambda: [sender.send_chunk(chunk) for chunk in (*[bytes(CHUNK_SIZE)] * CHUNKS, b"")])
        for _ in range(35):
            time.sleep(1)
            assert not sending.done()
            assert not sender.is_unreachable()
        assert sum(1 for _ in standby.receive_chunks()) == CHUNKS


@pytest.mark.slow
def test_standby_that_acknowledges_nothing_is_unreachable() -> None:
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # the BPF program `ret 0`
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        closing(Channel(socket.create_connection(server.getsockname()))) as sender,
        server.accept()[0] as standby,
    ):
        standby.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all)))
        sender.send_chunk(b"lost")
        for _ in range(90):
            if sender.is_unreachable():
                break
            time.sleep(1)
        assert sender.is_unreachable()
