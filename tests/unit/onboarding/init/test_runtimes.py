"""The versions of Python and Node.js in the Dockerfiles that `init` generates."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fabfile.onboarding.init.repository import Repository
from fabfile.onboarding.init.runtimes import node_version, python_version
from tests.unit.onboarding.init.test_application import describe
from tests.unit.onboarding.init.test_code import node

EXPRESS = node("express", start="node server.js")


def repository(directory: Path, files: dict[str, str]) -> Repository:
    for name, text in files.items():
        (directory / name).write_text(text)
    return Repository(directory, {})


def locked(name: str, *versions: str) -> str:
    return "".join(f'[[package]]\nname = "{name}"\nversion = "{version}"\n' for version in versions)


def depends_on_sqlite(declared: str) -> dict[str, str]:
    return {"package.json": json.dumps({"dependencies": {"better-sqlite3": declared}})}


def engines(declared: str) -> dict[str, str]:
    return {"package.json": json.dumps({"engines": {"node": declared}})}


@pytest.mark.parametrize(
    ("files", "version"),
    [
        ({"requirements.txt": "django"}, "3.15"),
        ({"requirements.txt": "Django==6.1.10\npsycopg2-binary==2.9.13"}, "3.15"),
        ({"requirements.txt": "Django==5.2.12"}, "3.14"),
        ({"requirements.txt": "psycopg[binary]==3.2.9"}, "3.13"),
        ({"requirements.txt": "Django==4.2", ".python-version": "3.14.1"}, "3.14"),
        ({"requirements.txt": "Pillow==10.0.0"}, "3.12"),
        ({"requirements.txt": "Pillow==10.4.0"}, "3.13"),
        ({"requirements.txt": "django", ".tool-versions": "nodejs 20.3.1\r\npython 3.11.9\r\n"}, "3.11"),
        ({"uv.lock": locked("numpy", "1.26.4", "2.4.0")}, "3.14"),
        ({"poetry.lock": locked("MarkupSafe", "3.0.2")}, "3.13"),
        ({"Pipfile.lock": '{"default": {"pillow": {"hashes": [], "version": "==11.1.0"}}}'}, "3.13"),
        ({"pyproject.toml": 'requires-python = ">=3.10"'}, "3.15"),
        ({"pyproject.toml": 'requires-python = ">=3.10,<3.14"'}, "3.13"),
        ({"pyproject.toml": 'python = ">=3.10,<4.0"'}, "3.15"),
        ({"pyproject.toml": 'python = "^3.14"', "poetry.lock": locked("pillow", "11.1.0")}, "3.14"),
    ],
)
def test_python_is_the_newest_that_the_project_permits(tmp_path: Path, files: dict[str, str], version: str) -> None:
    assert python_version(repository(tmp_path, files)) == version


@pytest.mark.parametrize(
    ("files", "version"),
    [
        ({}, "26"),
        (engines(">=18"), "26"),
        (engines(">=18.0.0 <25.0.0"), "24"),
        (engines(">=20 <24"), "22"),
        (engines(">=23 <24"), "23"),
        (engines(">=28"), "28"),
        (engines("20.x"), "20"),
        ({".nvmrc": "v22.1.0", **engines(">=18")}, "22"),
        ({"package-lock.json": '"resolved": "https://example.org/jwa/-/jwa-1.4.1.tgz"'}, "24"),
        ({"package-lock.json": '"resolved": "https://example.org/jwa/-/jwa-1.4.2.tgz"'}, "26"),
        ({".nvmrc": "lts/iron\n"}, "20"),
        ({".nvmrc": "lts/*"}, "26"),
        ({".tool-versions": "python 3.11.9\nnodejs 22.3.1\n"}, "22"),
        (depends_on_sqlite("^9.4.0"), "22"),
        (depends_on_sqlite("~12.4.1"), "24"),
        (depends_on_sqlite("^12.4.1"), "26"),
        (depends_on_sqlite(">=9") | {"pnpm-lock.yaml": "  better-sqlite3@12.10.0:"}, "26"),
        ({"pnpm-lock.yaml": "  better-sqlite3@11.10.0:"}, "22"),
        ({"pnpm-lock.yaml": "  '@types/better-sqlite3@7.6.13':\n  better-sqlite3@12.10.0:"}, "26"),
        ({"yarn.lock": '"@types/better-sqlite3/-/better-sqlite3-7.6.13.tgz"'}, "26"),
        ({"yarn.lock": '"/better-sqlite3/-/better-sqlite3-12.4.1.tgz"'}, "24"),
    ],
)
def test_node_is_the_newest_that_the_project_permits(tmp_path: Path, files: dict[str, str], version: str) -> None:
    assert node_version(repository(tmp_path, files)) == version


@pytest.mark.parametrize(
    ("files", "stages"),
    [
        (EXPRESS | {"yarn.lock": ""}, 2),
        (node("express", start="yarn migrate && node server.js"), 2),
        (EXPRESS | {"yarn.lock": "", ".nvmrc": "24"}, 0),
        (EXPRESS, 0),
    ],
)
def test_yarn_is_installed_if_the_image_lacks_it(tmp_path: Path, files: dict[str, str], stages: int) -> None:
    assert describe(tmp_path, files)[0].files["Dockerfile"].count("RUN npm install -g yarn@1\n") == stages
