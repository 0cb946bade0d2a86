"""Test the Consul connection status that an agent reports, with a real HTTP server and a fake clock."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from fabfile.health.model import agent_failures
from nexus_agents.common.consul import FAILURE_REPORT_DELAY, FAILURE_TTL, ConnectionStatus, Consul, ConsulError
from nexus_agents.protocol import keys
from nexus_agents.protocol.monitoring import ConsulAccess
from tests.support.samples.cluster import bare_facts

ASSIGNMENT, REPORT = f"/v1/kv/{keys.ASSIGNMENTS.of('w1')}", f"/v1/kv/{keys.REPORTS.of('w1')}"


class Server:
    """An HTTP server that responds to each path with its status in `codes`, or with 200."""

    def __init__(self) -> None:
        self.codes: dict[str, int] = {}
        server = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                code = server.codes.get(self.path.partition("?")[0], 200)
                body = b"ACL not found\n" if code == 403 else b"null"
                self.send_response(code)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def do_PUT(self) -> None:
                self.rfile.read(int(self.headers.get("Content-Length") or 0))
                self.do_GET()

            def log_message(self, *_: object) -> None:
                """Suppress request logging."""

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._http.daemon_threads = True
        threading.Thread(target=self._http.serve_forever, args=(0.02,), daemon=True).start()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self._http.server_address[1]}"

    def close(self) -> None:
        self._http.shutdown()
        self._http.server_close()


class Agent:
    """A client and its clone, which share a connection status and a fake clock."""

    def __init__(self, address: str) -> None:
        self.time = 1000.0
        self._reads = Consul("token", address, timeout=60, connection_status=ConnectionStatus(lambda: self.time))
        self._writes = self._reads.clone()

    def read(self, path: str = ASSIGNMENT) -> None:
        with contextlib.suppress(ConsulError):
            self._reads.get(f"{path}?index=1")

    def write(self, path: str = REPORT) -> None:
        with contextlib.suppress(ConsulError):
            self._writes.put(path, {})

    def status_text(self) -> str:
        return self._reads.connection_status.status().text


@pytest.fixture
def server() -> Iterator[Server]:
    server = Server()
    yield server
    server.close()


@pytest.fixture
def agent(server: Server) -> Agent:
    return Agent(server.address)


def test_status_lists_successful_operations(agent: Agent) -> None:
    assert agent.status_text() == "has not reached Consul yet"
    agent.read()
    assert agent.status_text() == "reads Consul"
    agent.write()
    assert agent.status_text() == "reads and writes Consul"


def test_denied_requests_are_reported_with_time_and_reason(server: Server, agent: Agent) -> None:
    """Reads and writes are reported separately, each until it succeeds again."""
    agent.read()
    agent.write()
    server.codes = {ASSIGNMENT: 403, REPORT: 403}
    for _ in range(3):
        agent.read()
        agent.write()
        agent.time += FAILURE_REPORT_DELAY / 2
    status = agent.status_text()
    assert status.startswith(f"cannot read {keys.ASSIGNMENTS.of('w1')} since 2")
    assert status.count("403 ACL not found") == 2
    assert f"; cannot write {keys.REPORTS.of('w1')} since" in status
    server.codes = {REPORT: 403}
    agent.read()
    agent.write()
    assert agent.status_text().startswith("cannot write")
    server.codes = {}
    agent.write()
    assert agent.status_text() == "reads and writes Consul"


def test_successful_request_does_not_hide_failing_one(server: Server, agent: Agent) -> None:
    """The local Consul agent may respond while the servers deny requests."""
    server.codes = {ASSIGNMENT: 403}
    for _ in range(3):
        agent.read("/v1/agent/services")
        agent.read()
        agent.time += FAILURE_REPORT_DELAY / 2
    assert agent.status_text().startswith(f"cannot read {keys.ASSIGNMENTS.of('w1')}")


def test_short_failure_is_not_reported(server: Server, agent: Agent) -> None:
    """A leader election causes failures for a few seconds."""
    agent.write()
    server.codes = {REPORT: 500}
    agent.write()
    agent.time += FAILURE_REPORT_DELAY - 1
    agent.write()
    assert agent.status_text() == "writes Consul"


def test_single_failure_is_not_reported_until_it_repeats(server: Server, agent: Agent) -> None:
    """One failure of an infrequent request does not show that the problem persists."""
    agent.write()
    server.codes = {REPORT: 500}
    agent.write()
    agent.time += 2 * FAILURE_REPORT_DELAY
    assert agent.status_text() == "writes Consul"
    agent.write()
    assert agent.status_text().startswith("cannot write")


@pytest.mark.parametrize("code", [404, 409])
def test_not_found_and_conflict_count_as_success(server: Server, agent: Agent, code: int) -> None:
    """A missing key and a failed condition both show that Consul is reachable."""
    server.codes = {ASSIGNMENT: code, REPORT: code}
    for _ in range(3):
        agent.read()
        agent.write()
        agent.time += FAILURE_REPORT_DELAY
    assert agent.status_text() == "reads and writes Consul"


def test_failure_expires_if_request_is_not_retried(server: Server, agent: Agent) -> None:
    agent.read()
    server.codes = {REPORT: 500}
    agent.write()
    agent.time += FAILURE_TTL + 1
    assert agent.status_text() == "reads Consul"


def test_connection_error_is_reported_by_exception_name(server: Server, agent: Agent) -> None:
    server.close()
    for _ in range(3):
        agent.read()
        agent.time += FAILURE_REPORT_DELAY / 2
    assert agent.status_text().endswith(": ConnectionRefusedError")


@pytest.mark.parametrize(
    ("code", "failure"), [(403, ConsulAccess.DENIED), (500, ConsulAccess.FAILING), (0, ConsulAccess.FAILING)]
)
def test_agent_failure_is_classified_by_status_code(code: int, failure: ConsulAccess) -> None:
    now = 0.0
    connection = ConnectionStatus(lambda: now)
    connection.record_failure("GET", ASSIGNMENT, "any text", code)
    assert connection.status().errno == 0
    now = FAILURE_REPORT_DELAY
    connection.record_failure("GET", ASSIGNMENT, "any text", code)
    facts = bare_facts(status_errnos={"nexus-worker.service": connection.status().errno})
    assert agent_failures(facts) == {"nexus-worker.service": failure}
