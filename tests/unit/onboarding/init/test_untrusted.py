"""What `init` does with a repository that is written to mislead it."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from tests.unit.onboarding.init.test_application import describe
from tests.unit.onboarding.init.test_code import DJANGO, FLASK, PLAIN


@pytest.mark.parametrize(
    "files",
    [
        {"go.mod": "", "a\nRUN evil\n#/main.go": "func main() {}", "b/main.go": "func main() {}"},
        FLASK | {"x;evil;/a.py": "sqlite3.connect(join(__file__, 'a.db'))"},
        FLASK | {"x evil/a.py": "sqlite3.connect(join(__file__, 'a.db'))"},
        FLASK | {"${evil}/a.py": "UPLOAD_DIR = join(__file__, 'uploads')"},
        FLASK | {"${evil}/Dockerfile": PLAIN["Dockerfile"]},
        DJANGO | {"${evil}/wsgi.py": ""},
    ],
)
def test_file_name_does_not_become_syntax(tmp_path: Path, files: dict[str, str]) -> None:
    assert "evil" not in "".join(describe(tmp_path, files)[0].files.values())


@pytest.mark.parametrize(
    "files",
    [
        {"package.json": "[" * 100_000},
        {"Dockerfile": "FROM a\n" + "RUN echo $((1<<20))\n" * 20_000 + "EXPOSE 8000"},
        {"a.py": f"sqlite3.connect('{'a' * 300}/a.db')"},
        {"a.py": "upload_dir=" * 17_000},
        {"a.py": "sqlite\n" + '"a",\n' * 38_000},
    ],
)
def test_oversized_input_is_not_an_error(tmp_path: Path, files: dict[str, str]) -> None:
    assert describe(tmp_path, FLASK | files)[1]["web"]["port"] == 8000


def test_link_out_of_the_project_is_not_published(tmp_path: Path) -> None:
    for name in ("site", "private"):
        (tmp_path / name).mkdir()
    (tmp_path / "private/a.html").touch()
    (tmp_path / "site/up").symlink_to(tmp_path / "private")
    assert "up" not in describe(tmp_path / "site", {"index.html": ""})[1]["web"]["build"]


@pytest.mark.parametrize("name", ["README.md", "hugo.toml"])
def test_site_directory_out_of_the_project_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "index.html").touch()
    (tmp_path / "site/public").symlink_to(tmp_path)
    with pytest.raises(InputError, match="link out of the project"):
        describe(tmp_path / "site", {name: ""})
