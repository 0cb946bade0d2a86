"""Behaviour that all commands share: validation before any connection, argument errors, and the error format."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from invoke.collection import Collection
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.cli.arguments import OPTIONAL_POSITIONALS, REMAINDER_COMMANDS
from fabfile.cli.help.topics import TOPICS
from fabfile.cli.namespace import namespace
from fabfile.cli.program import NexusProgram
from fabfile.common.errors import ApplyError, HostError, InputError, MultipleErrors, RefusedError
from fabfile.common.paths import display_path
from fabfile.common.refusals import Refusal
from fabfile.config.inventory import parser
from fabfile.config.model.cluster import Host
from fabfile.config.services.parser import parse_services
from fabfile.deploy import commands as deploy_commands
from fabfile.observe.monitoring.logs import service_logs
from fabfile.operations.hosts.commands import membership
from fabfile.operations.services import commands as services_commands
from fabfile.session.console.command import command
from fabfile.session.console.output import print_errors
from fabfile.session.context import Session
from fabfile.session.facts.model import Facts, LockFact
from tests.support.cli_types import RunCli
from tests.support.samples.cluster import bare_facts
from tests.support.samples.plans import application_plan

HOSTS = "cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager, worker]}}\n"
SERVICES = "services: {web: {command: run, port: 8080}}\n"


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project directory with hosts.yml and services.yml. Any connection to a host fails the test."""

    def connect(*_: object) -> None:
        raise AssertionError("a connection was made")

    for module in ("host_keys.trust", "connect"):  # in this order, or trust could import the substitute and retain it
        monkeypatch.setattr(f"fabfile.session.ssh.{module}.new_connection", connect)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    (tmp_path / "hosts.yml").write_text(HOSTS)
    (tmp_path / "services.yml").write_text(SERVICES)
    return tmp_path


def run_failing(task: Any, *args: object, **options: object) -> int:
    """Run a command that must fail, and return its exit code."""
    with pytest.raises(Exit) as raised:
        task(Context(), *args, **options)
    return int(raised.value.code)


@pytest.mark.parametrize("task", [deploy_commands.plan, deploy_commands.deploy, services_commands.deploy])
def test_invalid_services_file_is_reported_before_connecting(
    directory: Path, capsys: pytest.CaptureFixture[str], task: Any
) -> None:
    """If hosts.yml is invalid too, both errors are reported."""
    (directory / "services.yml").write_text("services: {web: {command: run, port: 0}}\n")
    assert run_failing(task) == 1
    assert "error: services.yml:1: services.web.port: 0 is not a port (1-65535)" in capsys.readouterr().err
    (directory / "hosts.yml").write_text(HOSTS.replace("manager", "managr"))
    assert run_failing(task) == 1
    output = capsys.readouterr().err
    assert "error: hosts.yml:2: hosts.m1.roles[0]: managr is not a role" in output
    assert "error: services.yml:1: services.web.port: 0 is not a port (1-65535)" in output


@pytest.fixture
def run_command(directory: Path, capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, list[str]]]:
    """Return a function that runs a command line as `inv` does, and returns its exit code and all output lines."""
    root = namespace()

    def run(*args: str) -> tuple[int, list[str]]:
        with pytest.raises(SystemExit) as raised:
            NexusProgram(root).run(["inv", *args])
        output = capsys.readouterr()
        return int(raised.value.code or 0), [*output.out.splitlines(), *output.err.splitlines()]

    return run


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("command_line", "flag"),
    [
        ("events --lines all", "--lines all"),
        ("consul-ui --port x", "--port x"),
        ("chaos.report --last=x", "--last x"),
        ("chaos.gameday --repeat x", "--repeat x"),
        ("bench.deploy --runs x", "--runs x"),
        ("service.logs web -l 1.5", "--lines 1.5"),
        ("add-worker h --port ssh", "--port ssh"),
        ("events -l 1e3", "--lines 1e3"),
    ],
)
def test_non_integer_option_value_is_rejected_with_a_hint(
    run_command: Callable[..., tuple[int, list[str]]], command_line: str, flag: str
) -> None:
    task, *_ = command_line.split()
    option = flag.split()[0]
    code, output = run_command(*command_line.split())
    assert (code, output[0]) == (1, f"error: {flag}: must be an integer")
    assert len(output) == 2
    assert output[1].startswith(f"hint: {option}: ")
    assert any(f"{option} N " in line or f"{option} PORT " in line for line in run_command("--help", task)[1])


