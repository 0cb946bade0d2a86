"""Streaming the hosts' journals to the dashboard, including hosts that become unreachable."""

from __future__ import annotations

import json
import re
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.errors import HostError, InputError
from fabfile.health.services import ServiceHealth, ServicesHealth
from fabfile.observe.dashboard import logs
from fabfile.session.context import Session
from fabfile.session.ssh.execute import CommandResult
from tests.support.samples.cluster import make_cluster


class FakeJournalHost:
    """A host that logs one line per second, and runs journalctl while it is reachable."""

    cluster = SimpleNamespace(deploy_key=None)

    def __init__(self, name: str) -> None:
        self.host, self.clock, self.unreachable = SimpleNamespace(name=name), 100, False

    def run(self, argv: list[str], _stdin: object, **_: object) -> CommandResult:
        if self.unreachable:
            raise HostError(self.host.name, "no answer")
        since = next((int(arg[9:-1]) for arg in argv if arg.startswith("--since=-")), 10_000)
        times = range(max(self.clock - since, 0), self.clock)
        limit = next((int(arg[8:]) for arg in argv if arg.startswith("--lines=")), 10_000)
        entries = [
            {"__REALTIME_TIMESTAMP": f"{at + 1}000000", "UNIT": "nexus-svc-web", "MESSAGE": f"line {at}"} for at in times
        ]
        return CommandResult(0, "".join(f"{json.dumps(entry)}\n" for entry in entries[-limit:]).encode(), "")


def line_numbers(lines: list[str]) -> list[int]:
    return [int(line.split()[-1]) for line in lines if "line" in line]


def test_lines_have_the_format_of_the_logs_command() -> None:
    stream = logs.stream_log_lines([FakeJournalHost("w1")], ["web"])  # type: ignore[list-item]
    assert re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}  w1  web  line 99", next(stream)[-1])


def test_lines_logged_while_a_host_was_unreachable_are_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    """They may explain a reboot. Each line appears once, and each outage is reported."""
    monkeypatch.setattr(logs, "_POLL_INTERVAL", 0.0)
    host, other = FakeJournalHost("w1"), FakeJournalHost("w2")
    stream = logs.stream_log_lines([host, other], ["web"])  # type: ignore[list-item]
    assert len(line_numbers(next(stream))) == 200
    for _ in range(2):
        host.unreachable = True
        assert [line for line in next(stream) if "no answer" in line]
        assert next(stream) == []
        host.unreachable, host.clock = False, host.clock + 60
        assert line_numbers(next(stream)) == list(range(host.clock - 60, host.clock))
    assert next(stream) == []


@pytest.mark.parametrize("name", ["site", "job"])
def test_static_site_and_job_have_a_log_source(name: str) -> None:
    """This holds without workers too, because the load balancers serve static sites."""
    cluster = make_cluster(m1="manager", b1="loadbalancer") if name == "site" else make_cluster(w1="worker")
    hosts: dict[str, Any] = {host.name: SimpleNamespace(host=host) for host in cluster.hosts}
    session: Any = SimpleNamespace(
        cluster=cluster, remotes=hosts, select=lambda selected: [hosts[host.name] for host in selected]
    )
    health = ServicesHealth(services=(ServiceHealth(name, 0, (), is_static=name == "site"),))
    remotes, units = logs.resolve_log_source(session, health, "service", name)
    assert [remote.host.name for remote in remotes] == (["b1"] if name == "site" else ["w1"])
    assert units


def test_only_listed_host_units_can_be_read() -> None:
    session = Session(make_cluster(w1="worker"))
    assert logs.resolve_log_source(session, ServicesHealth(), "host", "w1/consul") == ([session["w1"]], ("consul",))
    with pytest.raises(InputError):
        logs.resolve_log_source(session, ServicesHealth(), "host", "w1/ssh")
