"""What `init` reads, what it corrects, and what it asks the operator to do."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.onboarding.init.model import Questions
from tests.unit.onboarding.init.test_application import describe
from tests.unit.onboarding.init.test_code import DJANGO, FLASK, PLAIN, node

WEB = "build: ., ports: ['8000:8000']"
EVERYTHING = {**FLASK, **PLAIN, "Procfile": "web: gunicorn app:app", "compose.yml": f"services: {{shop: {{{WEB}}}}}"}


def compose(web: str = WEB, others: str = "") -> dict[str, str]:
    return {**PLAIN, "compose.yml": f"services: {{web: {{{web}}}, {others}}}"}


@pytest.mark.parametrize(
    ("source", "name", "expected"),
    [
        ("compose.yml", "shop", {"build": "."}),
        ("Dockerfile", "web", {"build": ".", "args": None}),
        ("Procfile", "web", {"build": ".", "args": ["gunicorn", "app:app"]}),
        ("framework", "web", {"build": {"dockerfile": "Dockerfile.production"}}),
    ],
)
def test_from_chooses_and_the_others_are_named(tmp_path: Path, source: str, name: str, expected: dict[str, object]) -> None:
    app, services = describe(tmp_path, EVERYTHING, source=source)
    assert {key: services[name].get(key) for key in expected} == expected
    [note] = app.notes
    assert {*note.split(": ")[1].split(", ")} == {"compose.yml", "Dockerfile", "Procfile", "framework"} - {source}


@pytest.mark.parametrize("source", ["missing.yml", "app.py", "../Dockerfile"])
def test_invalid_source_lists_the_valid_ones(tmp_path: Path, source: str) -> None:
    (tmp_path / "Dockerfile").touch()
    with pytest.raises(InputError) as refusal:
        describe(tmp_path / "project", EVERYTHING, source=source)
    assert "compose.yml" in refusal.value.hint


def test_development_values_are_corrected_in_every_use(tmp_path: Path) -> None:
    web = """build: {context: ., args: ['DEBUG=${DEBUG:-false}', 'DEV=${DEBUG}', 'SITE_URL=http://localhost:8000']},
        env_file: .env, ports: ['8000:8000'], healthcheck: {test: '${PROBE:-curl -f localhost:8000}'}"""
    service = describe(tmp_path, {**compose(web), ".env": "DEBUG=true\nPROBE=/bin/true"}, domain="a.org")[1]["web"]
    assert service["build"]["args"] == {"DEBUG": "false", "DEV": "false", "SITE_URL": "https://a.org"}
    assert service["check"]["exec"][-1] == "curl -f localhost:8000"


@pytest.mark.parametrize("test", ["[CMD, 'true']", "'exit 0'", "'curl -f localhost || true'"])
def test_check_that_cannot_fail_is_removed(tmp_path: Path, test: str) -> None:
    assert "check" not in describe(tmp_path, compose(f"{WEB}, healthcheck: {{test: {test}}}"))[1]["web"]


@pytest.mark.parametrize(("command", "is_kept"), [("make css", False), ("make docs", False), ("celery worker", True)])
def test_tools_that_work_on_the_checkout_are_dropped(tmp_path: Path, command: str, is_kept: bool) -> None:
    files = compose(
        f"{WEB}, depends_on: [other]", f"other: {{build: ., command: {command}, restart: 'no', volumes: ['.:/app']}}"
    )
    app, services = describe(tmp_path, files)
    assert ("other" in services, "other" in str(app.notes)) == (is_kept, not is_kept)


def test_compose_file_for_development_is_passed_over(tmp_path: Path) -> None:
    web = "build: {dockerfile: Dockerfile.dev}, command: go run ., volumes: ['.:/src'], ports: ['8080:8080']"
    files = {
        **compose(web, "db: {image: mysql}"),
        "Dockerfile.dev": "FROM golang",
        "go.mod": "",
        "main.go": "func main() {}",
    }
    assert {name: keys["build"] for name, keys in describe(tmp_path, files)[1].items()} == {"web": "."}


def test_checkout_replaces_its_published_image(tmp_path: Path) -> None:
    files = compose("image: 'example/shop:latest', ports: ['80:8000']")
    assert describe(tmp_path, files)[1]["web"]["build"] == "."
    assert describe(tmp_path, files, source="compose.yml")[1]["web"]["image"] == "example/shop:latest"
    assert "build" not in describe(tmp_path, compose("image: grafana/grafana, ports: ['80:3000']"))[1]["web"]


def test_django_without_default_settings(tmp_path: Path) -> None:
    files = {**DJANGO, "manage.py": "from django.core.management import x", "Procfile": "web: gunicorn shop.wsgi"}
    app, _ = describe(tmp_path, {**files, "shop/models.py": "photo = models.ImageField()"})
    assert ("from shop.settings import" in app.files["nexus_settings.py"], "MEDIA_URL" in str(app.notes)) == (True, True)
    assert describe(tmp_path, PLAIN)[1]["web"]["env"]["DJANGO_SETTINGS_MODULE"] == "shop.settings"


@pytest.mark.parametrize("files", [{}, compose()])
@pytest.mark.parametrize(("directory", "program"), [("/app/src", "manage.py"), ("/app", "/app/src/manage.py")])
def test_migration_in_a_subdirectory(tmp_path: Path, files: dict[str, str], directory: str, program: str) -> None:
    files = {**files, "src/manage.py": DJANGO["manage.py"], "Dockerfile": f"{PLAIN['Dockerfile']}WORKDIR {directory}"}
    assert describe(tmp_path, files)[1]["web"]["release"][:3] == ["python", program, "migrate"]


@pytest.mark.parametrize(
    ("block", "migrates"),
    [
        ("%s", True),
        ('if [ "$1" = "python" ]; then\n%s\nfi', True),
        ('if [ "$1" = "uwsgi" ]; then\n%s\nfi', False),
        ('case "$1" in\nstart) %s ;;\nesac', False),
        ('[ -z "$SETUP" ] || %s', False),
    ],
)
def test_release_is_set_unless_the_entrypoint_migrates(tmp_path: Path, block: str, migrates: bool) -> None:
    files = {**DJANGO, "Dockerfile": PLAIN["Dockerfile"] + 'ENTRYPOINT ["./start.sh"]'}
    files["start.sh"] = block % "python manage.py migrate" + '\nexec "$@"'
    assert ("release" in describe(tmp_path, files)[1]["web"]) != migrates


def test_host_path_is_a_step_and_a_placeholder_is_a_volume(tmp_path: Path) -> None:
    app, services = describe(tmp_path, compose(f"{WEB}, volumes: ['/path/to/data:/data', '/mnt/music:/music']"))
    assert (services["web"]["volumes"][0], ["/mnt/music" in step for step in app.steps]) == ("host-data:/data", [True])


@pytest.mark.parametrize("files", [{}, compose()])
def test_login_library_gets_its_address(tmp_path: Path, files: dict[str, str]) -> None:
    env = describe(tmp_path, files | node("next", "next-auth"), domain="a.org")[1]["web"]["env"]
    assert (env["AUTH_TRUST_HOST"], env["AUTH_URL"]) == ("true", "https://a.org")
    assert "AUTH_URL" in str(describe(tmp_path, {})[0].notes)


def test_zero_limits_and_unused_settings_are_not_reported(tmp_path: Path) -> None:
    files = compose(f"{WEB}, deploy: {{resources: {{limits: {{cpus: '${{CPUS:-0}}', memory: 0}}}}}}")
    files["manage.py"] = 'setdefault("DJANGO_SETTINGS_MODULE", "settings.live")'
    files |= {"settings/live.py": "from .base import *", "settings/base.py": "DEBUG = True"}
    app, _ = describe(tmp_path, {**files, "settings/jenkins.py": "DEBUG = True\nSECRET_KEY = 'x'"})
    assert [word for word in ("cpu", "memory", "jenkins", "base.py") if word in f"{app.notes}{app.steps}"] == ["base.py"]


def test_rails_creates_its_other_databases(tmp_path: Path) -> None:
    config = "production:\n  primary:\n    adapter: postgresql\n  queue:\n    database: q\n    migrations_paths: db/q\n"
    services = describe(tmp_path, {"Gemfile": 'gem "rails"', "config/database.yml": config})[1]
    assert (services["db"]["postgres"], "db:prepare" in services["web"]["release"]) == (17, True)
    assert services["web"]["env"]["QUEUE_DATABASE_URL"].endswith("/app_queue")


def test_code_gets_the_variables_that_it_shared_with_its_database_through_dotenv(tmp_path: Path) -> None:
    db = "db: {image: postgres, environment: {POSTGRES_DB: '${DB_NAME}', POSTGRES_PASSWORD: '${DB_PASSWORD}'}}"
    services = describe(tmp_path, {**compose(others=db), ".env.example": "DB_NAME=shop\nDB_PASSWORD="})[1]
    assert services["web"]["env"]["DB_NAME"] == services["db"]["env"]["POSTGRES_DB"] == "${DB_NAME:-shop}"
    assert services["web"]["secrets"] == [services["db"]["secrets"]["POSTGRES_PASSWORD"]]


@pytest.mark.parametrize(
    ("files", "word"),
    [
        ({**PLAIN, "compose.yml": "services: {db: {image: postgres}}"}, "read DATABASE_URL"),
        (compose(WEB + ", environment: {CONFIG: config.DevelopmentConfig}"), "Set CONFIG for production"),
        (compose(others="db: {image: 'postgres:17'}"), "POSTGRES_PASSWORD"),
    ],
)
def test_required_action_is_a_step(tmp_path: Path, files: dict[str, str], word: str) -> None:
    assert word in str(describe(tmp_path, files)[0].steps)


@pytest.mark.parametrize(("script", "entrypoint"), [("exec gunicorn app:app", ["env"]), ('exec "$@"', None)])
def test_procfile_overrides_an_entrypoint_that_ignores_it(tmp_path: Path, script: str, entrypoint: object) -> None:
    files = {**EVERYTHING, "Dockerfile": 'FROM python\nENTRYPOINT ["./boot.sh"]', "boot.sh": script}
    assert describe(tmp_path, files, source="Procfile")[1]["web"].get("entrypoint") == entrypoint


def test_migration_does_not_keep_a_tool(tmp_path: Path) -> None:
    others = ", ".join(
        f"{n}: {{build: ., command: make {n}, restart: 'no', volumes: ['.:/app']}}" for n in ("css", "migrate")
    )
    services = describe(tmp_path, compose("build: {context: ., args: [A=b]}, ports: ['80:80']", others))[1]
    assert "css" not in services
    assert "migrate" in str(services)


def test_answer_selects_only_the_file(tmp_path: Path) -> None:
    files = compose("image: 'example/shop:latest', ports: ['80:8000']")
    files["compose-b.yml"] = files["compose.yml"]
    questions = Questions(lambda question, default: "compose-b.yml" if "describes production" in question else default)
    assert describe(tmp_path, files, questions=questions)[1]["web"]["build"] == "."
    assert "is not deployed" in str(describe(tmp_path, files, source="compose-b.yml")[0].notes)


@pytest.mark.parametrize(("driver", "scheme"), [("psycopg2", "postgresql"), ("pymysql", "mysql")])
def test_installed_driver_selects_the_development_database(tmp_path: Path, driver: str, scheme: str) -> None:
    web = "web: {build: ., command: flask run, volumes: ['.:/app'], ports: ['8000:8000']}"
    files = {f"compose-{name}.yml": f"services: {{{web}, db: {{image: {name}}}}}" for name in ("mysql", "postgres")}
    files["Dockerfile"] = f'FROM python\nRUN pip install {driver}\nCOPY . /app\nEXPOSE 8000\nCMD ["gunicorn", "app:app"]'
    services = describe(tmp_path, {**files, "app.py": 'os.environ["DATABASE_URL"]'})[1]
    assert services["web"]["env"]["DATABASE_URL"].startswith(scheme)


@pytest.mark.parametrize(
    ("command", "is_step"),
    [("waitress-serve app:app", False), ("./start.sh", False), ("python app.py", True), ("./either.sh", True)],
)
def test_code_that_never_runs_is_no_step(tmp_path: Path, command: str, is_step: bool) -> None:
    files = {
        "Dockerfile": f"FROM python\nRUN pip install gunicorn\nEXPOSE 8000\nCMD {command}",
        "start.sh": "exec gunicorn app:app",
        "either.sh": 'if [ "$ENV" = prod ]; then exec gunicorn app:app; else exec python app.py; fi',
        "app.py": 'class TestingConfig:\n    SECRET_KEY = "x"\nif __name__ == "__main__":\n    app.run(debug=True)\n',
    }
    assert ["debug mode" in step for step in describe(tmp_path, files)[0].steps] == ([True] if is_step else [])


def test_optional_s3_backend_does_not_silence_the_note_about_uploads(tmp_path: Path) -> None:
    files = {
        **DJANGO,
        "shop/models.py": "picture = models.FileField()\n",
        "shop/s3.py": 'if os.environ.get("S3"):\n    BACKEND = "storages.backends.s3.S3Storage"\n',
    }
    assert "MEDIA_URL" in str(describe(tmp_path, files)[0].notes)