@pytest.mark.parametrize("count", ["9" * 40, "9" * 5000, "٣", "²", "-1", "1.5", "many"])
def test_invalid_replica_count_is_rejected_without_editing(
    directory: Path, run_command: Callable[..., tuple[int, list[str]]], count: str
) -> None:
    code, output = (
        run_command("service.scale", "web", "--", count) if count == "-1" else run_command("service.scale", "web", count)
    )
    assert (code, len(output)) == (1, 2)
    assert output[0].startswith("error: ")
    assert (directory / "services.yml").read_text() == SERVICES


def test_host_missing_from_the_inventory_is_a_host_error(directory: Path) -> None:
    """An instance may still run on a host that was removed from hosts.yml."""
    cluster, _ = parser.parse_inventory(HOSTS, directory / "hosts.yml", state_root=directory, home=directory)
    with Session(cluster) as session, pytest.raises(HostError, match=r"^w9: host not found in hosts.yml"):
        session["w9"]


@pytest.mark.parametrize("lines", ["-5", "1000000000", "+3", "9" * 5000])
def test_out_of_range_integer_is_rejected_with_its_range(
    run_command: Callable[..., tuple[int, list[str]]], lines: str
) -> None:
    assert run_command("events", f"--lines={lines}")[1][0].endswith(": must be an integer from 0 to 999999999")


def test_ui_rejects_an_out_of_range_port(run_command: Callable[..., tuple[int, list[str]]]) -> None:
    assert run_command("consul-ui", "--port", "99999")[1][0] == "error: --port 99999 is out of range (1-65535)"


def test_ui_refuses_a_host_that_is_not_a_manager(run_command: Callable[..., tuple[int, list[str]]]) -> None:
    """The browser would send the management token through that host."""
    Path("hosts.yml").write_text(HOSTS.replace("}}", "}, w1: {ssh: 192.0.2.2, roles: [worker]}}"))
    code, lines = run_command("consul-ui", "--host", "w1")
    assert code == 1
    assert lines[0].startswith("error: --host: w1 is not a manager")


@pytest.mark.parametrize(
    ("args", "flag"),
    [
        (("plan", "--inventory", ""), "--inventory"),
        (("plan", "--inventory="), "--inventory"),
        (("plan", "-i", ""), "--inventory"),
        (("chaos.gameday", "--only", ""), "--only"),
        (("deploy", "--hosts", ""), "--hosts"),
        (("trust", "--fingerprint", ""), "--fingerprint"),
        (("secrets.export", "x", "--passphrase-file", ""), "--passphrase-file"),
        (("service.logs", ""), "NAME"),
    ],
)
def test_empty_option_value_is_rejected(
    run_command: Callable[..., tuple[int, list[str]]], args: tuple[str, ...], flag: str
) -> None:
    """An unset shell variable must not select the default."""
    code, output = run_command(*args)
    assert (code, output[0]) == (1, f"error: {flag}: must not be empty; give a value or omit the option")


def test_list_with_an_empty_item_is_rejected(run_command: Callable[..., tuple[int, list[str]]]) -> None:
    """It must never be read as "all"."""
    for value in (",", "kill-service,,heal", " "):
        assert run_command("chaos.gameday", "--skip", value)[1][0].endswith(": an item is empty")


