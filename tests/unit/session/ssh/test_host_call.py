"""What a host call sends, and how its output becomes a result."""

from __future__ import annotations

import math
from typing import Any
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError
from fabfile.session.facts.paths import AGENT_ZIPAPP
from fabfile.session.ssh.execute import CommandLimits, CommandResult
from fabfile.session.ssh.host_call import CallFailedError, call, call_limits, encode_call
from nexus_agents.protocol import call_messages as messages
from nexus_agents.protocol import calls
from nexus_agents.protocol.backup_runs import ExportRequest
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.peers import Grants
from nexus_agents.protocol.standby import Progress, StandbyRecord

FLUSH = (calls.STANDBY_FLUSH, messages.StandbyImage("shop"))


def answering(output: str, code: int = 0, stderr: str = "") -> Any:
    def run(*_: object, on_line: Any, **__: object) -> CommandResult:
        for line in output.splitlines() if on_line else ():
            on_line(line)
        return CommandResult(code, output.encode(), stderr)

    return Mock(run=Mock(side_effect=run))


@pytest.mark.parametrize(
    ("row", "request_", "command", "message"),
    [
        (calls.VERSION, None, "--version", None),
        (calls.GRANT, Grants(()), "grant", Grants(())),
        (calls.FAILURE_LOG, messages.InstanceRevision("web", "r1"), "failure-log web r1", None),
        (calls.EXEC_IN_INSTANCE, messages.InstanceCommand("web", "-", "", ["ls", ""]), "exec web -  ls ", None),
        (calls.STANDBY_STAGE, messages.StandbyImport("shop", "data"), "standby stage shop data", None),
        (calls.STANDBY_STAGE, messages.StandbyImport("shop", "data", "old"), "standby stage shop data old", None),
        (calls.STANDBY_APPLY, messages.StandbyUpdate("shop", StandbyRecord()), "standby apply shop", StandbyRecord()),
        (calls.SALVAGE_UNPACK, messages.SalvageStream("shop", 0), "standby salvage-unpack shop 0", None),
        (calls.EXPORT_VOLUME, messages.OnVolume("data", ExportRequest()), "backups export data", ExportRequest()),
    ],
)
def test_installed_agents_get_their_command_line(row: Any, request_: object, command: str, message: object) -> None:
    argv, stdin = encode_call(row, request_)
    assert argv[argv.index(AGENT_ZIPAPP) + 1 :] == command.split(" ")
    assert stdin == ([encode(message) + b"\n"] if message else [])


def test_request_of_a_sent_call_is_not_on_the_command_line() -> None:
    argv, stdin = encode_call(calls.RESOLVE_TAG, messages.RegistryImage("app:1", "the-login"))
    assert "the-login" not in " ".join(argv)
    assert stdin[-1] == b'{"image": "app:1", "login": "the-login"}\n'


def test_limits_come_from_the_row() -> None:
    assert call_limits(calls.GRANT) == CommandLimits(60, 600)
    assert call_limits(calls.CHECK_MESH, timeout=70) == CommandLimits(70, 700)
    assert call_limits(calls.BACK_UP) == CommandLimits(300, math.inf, 0)


def test_repeated_call_can_read_its_input_again() -> None:
    remote = answering("")
    call(remote, calls.GRANT, Grants(()), data=iter([b"more"]))
    (_, stdin), options = remote.run.call_args
    assert options["repeat"]
    assert list(stdin) == list(stdin) == [b'{"grants": []}\n', b"more"]


def test_last_event_is_the_result() -> None:
    events: list[Progress] = []
    assert call(answering('{"sent": 1}\n{"sent": 2}\nnoise\n'), *FLUSH, on_event=events.append) == Progress(sent=2)
    assert events == [Progress(sent=1), Progress(sent=2)]
    assert call(answering(""), *FLUSH) == Progress()


def test_failure_has_the_last_line_of_stderr() -> None:
    with pytest.raises(CallFailedError) as caught:
        call(answering('{"sent": 1}\n', 1, "first\nthe disk is gone\n"), *FLUSH)
    assert (caught.value.reason, caught.value.ended.code) == ("the disk is gone", 1)


@pytest.mark.parametrize("output", ["", "[]", '{"answers": 1}'])
def test_invalid_result_is_a_host_error(output: str) -> None:
    with pytest.raises(HostError, match="the routing probe results cannot be read"):
        call(answering(output), calls.CHECK_ROUTING, messages.RoutingTargets("", {}, []))
