"""Test the errors that are reported when no manager is reachable."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError, MultipleErrors
from fabfile.session.console.output import print_errors
from fabfile.session.consul_client.api import query_first_server
from fabfile.session.consul_client.tunnels import open_manager
from fabfile.session.ssh.remote import Remote
from tests.support.samples.cluster import make_cluster


def test_open_manager_reports_each_unreachable_manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:

    def fail_to_open(remote: Remote) -> None:
        raise HostError(remote.host.name, "closed", f"is {remote.host.name} up?")

    monkeypatch.setattr(Remote, "open", fail_to_open)
    cluster = replace(make_cluster(m1="manager", w1="worker", m2="manager"), state=tmp_path)
    with pytest.raises(MultipleErrors) as caught, open_manager(cluster):
        pass
    errors = [(error.message, error.hint) for error in caught.value.errors]
    assert errors == [("m1: closed", "is m1 up?"), ("m2: closed", "is m2 up?")]


@pytest.mark.parametrize(
    ("hints", "hint"),
    [({"m1": "up?", "m2": "up?"}, "up?"), ({"m1": "up?", "m2": "key?"}, "run inv detect for a hint on each host")],
)
def test_query_first_server_reports_each_failed_manager(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], hints: dict[str, str], hint: str
) -> None:
    """The hint is shown if all errors share it."""
    cluster = make_cluster(m1="manager", m2="manager")

    def query(consul: Any) -> None:
        name = consul._remote.host.name
        raise HostError(name, "closed", hints[name])

    with pytest.raises(HostError) as caught:
        query_first_server([Remote(cluster, host) for host in cluster.hosts], query)
    print_errors(caught.value)
    assert capsys.readouterr().err.splitlines() == ["error: m1: closed", "error: m2: closed", f"hint: {hint}"]
    with pytest.raises(HostError, match="no manager is reachable"):
        query_first_server([], query)