@pytest.mark.parametrize(
    ("command_line", "message", "hint"),
    [
        ("depoly", "depoly: unknown command; did you mean deploy?", "inv --list"),
        ("service.log web", "service.log: unknown command; did you mean service.logs?", "inv --list"),
        ("service list", "service list: unknown command; did you mean service.list?", "inv --help service.list"),
        ("version", "version: unknown command; did you mean --version?", "inv --list"),
        ("restart web", "restart: unknown command; did you mean service.restart?", "inv --list"),
        (
            "host.rollback web",
            "web: unexpected argument for host.rollback",
            "to roll back a service: inv service.rollback web; for hosts, use --hosts",
        ),
        (
            "deploy web",
            "web: not found",
            "the argument is a saved plan; omit it to deploy all changes, or select hosts: inv deploy --hosts NAMES",
        ),
        ("zzz", "zzz: unknown command", "inv --list"),
        ("migrate", "migrate: unknown command", "inv --list"),
        ("health", "health: unknown command", "inv --list"),
        ("volume.create", "volume.create: unknown command", "inv --list"),
        ("stop", "stop: unknown command; did you mean service.stop?", "inv --list"),
        ("service:list", "service:list: unknown command; did you mean service.list?", "inv --list"),
        ("secret.set", "secret.set: unknown command; did you mean secrets.set?", "inv --list"),
        ("deploy --host all", "deploy --host: unknown option; did you mean --hosts?", "inv --help deploy"),
        ("deploy --host=all", "deploy --host: unknown option; did you mean --hosts?", "inv --help deploy"),
        ("--lst", "inv --lst: unknown option; did you mean --list?", "inv --list"),
        ("status w1", "w1: unexpected argument for status", "inv --help status"),
        ("events --lines", "events --lines: a value is required", "inv --help events"),
        (
            "add-worker --nmae w9 10.0.0.2",
            "add-worker --nmae: unknown option; did you mean --name?",
            "inv --help add-worker",
        ),
        ("host.promote", "host.promote: HOST is required", "inv --help host.promote"),
        ("service.scale web", "service.scale: COUNT is required", "inv --help service.scale"),
        ("service.scale", "service.scale: NAME and COUNT are required", "inv --help service.scale"),
        ("service.scale web abc", "COUNT abc: must be a number of instances", "inv service.scale web 3"),
        (
            "service.scale web -1",
            "COUNT -1: must not be a negative number",
            "COUNT: number of instances",
        ),
        ("service.scale web -10", "COUNT -10: must not be a negative number", "inv --help service.scale"),
        ("--help depoly", "depoly: unknown command; did you mean deploy?", "inv --list"),
    ],
)
def test_usage_error_has_a_suggestion_and_a_hint(
    run_command: Callable[..., tuple[int, list[str]]], command_line: str, message: str, hint: str
) -> None:
    assert run_command(*command_line.split()) == (1, [f"error: {message}", f"hint: {hint}"])


@pytest.mark.parametrize(
    "command_line",
    [
        "service.scale --help",
        "service.scale web --help",
        "service.scale web 3 --help",
        "service.logs -h",
        "host.promote --help",
        "add-worker h --help",
        "secrets.rotate --yes --help",
        "consul --help",
        "plan --help",
        "resume logs --help",
        "deploy --hosts w1 --help",
        "chaos.gameday --help",
    ],
)
def test_help_after_a_command_shows_its_help(run_command: Callable[..., tuple[int, list[str]]], command_line: str) -> None:
    """Required arguments may be missing."""
    code, output = run_command(*command_line.split())
    assert (code, output[0].split()[:3]) == (0, ["Usage:", "inv", command_line.split()[0]])
    assert any(line.endswith("the traceback of an error") for line in output)  # the options have descriptions


@pytest.mark.parametrize("command_line", ["--help=deploy", "-hdeploy", "--complete -- inv deploy --"])
def test_command_named_in_a_core_option_is_known_to_the_parser(
    run_command: Callable[..., tuple[int, list[str]]], command_line: str
) -> None:
    code, output = run_command(*command_line.split())
    assert code == 0
    assert any("--hosts" in line for line in output)


def test_help_after_double_dash_is_not_intercepted(run_command: Callable[..., tuple[int, list[str]]]) -> None:
    assert run_command("consul", "--host", "nope", "--", "members", "--help")[1][0].startswith("error: ")


@pytest.mark.parametrize(
    ("command_line", "expected"),
    [
        ("status --json --inventory /nope", {"error": "/nope: not found", "hint": "check --inventory and NEXUS_HOSTS"}),
        (
            "plan --jsno --json",
            {"error": "plan --jsno: unknown option; did you mean --json?", "hint": "inv --help plan"},
        ),
        (
            "events --json --lines x",
            {"error": "--lines x: must be an integer", "hint": "--lines: number of events to show (default: 50; 0: all)"},
        ),
        ("chaos.list -j --drill x", None),
    ],
)
def test_error_is_printed_as_json_with_the_json_option(
    directory: Path, capsys: pytest.CaptureFixture[str], command_line: str, expected: dict[str, str] | None
) -> None:
    """The JSON goes to stdout for programs, and the same message to stderr for the log."""
    with pytest.raises(SystemExit) as raised:
        NexusProgram(namespace()).run(["inv", *command_line.split()])
    captured = capsys.readouterr()
    assert raised.value.code == 1
    error = json.loads(captured.out)
    assert set(error) == {"error", "hint"}
    assert expected in (None, error)
    assert f"error: {error['error']}" in captured.err


