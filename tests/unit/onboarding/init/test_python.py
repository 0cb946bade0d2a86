"""What `init` makes of Python and Rails applications, also when a Compose file describes them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.onboarding.init.test_application import describe
from tests.unit.onboarding.init.test_code import DJANGO, FLASK, PLAIN, RAILS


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
    [step] = describe(tmp_path, FLASK | {"config.py": settings})[0].steps
    assert step.startswith("Set ALGORITHM under")


RUNSERVER = "build: ., command: python manage.py runserver, volumes: ['.:/app'], ports: ['8000:8000'], env_file: .env"
RAILS_SERVER = RUNSERVER.replace("python manage.py runserver", "bin/rails s")


@pytest.mark.parametrize(
    ("files", "web", "build"),
    [
        (PLAIN, RUNSERVER, "."),
        (DJANGO | {"Dockerfile": "FROM python\nCOPY . ."}, RUNSERVER, {"dockerfile": "Dockerfile.production"}),
        (RAILS | {"Dockerfile": "FROM ruby\nCMD rails server"}, RAILS_SERVER, {"dockerfile": "Dockerfile.production"}),
    ],
)
def test_compose_file_for_development_gives_no_command_and_no_unused_database(
    tmp_path: Path, files: dict[str, str], web: str, build: object
) -> None:
    compose = f"services: {{web: {{{web}}}, cache: {{image: redis}}, jobs: {{build: ., command: work}}}}"
    app, services = describe(tmp_path, files | {"compose.yml": compose})
    assert (list(services), services["web"]["build"], services["web"].get("args")) == (
        ["web", "redis"] if files is PLAIN else ["web"],
        build,
        None,
    )  # only a known language shows what is unused
    assert ("Dockerfile" in app.files, "jobs" in str(app.steps)) == (False, True)


@pytest.mark.parametrize(
    ("command", "has_step"),
    [
        ("uvicorn main:app --reload", False),
        ("sh -c 'until nc -z db 5432; do sleep 1; done; uvicorn main:app --reload --port $$PORT'", False),
        (f"sh -c '{'true; ' * 30}flask run'", True),
        ("bin/rails server", True),
    ],
)
def test_imported_development_server_is_changed_or_a_step(tmp_path: Path, command: str, has_step: bool) -> None:
    compose = f'services: {{web: {{build: ., ports: ["80:8000"], command: "{command}"}}}}'
    app, services = describe(tmp_path, PLAIN | {"compose.yml": compose})
    assert ("--reload" in str(services["web"]["args"]), "production server" in str(app.steps)) == (False, has_step)


@pytest.mark.parametrize(("script", "has_release"), [('# migrate\nexec "$@"', True), ("exec gunicorn", False)])
def test_code_behind_its_own_proxy_is_completed(tmp_path: Path, script: str, has_release: bool) -> None:
    web = "{build: ., expose: [8000], environment: {ALLOWED_HOSTS: localhost 127.0.0.1}}"
    files = {
        "compose.yml": f"services: {{web: {web}, nginx: {{image: nginx, ports: ['80:80']}}}}",
        "Dockerfile": PLAIN["Dockerfile"] + 'ENTRYPOINT ["/app/start.sh"]',
        "start.sh": script,
    }
    app, services = describe(tmp_path, DJANGO | files, domain="a.org")
    assert services["web"]["env"] == {"ALLOWED_HOSTS": "localhost 127.0.0.1 a.org", "FORWARDED_ALLOW_IPS": "*"}
    assert ("release" in services["web"], "migrate" in str(app.notes)) == (has_release, not has_release)


def test_only_port_of_the_only_service_gets_the_domain(tmp_path: Path) -> None:
    web = describe(tmp_path, {"compose.yml": "services: {a: {image: a, ports: ['9090:9090']}}"}, domain="a.org")[1]["a"]
    assert (web["domain"], web.get("publish")) == ("a.org", None)


@pytest.mark.parametrize(
    ("files", "text"),
    [
        ({"compose.yml": "services: {db: {image: postgres}}", "a.py": "sqlite3.connect('a.db')"}, "restart deletes"),
        ({"compose.yml": "services: {web: {build: ., ports: ['80:80']}, db: {image: postgres}}"}, "POSTGRES_PASSWORD"),
    ],
)
def test_database_that_cannot_be_used_yet_is_a_step(tmp_path: Path, files: dict[str, str], text: str) -> None:
    app, services = describe(tmp_path, PLAIN | files, workers=2)
    assert (text in str(app.steps), "replicas" in services["web"]) == (True, False)
