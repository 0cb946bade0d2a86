"""Test working on many hosts in parallel, and the limit on concurrent logins per sshd or jump host."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from fabfile.common.concurrency import get_interruptibly
from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.session.ssh.connect import MAX_CONCURRENT_LOGINS
from fabfile.session.ssh.fleet import MAX_PARALLEL_HOSTS, Fleet, for_each_host
from tests.support.polling import wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the loopback has one address")
ROOT = Path(__file__).resolve().parents[4]
HOST_COUNT = MAX_CONCURRENT_LOGINS + 8
HOLD_SECONDS = 0.3  # seconds for which the server holds each connection open


class SlowPort:
    """A port that holds connections and closes them before any login. `peak` is the most that were open at once."""

    def __init__(self, port: int, expected: int) -> None:
        """Hold the first connections until more than `expected` are open at once."""
        self.port, self.peak, self.current = port, 0, 0
        self._expected, self._reached = expected, threading.Event()
        self._lock = threading.Lock()

    def hold(self, connection: socket.socket) -> None:
        with self._lock:
            self.current += 1
            self.peak = max(self.peak, self.current)
            if self.peak > self._expected:
                self._reached.set()
        self._reached.wait(30)
        self._reached.set()  # after a timeout, do not delay the remaining connections
        time.sleep(HOLD_SECONDS)
        with self._lock:
            self.current -= 1
        connection.close()


@pytest.fixture(autouse=True)
def _fresh_throttle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ignore logins to 127.0.0.1 that earlier tests left pending."""
    monkeypatch.setattr("fabfile.session.ssh.connect._login_semaphores", {})


@contextmanager
def slow_port(expected: int = MAX_CONCURRENT_LOGINS // 2) -> Iterator[SlowPort]:
    with closing(socket.create_server(("0.0.0.0", 0), backlog=256)) as server:
        listener = SlowPort(server.getsockname()[1], expected)

        def serve() -> None:
            with suppress(OSError):
                while True:
                    threading.Thread(target=listener.hold, args=(server.accept()[0],), daemon=True).start()

        threading.Thread(target=serve, daemon=True).start()
        yield listener


def connect_all(hosts: list[Host], directory: Path) -> int:
    """Connect to each host and return the number of failures."""
    ssh = SshDefaults(directory / "known_hosts", None, use_config=False)
    cluster = Cluster("c", tuple(hosts), directory / "hosts.yml", directory, "c", ssh=ssh)
    with Fleet(cluster) as fleet:
        return len(for_each_host(fleet, lambda remote: remote.open())[1])


def hosts_at(port: int, *addresses: str, gateway: str | None = None) -> list[Host]:
    return [
        Host(f"h{n}", addresses[n % len(addresses)], ("worker",), port=port, user="root", gateway=gateway)
        for n in range(HOST_COUNT)
    ]


@pytest.mark.linux
def test_hosts_at_different_addresses_are_not_throttled(tmp_path: Path) -> None:
    """They share no sshd."""
    with slow_port(MAX_CONCURRENT_LOGINS) as listener:
        assert (
            connect_all(hosts_at(listener.port, *(f"127.0.9.{n}" for n in range(1, HOST_COUNT + 1))), tmp_path) == HOST_COUNT
        )
    assert listener.peak > MAX_CONCURRENT_LOGINS


def test_logins_to_one_address_are_throttled(tmp_path: Path) -> None:
    """Hosts behind one NAT router share an address."""
    with slow_port() as listener:
        assert connect_all(hosts_at(listener.port, "127.0.0.1"), tmp_path) == HOST_COUNT
    assert MAX_CONCURRENT_LOGINS / 2 < listener.peak <= MAX_CONCURRENT_LOGINS


def test_logins_through_one_jump_host_are_throttled(tmp_path: Path) -> None:
    with slow_port() as listener:
        gateway = f"root@127.0.0.1:{listener.port}"
        assert (
            connect_all(hosts_at(22, *(f"192.0.2.{n}" for n in range(1, HOST_COUNT + 1)), gateway=gateway), tmp_path)
            == HOST_COUNT
        )
    assert MAX_CONCURRENT_LOGINS / 2 < listener.peak <= MAX_CONCURRENT_LOGINS


def test_parallel_work_is_limited_and_covers_all_hosts(tmp_path: Path) -> None:
    hosts = [Host(f"h{n}", "192.0.2.1", ("worker",)) for n in range(3 * MAX_PARALLEL_HOSTS)]
    cluster = Cluster("c", tuple(hosts), tmp_path / "hosts.yml", tmp_path, "c")
    counter = SlowPort(0, MAX_PARALLEL_HOSTS // 2)
    with closing(socket.socket()) as unused:
        results, errors = for_each_host(Fleet(cluster), lambda _: counter.hold(unused))
    assert (len(results), errors) == (len(hosts), [])
    assert MAX_PARALLEL_HOSTS / 2 < counter.peak <= MAX_PARALLEL_HOSTS


def test_ctrl_c_is_handled_when_a_worker_thread_receives_it(tmp_path: Path) -> None:
    """The main thread must run the handler even though the signal did not interrupt its wait."""
    cluster = Cluster("c", (Host("h1", "192.0.2.1", ("worker",)),), tmp_path / "hosts.yml", tmp_path, "c")
    interrupted, expired = threading.Event(), threading.Event()
    main = threading.get_ident()

    def work(_remote: object) -> None:
        wait_for(lambda: sys._current_frames()[main].f_code.co_filename == get_interruptibly.__code__.co_filename)
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)
        if not interrupted.wait(30):
            expired.set()

    with pytest.raises(KeyboardInterrupt):
        for_each_host(Fleet(cluster), work)
    interrupted.set()
    assert not expired.is_set()


def test_large_fleet_raises_the_open_file_limit(tmp_path: Path) -> None:
    """Connections stay open, so 1,000 hosts exceed the usual limit of 1,024 files."""
    program = f"""
import resource
from pathlib import Path
from fabfile.config.model.cluster import Cluster, Host
from fabfile.session.ssh.fleet import Fleet
hosts = tuple(Host(f"h{{n}}", "192.0.2.1", ("worker",)) for n in range(1000))
directory = Path({str(tmp_path)!r})
resource.setrlimit(resource.RLIMIT_NOFILE, (64, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
Fleet(Cluster("c", hosts[:5], directory / "hosts.yml", directory, "c"))
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
Fleet(Cluster("c", hosts, directory / "hosts.yml", directory, "c"))
soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
print(soft >= min(4000, hard))
"""
    result = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    assert result.stdout.split() == ["1024", "True"]