def test_multiple_errors_are_listed_in_json(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The top-level `error` contains every message, for clients that read only that field."""
    (directory / "hosts.yml").write_text(HOSTS.replace("manager", "managr"))
    (directory / "services.yml").write_text("services: {web: {command: run, port: 0}}\n")
    assert run_failing(deploy_commands.plan, json=True) == 1
    error = json.loads(capsys.readouterr().out)
    assert [item["error"].partition(":")[0] for item in error["errors"]] == ["hosts.yml", "services.yml"]
    assert all(item["error"] in error["error"] for item in error["errors"])


def test_unknown_group_after_list_is_rejected(run_command: Callable[..., tuple[int, list[str]]]) -> None:
    code, output = run_command("--list", "nope")
    assert code == 1
    assert output[0].startswith("error: --list nope: must be one of ")
    assert run_command("--list", "service")[0] == 0


def test_invalid_secret_name_is_not_echoed(run_command: Callable[..., tuple[int, list[str]]]) -> None:
    """The operator may have typed the value instead."""
    _, output = run_command("secrets.set", "hunter 2")
    assert output[0].startswith("error: the secret's name is not a valid variable name")
    assert "hunter" not in "".join(output)


def test_mistyped_secret_kind_gets_a_suggestion(run_command: Callable[..., tuple[int, list[str]]]) -> None:
    message = "KIND gosip: must be one of gossip, tokens, certs, mesh; did you mean gossip?"
    assert run_command("secrets.rotate", "gosip") == (1, [f"error: {message}", "hint: inv --help secrets.rotate"])


def test_mistyped_option_is_not_taken_as_a_positional_argument(run_command: Callable[..., tuple[int, list[str]]]) -> None:
    output = run_command("service.stop", "--yse")
    assert output == (1, ["error: --yse: unknown option; did you mean --yes?"])


def test_arguments_reach_the_command_with_their_declared_types() -> None:
    """This holds for the command line and for direct calls."""
    calls: list[tuple[object, ...]] = []

    @command()
    def probe(c: Context, name: str, count: int = 3, only: str = "", yes: bool = False) -> None:
        calls.append((name, count, only, yes))

    root = Collection(probe)
    for args in (["x"], ["x", "--count", "07"], ["x", "--only", "a", "--yes"]):
        NexusProgram(root).run(["inv", "probe", *args])
    probe(Context(), "x", count=2)
    assert calls == [("x", 3, "", False), ("x", 7, "", False), ("x", 3, "a", True), ("x", 2, "", False)]
    assert {type(value) for row in calls for value in row} == {str, int, bool}


def test_service_logs_fails_without_workers(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (directory / "hosts.yml").write_text(HOSTS.replace(", worker", ""))
    assert run_failing(service_logs, "web") == 1
    assert "error: hosts.yml: no host has the role worker, so no services are running" in capsys.readouterr().err


def test_unlock_reports_which_hosts_it_checked(
    directory: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a host is unreachable, the result covers only the other hosts and the command fails."""
    (directory / "hosts.yml").write_text(
        "cluster: c\nhosts: {m1: {ssh: a, roles: [manager]}, w1: {ssh: b, roles: [worker]}}\n"
    )
    error = HostError("w1", "closed", "up?")
    free, held = bare_facts(), bare_facts(lock=LockFact("id", "ann", "deploy", "x:1", 1, 2**40))

    def run_unlock(facts: dict[str, Facts], before: list[HostError], after: list[HostError]) -> list[str]:
        monkeypatch.setattr(Session, "probe", lambda _: (facts, before))
        monkeypatch.setattr("fabfile.deploy.commands.revoke_cluster_lock", lambda *_: after)
        monkeypatch.setattr("fabfile.deploy.commands.fetch_application_holders", lambda _: [])
        if before or after:
            assert run_failing(deploy_commands.unlock, yes=True) == 1
        else:
            deploy_commands.unlock(Context(), yes=True)
        return capsys.readouterr().err.splitlines()

    closed = ["error: w1: closed", "hint: up?"]
    assert run_unlock({"m1": free, "w1": free}, [], []) == ["no lock found"]
    assert run_unlock({"m1": free}, [error], []) == [*closed, "no lock found on m1; the state of the other hosts is unknown"]
    assert run_unlock({}, [error], []) == [*closed, "no host is reachable"]
    assert run_unlock({"m1": held, "w1": held}, [], [])[1:] == ["the lock ends within a minute"]
    lines = run_unlock({"m1": held, "w1": held}, [], [error])[1:]
    assert lines == [*closed, "the lock ends within a minute on m1; the state of the other hosts is unknown"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"address": "root@h:0"}, "ADDRESS: root@h:0 must be only an address, DNS name or ssh_config alias: write `user"),
        ({"name": "W_1"}, "--name W_1: W_1 is not a valid host name (lower-case letters"),
        ({"name": "a b"}, '--name "a b": "a b" is not a valid host name (lower-case letters'),
        ({"name": "m1"}, "--name m1: already exists"),
        ({"port": 70000}, "--port: 70000 is not a port (1-65535)"),
        ({"address": "192.0.2.1", "port": 22, "user": "9"}, "192.0.2.1 is already in hosts.yml"),
        ({"gateway": "a,b"}, '--gateway: "a,b" lists several jump hosts'),
    ],
)
def test_add_worker_errors_name_the_invalid_option(
    directory: Path, capsys: pytest.CaptureFixture[str], options: dict[str, Any], message: str
) -> None:
    """They must not cite a line of hosts.yml that does not exist. The file is unchanged."""
    assert run_failing(membership.add_worker, **{"address": "192.0.2.9", **options}) == 1
    assert capsys.readouterr().err.splitlines()[0].startswith(f"error: {message}")
    assert (directory / "hosts.yml").read_text() == HOSTS


