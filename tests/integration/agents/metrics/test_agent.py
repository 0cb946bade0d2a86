"""Test the status that the metrics agent's main loop reports to systemd."""

from __future__ import annotations

import tempfile

import pytest

from nexus_agents.common import consul
from nexus_agents.metrics import agent
from nexus_agents.metrics.server import LocalServer
from nexus_agents.protocol.monitoring import ConsulAccess


def test_failed_call_is_reported_before_the_agent_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failure that appears only after the sleep escapes the deploy's wait for tokens, and then fails `status`."""

    def stop(seconds: float) -> None:
        raise SystemExit

    reported: list[consul.Status] = []
    monkeypatch.setattr(consul, "FAILURE_REPORT_DELAY", 0)
    monkeypatch.setattr(agent, "ping_watchdog", reported.append)
    monkeypatch.setattr(agent, "sleep", stop)
    monkeypatch.setattr(agent, "version", lambda: "test")  # only the zipapp has the file
    monkeypatch.setattr(LocalServer, "serve_forever", LocalServer.server_close)
    with tempfile.TemporaryDirectory() as directory, pytest.raises(SystemExit):  # tmp_path can be too long for a socket
        agent.main({"host": "w1", "consul": f"{directory}/missing", "socket": f"{directory}/metrics"}, "token")
    assert reported[-1].errno == ConsulAccess.FAILING
    assert reported[-1].text.startswith("cannot read nexus/metrics/w1")
