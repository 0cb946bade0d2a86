"""Test secrets.set, secrets.list and secrets.unset. A value is never printed or passed as an argument."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.cli.namespace import namespace
from fabfile.cli.program import NexusProgram
from fabfile.common.errors import HostError, InputError
from fabfile.config.model.routes import CustomCertificate
from fabfile.operations.cluster.project_secrets import services_using_secret
from fabfile.session.console.inputs import load_inventory
from fabfile.session.ssh import fleet
from fabfile.session.workspace.services_file import load_services_file
from fabfile.session.workspace.vault.redaction import collect_secret_values
from fabfile.session.workspace.vault.service_secrets import app_secret_names, delete_secrets, require_secrets
from fabfile.session.workspace.vault.store import Vault
from tests.support.samples.plans import parse_application, published_applications

RunLines = Callable[..., tuple[int, list[str]]]
SERVICES = "services: {web: {command: run, secrets: [DB]}}\n"


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project directory whose only host does not exist."""

    def connect(*_: object) -> None:
        raise AssertionError("a connection was made")

    monkeypatch.setattr("fabfile.session.ssh.connect.new_connection", connect)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    (tmp_path / "hosts.yml").write_text("cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager, worker]}}\n")
    (tmp_path / "services.yml").write_text(SERVICES)
    return tmp_path


@pytest.fixture
def run_command(project: Path, capsys: pytest.CaptureFixture[str]) -> RunLines:
    """Run a command as `inv` does. Return the exit code and the lines of stdout and stderr."""
    root = namespace()

    def run(*args: str) -> tuple[int, list[str]]:
        code = 0
        try:
            NexusProgram(root).run(["inv", *args])
        except SystemExit as error:
            code = int(error.code or 0)
        captured = capsys.readouterr()
        return code, [*captured.out.splitlines(), *captured.err.splitlines()]

    return run