def test_trust_continues_after_a_host_fails(
    directory: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hosts without a pinned key are listed at the end."""
    (directory / "hosts.yml").write_text(
        "cluster: c\nhosts: {m1: {ssh: a, roles: [manager]}, w1: {ssh: b, roles: [worker]}, w2: {ssh: d, roles: [worker]}}\n"
    )
    attempted: list[str] = []

    def pin(_: object, host: Host, **__: object) -> None:
        attempted.append(host.name)
        if host.name == "m1":
            raise HostError("m1", "closed", "up?")
        if host.name == "w1":
            raise RefusedError(Refusal.NOT_CONFIRMED, "not confirmed; nothing was changed")

    monkeypatch.setattr("fabfile.operations.hosts.commands.membership.trust_host", pin)
    assert run_failing(membership.trust) == 1
    assert attempted == ["m1", "w1", "w2"]
    assert capsys.readouterr().err.splitlines() == [
        "error: m1: closed",
        "hint: up?",
        "not confirmed; nothing was changed",
        "not pinned: m1, w1",
    ]
    membership.trust(Context(), hosts="w2")


def test_each_error_is_printed_with_its_hint(capsys: pytest.CaptureFixture[str]) -> None:
    """Consecutive errors with the same hint share it."""
    print_errors(
        MultipleErrors([HostError("a", "closed", "up?"), HostError("b", "closed", "up?"), InputError(["c", "d"], "fix")])
    )
    print_errors(ApplyError("e", "failed", "look", "1\n2"), HostError("f", "odd"))
    assert capsys.readouterr().err.splitlines() == [
        "error: a: closed",
        "error: b: closed",
        "hint: up?",
        "error: c",
        "error: d",
        "hint: fix",
        "error: e: failed",
        "  | 1",
        "  | 2",
        "hint: look",
        "error: f: odd",
    ]


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (PermissionError(13, "Permission denied", "/etc/x y"), 'error: "/etc/x y": permission denied'),
        (OSError(28, "No space left on device", b"here/f"), "error: here/f: no space left on device"),
        (OSError(5, "Input/output error"), "error: system error: input/output error"),
        (TimeoutError(), "error: system error: timeouterror"),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"), "error: text is not valid UTF-8"),
    ],
)
def test_system_error_is_one_line_unless_debug_is_set(
    capsys: pytest.CaptureFixture[str], error: Exception, message: str
) -> None:

    @command()
    def probe(c: Context, debug: bool = False) -> None:
        raise error

    assert run_failing(probe) == 1
    line, hint = capsys.readouterr().err.splitlines()
    assert line.startswith(message)
    assert hint.endswith("--debug shows where it happened")
    with pytest.raises(type(error)):
        probe(Context(), debug=True)


def test_path_below_the_working_directory_is_shown_as_relative(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert (display_path(tmp_path / "a" / "b.yml"), display_path("c"), display_path("/etc/d")) == ("a/b.yml", "c", "/etc/d")
    assert display_path("/" + "x" * 300) == "/" + "x" * 300
    assert (display_path("a b"), display_path("a\x1b")) == ('"a b"', r'"a\u001b"')


@pytest.mark.parametrize("command_line", ["destroy --cluster c -y -d", "destroy --cluster c -yd", "host.remove m1 -dy"])
def test_short_option_d_is_rejected(run_command: Callable[..., tuple[int, list[str]]], command_line: str) -> None:
    """A user may mean a dry run, so it must select neither --dead nor Invoke's --debug."""
    code, output = run_command(*command_line.split())
    assert (code, output[0].split(";")[0]) == (1, f"error: {command_line.split()[0]} -d: unknown option")


def test_short_option_means_the_same_in_every_command() -> None:
    """--host and --hosts count as one."""
    arguments = [argument for context in namespace().to_contexts() for argument in context.args.values()]
    meanings = {(letter, argument.names[0].removesuffix("s")) for argument in arguments for letter in argument.nicknames}
    assert len(meanings) == len(dict(meanings))


def test_scaling_a_job_is_refused(
    run_command: Callable[..., tuple[int, list[str]]], directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error gives the real reason, not that the file cannot be edited."""
    (directory / "services.yml").write_text("services: {tick: {command: date, schedule: '@daily'}}\n")
    deployed = application_plan(parse_services((directory / "services.yml").read_text(), Path("services.yml"))).after
    monkeypatch.setattr(services_commands.changes, "fetch_owner", lambda *_: deployed)
    code, output = run_command("service.scale", "tick", "0", "--yes")
    assert (code, output[0]) == (1, "error: tick is a job: it runs on a schedule and has no replicas")


@pytest.mark.parametrize("name", ["web", "host.promote"])
def test_logs_takes_a_service_name(run_command: Callable[..., tuple[int, list[str]]], name: str) -> None:
    invalid = ("logs", "--since", "soon")  # fails after parsing, before any connection
    assert run_command(*invalid, name) == run_command(*invalid, "--service", name)


@pytest.mark.parametrize(
    ("command_line", "word"),
    [
        ("plan destroy", "destroy"),
        ("status status", "status"),
        ("plan --json=deploy", "deploy"),
        ("service.scale web 3 deploy --yes", "deploy"),
        ("resume m1 logs", "logs"),
        ("resume --host m1 logs", "logs"),
        ("deploy --hosts m1 --hosts status", "status"),
        ("resume -- m1", "m1"),
        ("destroy --cluster c --yes -- --dry-run", "--dry-run"),
    ],
)
def test_extra_word_is_rejected_before_anything_runs(
    run_command: Callable[..., tuple[int, list[str]]], command_line: str, word: str
) -> None:
    code, output = run_command(*command_line.split())
    assert (code, output[0].split(": ")[1], output[1:]) == (1, word, [f"hint: inv --help {command_line.split()[0]}"])


@pytest.mark.parametrize("name", ["pause", "resume"])
def test_unknown_host_is_rejected(run_command: Callable[..., tuple[int, list[str]]], name: str) -> None:
    code, output = run_command(name, "logs")
    assert code == 1
    assert "logs is not in hosts.yml" in output[0]


@pytest.mark.parametrize("word", ["logs", "status", "resume"])
@pytest.mark.parametrize("name", OPTIONAL_POSITIONALS)
def test_optional_argument_may_have_the_name_of_a_command(name: str, word: str) -> None:
    required, option = OPTIONAL_POSITIONALS[name]
    program = NexusProgram(namespace())
    program.parse_core(["inv", name, *(["deploy"] if required else []), word])
    program.parse_collection()
    program.parse_tasks()
    assert [(task.name, task.flags[option].value) for task in program.tasks] == [(name, word)]


def test_help_shows_a_remainder_for_the_commands_that_accept_one() -> None:
    assert {entry.name for topic in TOPICS for entry in topic.entries if entry.remainder} == REMAINDER_COMMANDS


@pytest.mark.parametrize(
    "command", ["service.exec web", "service.run web", "host.exec w1", "host.shell w1", "postgres.psql db", "consul"]
)
def test_hint_for_a_program_shows_the_separator(run_cli: RunCli, command: str) -> None:
    assert "follow --" in run_cli(*command.split(), "python", "manage.py", "shell")[2]
