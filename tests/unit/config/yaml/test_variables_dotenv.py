"""An error in `.env` never makes a variable fall back to its default."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.config.yaml.variables import DotenvError
from fabfile.session.workspace.services_file import parse_services_text

PRIVATE_KEY = f"-----BEGIN PRIVATE KEY-----\n{'A' * 64}\n-----END PRIVATE KEY-----"
TAGGED = "web:${NEXUS_TAG:-latest}"


def image(directory: Path, dotenv: bytes | None, reference: str = TAGGED) -> str | None:
    if dotenv is not None:
        (directory / ".env").write_bytes(dotenv)
    return (
        parse_services_text(f"services: {{web: {{image: '{reference}'}}}}", directory / "services.yml").service("web").image
    )


@pytest.mark.parametrize(
    "other", ["PW=pa$word", 'PW="${A:?}"', "PW=${", "2FA=on", "größe=1", "a[0]=1", "A=$B\nC=$A", f'KEY="{PRIVATE_KEY}"']
)
def test_other_variables_do_not_matter(tmp_path: Path, other: str) -> None:
    assert image(tmp_path, f"{other}\nNEXUS_TAG=1.5\n{other}\n".encode()) == "web:1.5"


@pytest.mark.parametrize("newline", ["\r\n", "\r"])
def test_any_line_end_is_accepted(tmp_path: Path, newline: str) -> None:
    assert image(tmp_path, newline.join(["\ufeff# tags", "NEXUS_TAG=1.5", ""]).encode()) == "web:1.5"


@pytest.mark.parametrize(
    ("dotenv", "expected"),
    [
        (b"A=1\nNEXUS_TAG=1$hush", "line 2: NEXUS_TAG"),
        (b"A=1$hush\nNEXUS_TAG=${A:-2}", "line 1: A"),
        (b"A=1\nNEXUS_TAG 1.5", "line 2"),
        (b"A='hush\nNEXUS_TAG=1.5", "line 1"),
        (b"NEXUS_TAG=1.5\n# B\xe4r", "not UTF-8 (line 2)"),
        ("NEXUS_TAG=1.5".encode("utf-16"), "not UTF-8 (line 1)"),
        ("NEXUS_TAG=1.5".encode("utf-16-le"), "not UTF-8 (line 1)"),
        pytest.param(b"#" * (2 << 20) + b"\nNEXUS_TAG=1.5", "larger than 1 MiB", id="large"),
    ],
)
def test_error_that_can_affect_the_variable_names_its_line(tmp_path: Path, dotenv: bytes, expected: str) -> None:
    with pytest.raises(DotenvError) as caught:
        image(tmp_path, dotenv)
    assert expected in caught.value.message
    assert "hush" not in caught.value.message
    assert image(tmp_path, dotenv, "web:1") == "web:1"


def test_unreadable_file_is_an_error_only_if_a_variable_is_used(tmp_path: Path) -> None:
    (project := tmp_path / "project").mkdir()
    (project / ".env").symlink_to("../outside")
    assert image(project, None, "web:1") == "web:1"
    with pytest.raises(DotenvError, match="symbolic link"):
        image(project, None)


def test_file_of_another_program_is_ignored(tmp_path: Path) -> None:
    assert image(tmp_path, b"source venv/bin/activate") == "web:latest"


def test_virtual_environment_is_ignored(tmp_path: Path) -> None:
    (tmp_path / ".env").mkdir()
    assert image(tmp_path, None) == "web:latest"
