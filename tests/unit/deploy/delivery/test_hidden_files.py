"""The plan's warnings about a built image: volumes that hide its files, and unset build arguments."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from fabfile.config.services.parser import parse_services
from fabfile.deploy.delivery.build_images import hidden_file_warnings, unset_argument_warnings

COPIES = [
    "WORKDIR /app\nCOPY . .",
    "ENV HOME=/app\nWORKDIR $HOME\nWORKDIR shop\nCOPY --chown=1:1 ./shop/ .",
    'ADD ["shop/*.py", "/app/shop/"]',
    "COPY . /src\nFROM b\nCOPY --from=first /src/shop /app/shop",
    "COPY shop /src/shop\nFROM b\nCOPY --from=0 /src /app",
    "COPY . /app\nFROM first",
]


def commit(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    for command in ("init", "add .", "-c user.name=a -c user.email=a@example.org commit --no-gpg-sign -m a"):
        subprocess.run(["git", *command.split()], cwd=directory, check=True, capture_output=True)


def warnings(directory: Path, dockerfile: str, files: dict[str, str]) -> list[str]:
    commit(directory, {"Dockerfile": f"FROM a AS first\n{dockerfile}", "shop/views.py": "", "shop/.gitkeep": "", **files})
    text = """services:
      web: {build: ., image: shop, volumes: ['a:/app/shop', 'b:/app/sho']}
      worker: {image: shop, local: true, volumes: [{source: c, target: /app}]}"""
    return list(hidden_file_warnings(parse_services(text, directory / "services.yml")))


@pytest.mark.parametrize("dockerfile", COPIES)
def test_hidden_code_is_named(tmp_path: Path, dockerfile: str) -> None:
    assert ["shop/views.py" in line for line in warnings(tmp_path, dockerfile, {})] == [True] * 2


@pytest.mark.parametrize("file", [".gitignore", ".dockerignore", "Dockerfile.dockerignore"])
def test_ignored_files_and_placeholders_may_be_hidden(tmp_path: Path, file: str) -> None:
    assert not warnings(tmp_path, "COPY shop /app/shop", {file: "shop/*.py"})


@pytest.mark.parametrize("dockerfile", ["COPY . /src", "COPY . /app\nFROM b", "COPY --from=other . /app"])
def test_files_elsewhere_are_not_hidden(tmp_path: Path, dockerfile: str) -> None:
    assert not warnings(tmp_path, dockerfile, {})


@pytest.mark.parametrize(
    ("lines", "count"),
    [("ARG API", 1), ("arg A=1 API", 1), ("ARG API=a\nFROM b\nARG API", 0), ('ARG A="b API"', 0), ("ARG SET OTHER", 0)],
)
def test_build_argument_that_only_env_sets(tmp_path: Path, lines: str, count: int) -> None:
    (tmp_path / "Dockerfile").write_text(f"FROM a\n{lines}")
    text = "services: {web: {build: {context: ., args: {SET: a}}, env: {API: a, SET: a}}}"
    assert len(list(unset_argument_warnings(parse_services(text, tmp_path / "services.yml")))) == count
