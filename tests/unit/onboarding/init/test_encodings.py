"""`init` and the import read a file as editors save it, or name the file that they cannot read."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.common.text import NotUtf8Error
from fabfile.onboarding.importers.files import import_files
from fabfile.onboarding.init.application import describe_application
from fabfile.onboarding.init.files import plan_ignore_files, writing

WEB = "services:\n  web:\n    image: shop\n    ports: ['8000:8000']\n    environment: {A: café}\n"
FLASK = {"app.py": "app = Flask(__name__)\n", "requirements.txt": "flask\n# café\n"}
PROJECTS = {
    "compose.yml": {"compose.yml": WEB},
    "base.yml": {"base.yml": WEB, "compose.yml": "services: {web: {extends: {file: base.yml, service: web}}}"},
    "part.yml": {"part.yml": WEB, "compose.yml": "include: [part.yml]"},
    "app.env": {"app.env": "B=café\nC=d\n", "compose.yml": f"{WEB}    env_file: app.env\n"},
    "Dockerfile": {"Dockerfile": "FROM a\nENV A=café\nEXPOSE \\\n  9000/TCP\n"},
    "Procfile": {"Procfile": "web: python3 café.py\nworker: python3 w.py\n"},
    "config/deploy.yml": {"config/deploy.yml": "service: shop\nimage: shop\nservers: [a]\nenv: {A: café}\n"},
    "package.json": {"package.json": '{"scripts": {"start": "node café.js"},\n"dependencies": {"express": "4"}}'},
    "requirements.txt": FLASK,
    ".env.example": FLASK | {".env.example": "TITLE=café\nB=c\n"},
}


def save(directory: Path, name: str, encoding: str, newline: str = "\n") -> Path:
    for file, text in PROJECTS[name].items():
        (directory / file).parent.mkdir(exist_ok=True)
        (directory / file).write_bytes(text.replace("\n", newline).encode(encoding if file == name else "utf-8"))
    return directory


@pytest.mark.parametrize("newline", ["\r\n", "\r"])
@pytest.mark.parametrize("name", PROJECTS)
def test_bom_and_line_endings_change_nothing(tmp_path: Path, name: str, newline: str) -> None:
    clean = describe_application(save(tmp_path, name, "utf-8"), {})
    assert describe_application(save(tmp_path, name, "utf-8-sig", newline), {}) == clean


@pytest.mark.parametrize("name", ["Procfile", "config/deploy.yml", "compose.yml"])
def test_bom_and_crlf_change_no_import(tmp_path: Path, name: str) -> None:
    clean = import_files(str(save(tmp_path, name, "utf-8") / name))
    assert import_files(str(save(tmp_path, name, "utf-8-sig", "\r\n") / name)) == clean


@pytest.mark.parametrize("encoding", ["latin-1", "utf-16"])
@pytest.mark.parametrize("name", PROJECTS)
def test_other_encoding_is_an_error(tmp_path: Path, name: str, encoding: str) -> None:
    with pytest.raises(InputError, match=rf"^{name}:.* is not (valid )?UTF-8"):
        describe_application(save(tmp_path, name, encoding), {})


@pytest.mark.parametrize("name", ["base.yml", "part.yml", "package.json", ".env.example", "app.env"])
def test_invalid_line_is_an_error(tmp_path: Path, name: str) -> None:
    with (save(tmp_path, name, "utf-8") / name).open("a") as file:
        file.write("\n} oops\n")
    with pytest.raises(InputError, match=rf"^{name}:( line )?[0-9]"):
        describe_application(tmp_path, {})


def test_source_code_may_have_another_encoding(tmp_path: Path) -> None:
    (save(tmp_path, "requirements.txt", "utf-8") / "app.py").write_bytes(b"# caf\xe9\napp = Flask(__name__)\n")
    assert "app:app" in describe_application(tmp_path, {}).files["Dockerfile"]


def test_utf16_ignore_file_is_not_appended_to(tmp_path: Path) -> None:
    (tmp_path / ".gitignore").write_text("build\n", "utf-16")
    with pytest.raises(NotUtf8Error):
        plan_ignore_files(tmp_path, {".gitignore": [".env"]})


def test_ignore_file_keeps_its_bytes_and_line_endings(tmp_path: Path) -> None:
    old = b"\xef\xbb\xbf.nexus/\r\n# caf\xe9\r\nbuild"
    (tmp_path / ".gitignore").write_bytes(old)
    with writing(tmp_path, plan_ignore_files(tmp_path, {".gitignore": [".nexus/", ".env"]})[0]):
        assert (tmp_path / ".gitignore").read_bytes() == old + b"\r\n# Added by nexus init\r\n.env\r\n"
