"""These hosts have no Consul socket, so their snapshots use the same client as other requests."""

from __future__ import annotations

import pytest

from fabfile.session.consul_client import snapshots
from fabfile.session.ssh.consul_http import HttpResponse
from fabfile.session.ssh.remote import Remote


@pytest.fixture(autouse=True)
def _snapshots_without_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    def transfer(server: Remote, method: str, body: bytes) -> HttpResponse:
        return server.http.request(method, "/v1/snapshot", body, {"X-Consul-Token": server.token or ""})

    monkeypatch.setattr(snapshots, "transfer_through_file", transfer)
