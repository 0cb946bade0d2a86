"""Test the cluster lock and application locks with the real script, a real Consul and a second process."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError, LockBusyError, LockLostError
from fabfile.session.consul_client import lock
from fabfile.session.consul_client.application_lock import application_lock, destroy_session, fetch_application_holders
from fabfile.session.consul_client.kv import KvConflictError, KvStore, Put
from fabfile.session.consul_client.lock import Wait, cluster_lock, revoke_cluster_lock
from fabfile.session.consul_client.lock_holders import run_lock_script
from fabfile.session.facts.model import LockFact
from fabfile.session.ssh.remote import Remote
from tests.support.consul.real_api import Api, real_consul
from tests.support.lock_client import CLUSTER, managers
from tests.support.polling import wait_for
from tests.support.samples.cluster import bare_facts

pytestmark = pytest.mark.skipif(shutil.which("flock") is None, reason="flock is not installed")


class Client:
    """Another process that takes a lock."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process, self.reports = process, list[str]()

    def read(self) -> str:
        assert self.process.stdout
        return str(self.process.stdout.readline())

    def finish(self, report: str = "") -> None:
        """Release the lock. As a reporter, it does so once the caller is waiting."""
        self.reports.append(report)
        self.process.communicate()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


Start = Callable[..., Client]


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with real_consul(tmp_path_factory.mktemp("consul"), session_ttl_min="1s") as server:
        yield Api(server).port


@pytest.fixture
def servers(tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    monkeypatch.setattr(lock, "_RENEW_INTERVAL", 0)
    monkeypatch.setattr(lock, "_RETRY_INTERVAL", 0.1)
    return managers(tmp_path, port)


@pytest.fixture
def start(tmp_path: Path, port: int) -> Iterator[Start]:
    def start_client(app: str = "", machine: str = "local", first_line: str = "held") -> Client:
        argv = [sys.executable, "-um", "tests.support.lock_client", str(tmp_path), str(port), machine, app]
        process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=root)
        client = Client(stack.enter_context(process))
        assert first_line in client.read()
        return client

    root = Path(__file__).parents[4]
    with ExitStack() as stack:
        yield start_client


def no_wait(report: str) -> None:
    raise AssertionError(report)


def test_cluster_lock_refuses_or_waits_and_names_the_holder(servers: list[Any], start: Start) -> None:
    other = start()
    with pytest.raises(LockBusyError, match="other"), cluster_lock(servers, "mine", no_wait):
        pass
    with cluster_lock(servers, "mine", other.finish, wait=Wait.ALWAYS) as held:
        assert [report.endswith(": other") for report in other.reports] == [True]
        assert not held.is_first_since({"m1": bare_facts()})
    with cluster_lock(servers, "mine", no_wait) as again, cluster_lock(servers, "nested", no_wait) as nested:
        assert nested is again
        assert again.is_first_since({"m1": bare_facts(lock=LockFact(held.id, "", "", "", 0, 0))})


@pytest.mark.parametrize("app", ["", "shop"])
def test_lock_of_a_process_killed_on_this_machine_is_taken_at_once(servers: list[Any], start: Start, app: str) -> None:
    start(app).kill()
    with application_lock(servers, "shop", "mine", no_wait), cluster_lock(servers, "mine", no_wait):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("app", ["", "shop"])
def test_lock_of_a_process_killed_elsewhere_expires(servers: list[Any], start: Start, app: str) -> None:
    other = start(app, "remote")
    with application_lock(servers, "shop", "mine", lambda _: other.kill()):
        assert other.process.returncode < 0


def test_majority_of_managers_is_enough_and_a_failure_leaves_no_lock(servers: list[Any], tmp_path: Path) -> None:
    (tmp_path / "m1/run").touch()  # nothing can be written below it
    with cluster_lock(servers, "mine", no_wait) as held:
        held.check()
    servers[1].root = None
    with application_lock(servers, "shop", "mine", no_wait):
        pass
    with pytest.raises(HostError), cluster_lock(servers, "mine", no_wait):
        pass
    assert run_lock_script(servers[2], "show").held is None


def test_cluster_lock_needs_no_consul_and_returns_to_rebooted_hosts(servers: list[Any], tmp_path: Path) -> None:
    with cluster_lock(managers(tmp_path, 0), "mine", no_wait) as held:
        for server in servers:
            (server.root / "run").rename(server.root / "run.before")
            wait_for(lambda server=server: run_lock_script(server, "show").held)  # type: ignore[misc]
        held.check()


