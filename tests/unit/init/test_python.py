"""What `init` makes of Python and Rails applications, also when a Compose file describes them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.init.test_application import describe
from tests.unit.init.test_code import DJANGO, FLASK, PLAIN


@pytest.mark.parametrize(
    ("files", "text"),
    [
        (DJANGO | {"requirements.txt": "", "Pipfile": 'django = "~=3.1.0"'}, "python:3.9"),
        (FLASK | {"requirements.txt": "Flask==1.1.2"}, "python:3.8"),
        (FLASK | {"requirements.txt": "flask\npydantic==2.5.3"}, "python:3.12"),
        (FLASK | {"migrations/alembic.ini": ""}, "FLASK_APP=app:app"),
        (DJANGO | {"manage.py": "name = 'shop.settings'\nsetdefault('DJANGO_SETTINGS_MODULE', name)"}, "from shop.settings"),
        (FLASK | {"requirements.txt": "flask\npsycopg", "a.py": "os.getenv('DBHOST')"}, "DBHOST: db"),
    ],
)
def test_generated_files_suit_the_code(tmp_path: Path, files: dict[str, str], text: str) -> None:
    assert text in "".join(describe(tmp_path, files)[0].files.values())


def test_settings_field_without_a_default_is_a_step(tmp_path: Path) -> None:
    settings = "class Settings(BaseSettings):\n    algorithm: str\n    size: int = 1\n    title: Optional[str]\n"
    [step] = describe(tmp_path, PLAIN | {"config.py": settings})[0].steps
    assert step.startswith("Set ALGORITHM under")