@pytest.fixture
def set_stdin(monkeypatch: pytest.MonkeyPatch) -> Callable[[bytes], None]:
    """Return a function that replaces stdin with the given bytes."""
    return lambda data: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def test_ctrl_d_at_the_prompt_cancels(run_command: RunLines, project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr("getpass.getpass", Mock(side_effect=EOFError))
    assert run_command("secrets.set", "DB")[0] == 130


def test_secret_is_set_listed_and_unset(run_command: RunLines, project: Path, set_stdin: Callable[[bytes], None]) -> None:
    """The value comes from stdin or a file. A secret cannot be unset while a service uses it."""
    set_stdin(b"hunter2\n")
    assert run_command("secrets.set", "DB")[0] == 0
    (project / "value").write_text("hunter2")
    assert run_command("secrets.set", "DB", "--file", "value") == (
        0,
        ["DB of the application default: already has this value"],
    )
    code, lines = run_command("secrets.list", "--json")
    [entry] = json.loads("\n".join(lines))
    assert (code, entry["name"], entry["services"]) == (0, "DB", ["web"])
    assert run_command("secrets.unset", "DB") == (1, ["error: DB is used by web", "hint: remove it from services.yml first"])
    (project / "services.yml").write_text("services: {}\n")
    assert run_command("secrets.unset", "DB")[0] == 0
    assert run_command("secrets.unset", "DB")[0] == 1
    assert [run_command("secrets.unset", "DB", "--previous", *yes)[0] for yes in ((), ("--yes",))] == [1, 0]
    assert "hunter2" not in "".join(p.read_text() for p in (project / ".nexus").rglob("*") if p.is_file())


@pytest.mark.parametrize("task", ["plan", "deploy --yes", "service.deploy --yes"])
def test_missing_secret_is_reported_before_the_plan(run_command, monkeypatch, task):
    """This applies to every command that plans or deploys services."""
    monkeypatch.setattr(fleet, "probe_host", lambda *_: Mock())
    code, lines = run_command(*task.split())
    assert (code, lines[-2:]) == (
        1,
        ["error: services.yml:1: services.web.secrets: the secret DB is not set", "hint: inv secrets.set DB"],
    )


def test_secret_is_not_blamed_if_no_manager_can_be_reached(run_command, monkeypatch):
    monkeypatch.setattr(fleet, "probe_host", Mock(side_effect=HostError("m1", "denied access")))
    assert run_command("deploy", "--yes") == (1, ["error: m1: denied access"])


def test_errors_do_not_reveal_the_value(run_command: RunLines, set_stdin: Callable[[bytes], None]) -> None:
    """This includes a value that was typed in place of the name."""
    set_stdin(b"hunter2\0")
    for args in (("DB",), ("hunter2!",), ("DB", "--file", "gone")):
        code, lines = run_command("secrets.set", *args)
        assert code == 1
        assert "hunter2" not in "".join(lines)


def stored_values(project: Path) -> dict[str, str]:
    secrets = Vault(project / ".nexus/c").load()
    assert secrets
    assert secrets.services
    return {name: secret.value for name, secret in secrets.services.values.items()}


def test_each_application_and_environment_has_its_own_secrets(
    project: Path, run_command: RunLines, set_stdin: Callable[[bytes], None]
) -> None:
    """Those of hosts.yml belong to the cluster, and an application gets a copy only if it uses the same name."""
    with (project / "hosts.yml").open("a") as hosts:
        hosts.write("registries: {a.example: {username: u, password: PULL}, b.example: {username: u, password: DB}}\n")
    (project / "services.yml").write_text(f"app: shop\n{SERVICES}environments: {{pr-*: }}\n")
    for value, *args in (("a", "DB"), ("b", "PULL"), ("c", "DB", "--env", "pr-1"), ("d", "OLD", "--env", "pr-1")):
        set_stdin(value.encode())
        assert run_command("secrets.set", *args)[0] == 0
    assert stored_values(project) == {"DB": "a", "shop/DB": "a", "PULL": "b", "shop-pr-1/DB": "c", "shop-pr-1/OLD": "d"}
    for args, expected in (((), {"DB": True, "PULL": True}), (("--env", "pr-2"), {"DB": False})):
        listed = json.loads("\n".join(run_command("secrets.list", "--json", *args)[1]))
        assert {entry["name"]: entry["set"] is not None for entry in listed} == expected
    assert run_command("secrets.set", "DB", "--env", "staging")[0] == 1
    assert run_command("secrets.unset", "OLD")[0] == 1
    assert run_command("secrets.unset", "OLD", "--env", "pr-1")[0] == 0

    cluster = load_inventory(None)
    for app in ("shop", "default"):
        delete_secrets(cluster, app_secret_names(cluster, app, cluster), app)
    assert stored_values(project) == {"DB": "a", "PULL": "b", "shop-pr-1/DB": "c", ".previous/shop-pr-1/OLD": "d"}
    with pytest.raises(InputError, match="the secret DB is not set") as caught:
        require_secrets(cluster, load_services_file(cluster, "pr-2"))
    assert caught.value.hint == "inv secrets.set DB --env pr-2"


def test_commands_work_while_the_services_have_errors(
    project: Path, run_command: RunLines, set_stdin: Callable[[bytes], None]
) -> None:
    """A secret that the invalid file mentions is still protected."""
    (project / "services.yml").write_text("app: shop\nservices: {web: {secrets: [DB], port: '${UNSET}'}}\n")
    for name in ("DB", "OLD"):
        set_stdin(b"x")
        assert run_command("secrets.set", name)[0] == 0
    assert [run_command(*line.split())[0] for line in ("secrets.list", "secrets.unset DB", "secrets.unset OLD")] == [0, 1, 0]
    assert stored_values(project) == {"shop/DB": "x", ".previous/shop/OLD": "x"}


@pytest.mark.parametrize("source", [(), ("--file", "value")])
def test_change_is_confirmed_and_can_be_undone(
    project: Path, run_command: RunLines, set_stdin: Callable[[bytes], None], source: tuple[str, ...]
) -> None:
    def store(value: bytes, *options: str) -> tuple[int, list[str]]:
        set_stdin(value)
        (project / "value").write_bytes(value)
        return run_command("secrets.set", "DB", *source, *options)

    (project / "services.yml").write_text("app: shop\nservices: {}\n")
    assert (store(b"first")[0], run_command("secrets.set", "DB", "--previous")[0]) == (0, 1)
    code, lines = store(b"second")
    assert (code, "application shop" in lines[0], stored_values(project)) == (1, True, {"shop/DB": "first"})
    assert (store(b"second", "--yes")[0], store(b"second")[0]) == (0, 0)
    assert {"first", "second"} <= collect_secret_values(Vault(project / ".nexus/c").load(), {}).keys()
    assert [run_command("secrets.set", "DB", "--previous", *yes)[0] for yes in ((), ("--yes",))] == [1, 0]
    assert stored_values(project) == {"shop/DB": "first", ".previous/shop/DB": "second"}
    assert (run_command("secrets.unset", "DB")[0], run_command("secrets.set", "DB", "--previous")[0]) == (0, 0)
    assert stored_values(project)["shop/DB"] == "first"


@pytest.mark.parametrize(
    "line", ["secrets.set DB", "secrets.list --env pr-2", "deploy", "service.stop web", "volume.remove data"]
)
def test_contradicting_environment_variable_is_an_error(
    project: Path, run_command: RunLines, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    (project / "services.yml").write_text(f"app: shop\n{SERVICES}environments: {{pr-*: }}\n")
    monkeypatch.setenv("NEXUS_ENV", "pr-1")
    code, lines = run_command(*line.split())
    assert (code, "NEXUS_ENV" in lines[0]) == (1, True)
    assert run_command("secrets.list", "--env", "pr-1")[0] == 0


def test_deployed_routes_and_services_without_a_spec_use_secrets() -> None:
    shop = parse_application("shop", web={"image": "web:1", "port": 80, "domain": "a.test"})
    tls = CustomCertificate("cert.pem", "KEY")
    web = shop.entries[0].map_routes(lambda route: replace(route, tls=tls, basic_auth={"ann": "WORD"}))
    published = replace(published_applications(replace(shop, entries=(web,))), unreadable={"blog_web": "blog"})
    users = [services_using_secret(published, "shop", name) for name in ("KEY", "WORD", "OTHER")]
    assert users == [["shop_web"], ["shop_web"], []]
    assert services_using_secret(published, "blog", "KEY") == ["blog_web"]
