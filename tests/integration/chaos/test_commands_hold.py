"""The chaos.hold, chaos.unhold and chaos.report commands, against a real Consul and without SSH."""

from __future__ import annotations

import getpass
import types
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

import pytest

from fabfile.chaos.runner.preflight import read_cluster_state
from fabfile.cli.namespace import namespace
from fabfile.cli.program import NexusProgram
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from tests.support.consul.real_api import Api, real_consul
from tests.support.refusals import refused
from tests.support.sessions import StubSession

RunCommand = Callable[..., tuple[int, str]]


class FakeSession(StubSession):
    """A session with one manager that uses the real Consul and whose clock reads 60."""

    def __init__(self, cluster: Cluster, api: Api) -> None:
        super().__init__(cluster, {})
        self.api = api

    def probe(self, *_: object) -> NoReturn:
        raise NotImplementedError("probe")

    def select(self, hosts: Any) -> list[Any]:
        clock = types.SimpleNamespace(stdout=b"60\n")
        return [
            types.SimpleNamespace(host=h, token="", is_disconnected=False, http=self.api, run=lambda *_, **__: clock)
            for h in hosts
        ]


@pytest.fixture
def run_cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[RunCommand]:
    """Yield a function that runs `inv` and returns the exit code and stderr. Its `session` is the last fake session."""
    with real_consul(tmp_path) as consul:

        @contextmanager
        def connect(cluster: Cluster, **_: bool) -> Iterator[Any]:
            run.session = FakeSession(cluster=cluster, api=Api(consul))  # type: ignore[attr-defined]
            yield run.session  # type: ignore[attr-defined]

        def run(*args: str) -> tuple[int, str]:
            code = 0
            try:
                NexusProgram(namespace()).run(["inv", *args])
            except SystemExit as raised:
                code = int(raised.code or 0)
            return code, capsys.readouterr().err

        (tmp_path / "hosts.yml").write_text("cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager]}}\n")
        monkeypatch.chdir(tmp_path)
        monkeypatch.delenv("NEXUS_HOSTS", raising=False)
        monkeypatch.setenv("NEXUS_STATE", str(tmp_path / "state"))
        monkeypatch.setattr("fabfile.chaos.commands.Session", connect)
        yield run


def test_hold_blocks_drills_until_unhold(run_cli: RunCommand) -> None:
    """A hold requires a reason, and unhold without a hold is not an error."""
    assert run_cli("chaos.hold", " ")[0] == 1
    assert run_cli("chaos.unhold") == (0, "drills were not on hold\n")
    code, stderr = run_cli("chaos.hold", "a launch\x1b[31m")
    assert (code, "drills are on hold since 1970-01-01 " in stderr) == (0, True)
    assert "a launch" in stderr
    assert "\x1b" not in stderr
    assert getpass.getuser() in stderr
    with refused(Refusal.DRILLS_ON_HOLD, naming="a launch"):
        read_cluster_state(run_cli.session)  # type: ignore[attr-defined]
    assert "previously: drills are on hold" in run_cli("chaos.unhold")[1]
    with pytest.raises(NotImplementedError, match="probe"):
        read_cluster_state(run_cli.session)  # type: ignore[attr-defined]