def test_process_that_lost_the_cluster_lock_sends_nothing_more(servers: list[Any]) -> None:
    remote = Remote(CLUSTER, CLUSTER.hosts[0])
    with cluster_lock(servers, "mine", no_wait) as held:
        revoke_cluster_lock(servers, held.id)
        wait_for(lambda: held._is_lost)
        with pytest.raises(LockLostError):
            remote.run(["true"])
        with pytest.raises(LockLostError):
            KvStore([remote]).put("key", 1)


def test_process_pauses_while_it_cannot_renew_the_cluster_lock(servers: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    roots = [server.root for server in servers]
    with cluster_lock(servers, "mine", no_wait) as held:
        servers[0].root = servers[1].root = None
        with monkeypatch.context() as patch:
            patch.setattr(lock, "_LEASE", 0.5)
            patch.setattr(lock, "_CONFIRM_TIMEOUT", 0)
            wait_for(lambda: sum(renewal.age > 0.5 for renewal in held._voter_renewals()) >= 2)
            with pytest.raises(HostError, match="cannot renew"):
                held.check()
        servers[0].root = roots[0]
        held.check()


def test_application_lock_queues_only_the_same_application(servers: list[Any], start: Start) -> None:
    other = start("shop")
    with application_lock(servers, "shop-staging", "mine", no_wait):
        pass
    with application_lock(servers, "shop", "mine", other.finish), application_lock(servers, "shop", "nested", no_wait):
        assert [report.endswith("application shop: other") for report in other.reports] == [True]


def test_volume_command_excludes_host_commands_and_its_own_application(servers: list[Any], start: Start) -> None:
    other = start("shop_data")
    with application_lock(servers, "blog", "mine", no_wait, changes_volumes=True):
        pass
    with pytest.raises(LockBusyError), cluster_lock(servers, "host.remove", no_wait):
        pass
    with pytest.raises(LockBusyError), application_lock(servers, "shop", "mine", no_wait, changes_volumes=True):
        pass
    with application_lock(servers, "shop", "deploy", other.finish):
        assert other.reports


@pytest.mark.slow
def test_volume_command_waits_for_a_deploy_but_not_for_a_host_command(servers: list[Any], start: Start) -> None:
    deploy = start("shop")
    with application_lock(servers, "shop", "mine", deploy.finish, changes_volumes=True):
        assert deploy.reports
    start()
    with pytest.raises(LockBusyError), application_lock(servers, "shop", "mine", no_wait, changes_volumes=True):
        pass


def test_lost_application_lock_cannot_publish(servers: list[Any]) -> None:
    store = KvStore(servers)
    with application_lock(servers, "shop", "mine", no_wait) as held:
        held.check()
        store.transact([held.fence, Put("published", 1)])
        destroy_session(servers, held.fence.session)
        with pytest.raises(KvConflictError):
            store.transact([held.fence, Put("published", 2)])
        with pytest.raises(LockLostError):
            held.check()
    assert store.view("published").data("published") == 1


def test_cluster_lock_waits_for_running_applications_and_holds_back_new_ones(servers: list[Any], start: Start) -> None:
    running, later = start("shop"), list[Client]()

    def start_another_and_finish(_: str) -> None:
        later.append(start("blog", first_line="has held the cluster lock"))
        running.finish()

    with pytest.raises(LockBusyError, match="shop"), cluster_lock(servers, "mine", no_wait, wait=Wait.NEVER):
        pass
    with cluster_lock(servers, "mine", start_another_and_finish), application_lock(servers, "blog", "mine", no_wait):
        assert fetch_application_holders(servers) == []
    assert later[0].read() == "held\n"


def test_holder_of_an_application_lock_never_waits_for_the_cluster_lock(servers: list[Any], start: Start) -> None:
    with application_lock(servers, "shop", "mine", no_wait):
        other = start(first_line="application shop")
        with pytest.raises(LockBusyError), cluster_lock(servers, "mine", no_wait, wait=Wait.ALWAYS):
            pass
        with application_lock(servers, "wiki", "mine", no_wait):
            pass
    while (line := other.read()) != "held\n":
        assert "wiki" in line
