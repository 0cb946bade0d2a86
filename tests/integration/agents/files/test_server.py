"""The file service and its client, with a real Consul and the service's real ACL policy."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from http import HTTPStatus
from threading import Thread
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.session.consul_client.acl_policies import token_rules
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.consul_client.service_files import store_files
from fabfile.session.workspace.vault.credentials import service_files_key
from nexus_agents.common.consul import Consul, ConsulError, set_operation
from nexus_agents.common.manager_client import ManagerError, RequestRefused
from nexus_agents.delivery.files import download_file, fetch_file
from nexus_agents.files.server import FileServer
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.service_files import SERVICES_DIR, file_digest, file_service_token
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec
from tests.support.consul.real_api import Api, real_consul
from tests.support.local_servers import TIMEOUT, free_ports
from tests.support.samples.cluster import CLUSTER, SECRETS

pytestmark = pytest.mark.linux
LOCAL, CONTENT = "127.0.0.1", bytes(range(256)) * 2000  # several chunks
DIGEST = file_digest(CONTENT)
PATH, LOGIN = f"{SERVICES_DIR}/default/web.secrets-{DIGEST}", f"{SERVICES_DIR}/default/r.test:5000.login"
SPEC = ServiceSpec(name="web", revision="1", image="r.test:5000/web", labels={"zone": "a"}, secrets_digest=DIGEST)
HOSTS = {
    "eligible": ClusterHost(address=LOCAL, roles=("worker",), labels=SPEC.labels),
    "unlabeled": ClusterHost(address=LOCAL, roles=("worker",)),
    "balancer": ClusterHost(address=LOCAL, roles=("loadbalancer",), labels=SPEC.labels),
    "elsewhere": ClusterHost(address="127.0.0.9", roles=("worker",), labels=SPEC.labels),
}
TOKENS = {name: file_service_token(name) for name in (*HOSTS, "removed")}


class Managers:
    """Consul, and file services on loopback addresses. A host's Consul token is its name."""

    def __init__(self, stack: ExitStack, consul: Any) -> None:
        self._stack, self.port, address = stack, free_ports(1)[0], f"{LOCAL}:{consul.port}"
        self.servers: Any = [SimpleNamespace(host=CLUSTER.hosts[0], token="", is_disconnected=False, http=Api(consul))]
        self.root = Consul("root", address, TIMEOUT)
        self.root.put("/v1/acl/policy", {"Name": "files", "Rules": json.dumps(token_rules("files/m1", ["m1"]))})
        token = self.root.put("/v1/acl/token", {"Policies": [{"Name": "files"}]})["SecretID"]
        self.client = Consul(token, address, TIMEOUT)
        self.server = self.start(LOCAL, self.client, TOKENS)

    def start(self, address: str, consul: Consul, tokens: dict[str, str]) -> FileServer:
        server = FileServer(socket.create_server((address, self.port)), consul, tokens, service_files_key(SECRETS))
        Thread(target=self._stack.enter_context(server).serve_forever, args=(0.05,)).start()
        self._stack.callback(server.shutdown)
        return server

    def put(self, key: str, message: object) -> None:
        self.root.transact([set_operation(key, to_data(message))])

    def download(self, host: str, path: str = PATH, digest: str = DIGEST) -> bytes:
        return download_file(path, digest, [LOCAL], host, self.port)


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Managers]:
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": "root", "default": "root"}}
    with real_consul(tmp_path_factory.mktemp("consul"), acl=acl, primary_datacenter="dc1") as consul, ExitStack() as stack:
        yield Managers(stack, consul)


@pytest.fixture
def managers(running: Managers) -> Managers:
    running.root.transact([{"Verb": "delete-tree", "Key": keys.ROOT}])
    running.put(keys.DESIRED_HOSTS, DesiredHosts(range="127.0.0.0/16", hosts=HOSTS))
    running.put(keys.DESIRED_SERVICES, DesiredServices(services={"web": SPEC}))
    store_files(KvStore(running.servers), {PATH: CONTENT, LOGIN: CONTENT}, SECRETS)
    return running


@pytest.mark.parametrize("path", [PATH, LOGIN])
def test_only_an_eligible_host_gets_a_stored_file(managers: Managers, path: str) -> None:
    assert managers.download("eligible", path) == CONTENT
    for host in TOKENS.keys() - {"eligible"}:
        with pytest.raises(RequestRefused):
            managers.download(host, path)
    for token in ("", "eligible", "é"):
        assert managers.server.answer(token, LOCAL, path)[0] is HTTPStatus.UNAUTHORIZED


def test_unverified_spec_grants_no_file(managers: Managers) -> None:
    wider, key = replace(SPEC, labels={}), keys.ASSIGNMENTS.of("unlabeled")
    managers.put(key, Assignment(epoch=1, services={"web": wider}))
    assert managers.download("unlabeled") == CONTENT
    managers.put(key, Assignment(epoch=1, services={"web": replace(wider, unverified=True)}))
    with pytest.raises(RequestRefused):
        managers.download("unlabeled")


def test_token_cannot_write_or_read_what_workers_report(managers: Managers) -> None:
    for key in (keys.REPORTS.of("w1"), keys.DELIVERY_REPORTS.of("w1"), keys.DELIVERY_NEEDS.of("w1")):
        managers.put(key, "value")
        with pytest.raises(ConsulError, match="403"):
            managers.client.read(key)
    for key in (keys.DESIRED_HOSTS, f"{keys.SERVICE_FILES}a", f"{keys.LOGINS}a"):
        with pytest.raises(ConsulError, match="denied"):
            managers.client.transact([set_operation(key, 1)])


def test_swapped_value_is_not_sent(managers: Managers) -> None:
    store_files(KvStore(managers.servers), {PATH: b"another service's".ljust(len(CONTENT))}, SECRETS)
    assert managers.server.answer(TOKENS["eligible"], LOCAL, PATH)[0] is HTTPStatus.SERVICE_UNAVAILABLE


def test_client_rejects_other_content(managers: Managers) -> None:
    with pytest.raises(ManagerError, match="digest"):
        managers.download("eligible", LOGIN, file_digest(b"another password"))


def test_client_skips_managers_that_are_down_outdated_or_without_consul(managers: Managers) -> None:
    managers.start("127.0.0.3", managers.client, {})
    managers.start("127.0.0.4", Consul("", "/nonexistent"), TOKENS)
    broken = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
    assert download_file(PATH, DIGEST, [*broken, LOCAL], "eligible", managers.port) == CONTENT
    with pytest.raises(ManagerError, match=r"refused.*unknown token.*Consul is unavailable"):
        download_file(PATH, DIGEST, broken, "eligible", managers.port)


@pytest.mark.parametrize("path", ["/etc/cron.d/a", f"{SERVICES_DIR}/../a", f"{SERVICES_DIR}/a/b/../../../c"])
def test_client_writes_only_service_files(path: str) -> None:
    with pytest.raises(ManagerError, match="not the path"):
        fetch_file(path, DIGEST, [], "eligible")
