"""Tests for validating paths from options and the environment before a command does any work."""

from __future__ import annotations

from pathlib import Path

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.chaos import commands as chaos_commands
from fabfile.chaos.verdict.record import DrillRecord
from fabfile.common import paths
from fabfile.common.errors import InputError
from fabfile.operations.cluster.commands import secrets
from fabfile.session.artifacts.binaries import cache_dir
from fabfile.session.console.command import command
from tests.commands import bench

HOSTS = "cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager]}}\n"


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    (tmp_path / "hosts.yml").write_text(HOSTS)
    return tmp_path


@pytest.mark.parametrize(
    ("path", "message"),
    [("none/x.xml", "none/x.xml: directory none not found"), (".", ".: is a directory, not a file")],
)
def test_invalid_output_path_is_reported_before_any_work(
    directory: Path, capsys: pytest.CaptureFixture[str], path: str, message: str
) -> None:
    """The error comes before a passphrase prompt or a drill."""
    for flag, task in (
        ("FILE", lambda: secrets.export(Context(), path)),
        ("--junit", lambda: chaos_commands.report(Context(), junit=path)),
    ):
        with pytest.raises(Exit):
            task()
        assert capsys.readouterr().err.splitlines()[0] == f"error: {flag} {message}"


def test_unwritable_output_path_is_reported(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new file requires write access to its directory, an existing file to the file itself."""
    (directory / "old").touch()
    checked: list[str] = []
    monkeypatch.setattr(paths.os, "access", lambda path, _: checked.append(Path(path).name))
    for name in ("new", "old"):
        with pytest.raises(InputError, match=f"--junit {name}: is not writable"):
            paths.validate_output_path("--junit", name)
    assert checked == [directory.name, "old"]


@pytest.mark.parametrize(
    ("content", "message"), [(None, " not found"), (b"\xffpassphrase", "1: is not UTF-8"), ("directory", " is a directory")]
)
def test_unreadable_passphrase_file_is_reported(
    directory: Path, capsys: pytest.CaptureFixture[str], content: object, message: str
) -> None:
    file = directory / "p"
    if isinstance(content, bytes):
        file.write_bytes(content)
    elif content:
        file.mkdir()
    with pytest.raises(Exit):
        secrets.export(Context(), "out", passphrase_file="p")
    error, hint = capsys.readouterr().err.splitlines()
    assert error.startswith(f"error: --passphrase-file p:{message}")
    assert ("as UTF-8" if isinstance(content, bytes) else "first line is the passphrase") in hint


def test_result_is_printed_even_if_writing_it_fails(
    directory: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Measurements must survive a deleted directory or an output document that is not UTF-8."""
    (directory / "out").mkdir()

    def run_gameday(*_: object) -> tuple[list[DrillRecord], Path]:
        (directory / "out").rmdir()
        return [DrillRecord("kill-service", "PASS", 0.0)], directory / "page.html"

    monkeypatch.setattr("fabfile.chaos.commands.run_gameday", run_gameday)
    with pytest.raises(Exit):
        chaos_commands.gameday(Context(), only="kill-service", yes=True, junit="out/x.xml")
    output = capsys.readouterr()
    assert "kill-service" in output.out
    assert output.err.splitlines()[0] == "error: out/x.xml: no such file or directory"
    (directory / "book.md").write_bytes(b"\xff")
    with pytest.raises(UnicodeDecodeError):
        bench._publish({"bench.deploy": ["the table"]}, "book.md")
    assert capsys.readouterr().out == "the table\n"


def test_home_variable_must_be_an_absolute_directory(tmp_path: Path) -> None:
    """If set, $HOME overrides the account's home directory."""
    (tmp_path / "file").write_text("")
    assert paths.home_directory({"HOME": str(tmp_path)}) == tmp_path
    assert paths.home_directory({"HOME": "/none-such"}) == Path("/none-such")  # a missing home is treated as empty
    assert paths.home_directory({"HOME": ""}) == Path.home()
    for home in (str(tmp_path / "file"), "here", "~"):
        with pytest.raises(InputError, match=r"HOME: .* is not a directory"):
            paths.home_directory({"HOME": home})


def test_tilde_with_unknown_user_is_reported() -> None:
    with pytest.raises(InputError, match=r"NEXUS_CACHE: .*home directory not found"):
        cache_dir({"NEXUS_CACHE": "~no-such-account/x"})

    @command()
    def probe(c: Context) -> None:
        Path("~no-such-account/x").expanduser()

    with pytest.raises(Exit):
        probe(Context())


def test_account_without_home_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """A user ID without a passwd entry, as in some containers, requires $HOME."""
    monkeypatch.delenv("HOME")
    monkeypatch.setattr("os.getuid", lambda: 987654)
    with pytest.raises(InputError, match="your account has no home directory"):
        paths.home_directory({})
