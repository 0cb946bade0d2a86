"""What `init` generates for code: its stack, databases, variables and volumes."""

from __future__ import annotations

import json
import os
import runpy
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.dockerfile import parse_dockerfile
from fabfile.common.errors import InputError
from fabfile.session.ssh.log_levels import named_priority
from tests.unit.onboarding.init.test_application import describe, image_lacks

PLAIN = {"Dockerfile": 'FROM python:3.13-slim\nWORKDIR /app\nCOPY . .\nEXPOSE 8000\nCMD ["python", "server.py"]\n'}
FLASK = {"requirements.txt": "Flask==3.0", "app.py": "app = Flask(__name__)"}
DJANGO = {
    "requirements.txt": "Django>=5",
    "manage.py": 'os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")',
    "shop/wsgi.py": "",
    "shop/settings.py": "DEBUG = True\nSECRET_KEY = 'x'\nMIDDLEWARE = []\n"
    "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'db.sqlite3'}}\n",
}
RAILS = {"Gemfile": 'gem "rails"', "config/database.yml": "production: {adapter: sqlite3, database: storage/main.sqlite3}"}


def node(*dependencies: str, **scripts: str) -> dict[str, str]:
    return {"package.json": json.dumps({"dependencies": dict.fromkeys(dependencies, "1"), "scripts": scripts})}


@pytest.mark.parametrize(
    ("files", "command", "port"),
    [
        (DJANGO, "shop.wsgi", 8000),
        (FLASK, "app:app", 8000),
        ({"Pipfile": 'flask = "*"', "shop/__init__.py": "def create_app():"}, "shop:create_app()", 8000),
        ({"pyproject.toml": 'dependencies = ["fastapi[all]"]', "uv.lock": "", "a/b.py": "api = FastAPI()"}, "a.b:api", 8000),
        (RAILS, "rails", 3000),
        (node(start="node server.js"), "server.js", 3000),
        (node("express") | {"server.js": "app.listen(4000)", "public/index.html": ""}, "server.js", 4000),
        (node("express", start="nodemon src/main.js"), '"node", "src/main.js"', 3000),
        (node("next", start="next dev"), '"next", "start"', 3000),
        ({"go.mod": "", "cmd/web/main.go": 'func main() { r.Run(":9000") }', "Procfile": "web: bin/web"}, "server", 9000),
    ],
)
def test_stack_gets_a_production_server(tmp_path: Path, files: dict[str, str], command: str, port: int) -> None:
    app, services = describe(tmp_path, files)
    stage = parse_dockerfile(app.files["Dockerfile"])
    assert (command in stage.command, stage.ports, services["web"]["port"], app.steps) == (True, (port,), port, [])
    assert stage.user in ("app", "node")
    generated = {name: text for name, text in app.files.items() if name != "services.yml"}
    assert describe(tmp_path, generated)[1] == services


@pytest.mark.parametrize(
    "files",
    [
        {"Cargo.toml": "", "public/index.html": ""},
        {"index.html": "", "login.php": "<?php"},
        {"app.py": "from flask import Flask"},
        {"main.c": ""},
        node(start="webpack serve"),
    ],
)
def test_other_code_needs_a_dockerfile(tmp_path: Path, files: dict[str, str]) -> None:
    with pytest.raises(InputError) as refusal:
        describe(tmp_path, files)
    assert "add a Dockerfile" in refusal.value.hint


def test_sites_are_built_with_their_own_tools(tmp_path: Path) -> None:
    vite = node("vite", build="vite build") | {"index.html": "", "pnpm-lock.yaml": ""}
    app, services = describe(tmp_path / "vite", vite)
    assert (services["web"]["build"][0], services["web"]["spa"], app.steps) == ("pnpm", True, ["Run: pnpm install"])
    web = describe(tmp_path / "hugo", {"hugo.toml": "", "go.mod": ""})[1]["web"]
    assert (web["static"], web["build"][0]) == ("./public", "hugo")


def test_dockerfile_in_a_subdirectory_is_used(tmp_path: Path) -> None:
    app, services = describe(tmp_path, {**DJANGO, "docker/Dockerfile": PLAIN["Dockerfile"]})
    assert (services["web"]["build"], list(app.files)) == ({"dockerfile": "docker/Dockerfile"}, ["services.yml"])
    assert [word for word in ("signing key", "db.sqlite3", "debug mode") if word not in " ".join(app.steps)] == []


@pytest.mark.parametrize(
    ("code", "is_fixed"),
    [
        ('const Phrase = "abc"\nfunc f() { token.SignedString([]byte(common.Phrase)) }', True),
        ('var key = []byte("abc")\nvar store = sessions.NewCookieStore(key)', True),
        ('jwt.verify(token, "abc")', True),
        ('key := os.Getenv("KEY")\nfunc f() { token.SignedString([]byte(key)) }', False),
    ],
)
def test_signing_key_is_recognized_by_its_use(tmp_path: Path, code: str, is_fixed: bool) -> None:
    app, _ = describe(tmp_path, {"go.mod": "", "main.go": f"func main() {{}}\n{code}"})
    assert any("signing key in main.go" in step for step in app.steps) == is_fixed


def test_kamal_precedes_the_dockerfile(tmp_path: Path) -> None:
    kamal = "service: shop\nimage: a/shop\nservers: [192.0.2.1]\nproxy: {host: shop.example.org, app_port: 8000}\n"
    kamal += "env: {secret: [MAIL_KEY]}\nvolumes: ['data:/app/data']"
    app, services = describe(tmp_path, {**PLAIN, "config/deploy.yml": kamal})
    assert (services["shop"]["volumes"], app.missing_secrets) == (["data:/app/data"], ["MAIL_KEY"])


@pytest.mark.parametrize(
    ("driver", "expected"),
    [("", {"NAME": "/data/db.sqlite3"}), ("psycopg[binary]", {"ENGINE": "django.db.backends.postgresql", "HOST": "db"})],
)
def test_django_settings_replace_those_for_development(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, driver: str, expected: dict[str, str]
) -> None:
    app, services = describe(tmp_path, {**DJANGO, "requirements.txt": f"django\n{driver}"}, domain="example.org")
    (tmp_path / "settings.py").write_text(
        DJANGO["shop/settings.py"] + app.files["nexus_settings.py"].replace("from shop", "#")
    )
    monkeypatch.setattr(os, "environ", {**services["web"]["env"], "SECRET_KEY": "random"})
    os.environ["DATABASE_URL"] = os.environ["DATABASE_URL"].replace("${secret:DB_PASSWORD}", "password")
    settings = runpy.run_path(str(tmp_path / "settings.py"))
    assert (settings["DEBUG"], settings["SECRET_KEY"], settings["ALLOWED_HOSTS"]) == (False, "random", ["example.org"])
    assert expected.items() <= settings["DATABASES"]["default"].items()
    log = settings["LOGGING"]
    line = log["formatters"][log["handlers"]["console"]["formatter"]]["format"]
    assert named_priority(line % {"levelname": "ERROR", "name": "shop", "message": "no payment"}) == named_priority("ERROR")
    assert services["web"]["release"][:3] == ["python", "manage.py", "migrate"]
    assert services["web"]["env"]["FORWARDED_ALLOW_IPS"] == "*"


@pytest.mark.parametrize(
    ("files", "service", "expected"),
    [
        (node("express", "pg") | {"a.js": "app.listen(process.env.DATABASE_URL)"}, "db", "postgresql://app:${secret:"),
        (node("express", "mysql2") | {"a.js": "const {DB_HOST, DB_USER} = process.env\napp.listen()"}, "db", "db"),
        (FLASK | {"requirements.txt": "flask\nredis", ".env.example": "REDIS_URL=redis://"}, "redis", "redis://:${secret:"),
    ],
)
def test_database_comes_with_the_application(tmp_path: Path, files: dict[str, str], service: str, expected: str) -> None:
    app, services = describe(tmp_path, files, workers=2, can_back_up=True)
    web, database = services["web"], services[service]
    assert any(str(value).startswith(expected) for value in web["env"].values())
    assert (web["depends_on"], web["replicas"], app.has_backups) == ([service], 2, True)
    if "postgres" not in database:
        assert {"check", "backup", "restore"} <= database.keys() - {"publish", "domain"}
        assert "backup" in database["volumes"][0]
    assert (app.secrets, app.missing_secrets, {*app.steps}) == ({}, [], set())
    assert set(database["secrets"].values()) <= set(app.random_secrets)


def test_compose_file_with_only_databases_does_not_hide_the_application(tmp_path: Path) -> None:
    compose = "services: {db: {image: 'postgres:16', environment: {POSTGRES_PASSWORD: dev}, ports: ['5432:5432']}}"
    app, services = describe(tmp_path, {**PLAIN, "compose.yml": compose})
    assert (services["web"]["port"], services["db"]["postgres"], services["db"].get("publish")) == (8000, 16, None)
    assert (app.secrets, "read DATABASE_URL" in app.steps[0]) == ({}, True)


def test_example_file_gives_no_development_value(tmp_path: Path) -> None:
    example = (
        "SECRET_KEY=k3j4h5g6f7d8s9a0k3j4h5g6\nDEBUG=True\nSITE_URL=http://localhost\nPAGE_SIZE=20\nMAIL_HOST=localhost\n"
    )
    app, services = describe(tmp_path, {**PLAIN, ".env.example": example + "STRIPE_KEY=sk_x\nSENTRY_DSN="}, domain="a.org")
    assert services["web"]["env"] == {"DEBUG": "False", "SITE_URL": "https://a.org", "PAGE_SIZE": 20}
    assert (app.secrets, app.random_secrets, app.missing_secrets) == ({}, ["SECRET_KEY"], ["STRIPE_KEY"])
    assert (app.steps, "MAIL_HOST, SENTRY_DSN" in app.comments[0]) == ([], True)


@pytest.mark.parametrize(
    ("files", "volume"),
    [
        (RAILS | PLAIN, "/app/storage"),
        (PLAIN | {"requirements.txt": "Flask-SQLAlchemy", "a.py": "URI = 'sqlite:///site.db'"}, "/app/instance"),
        (PLAIN | {"a.py": "URI = os.getenv('DATABASE_URL', 'sqlite:///./site.db')"}, "/data"),
        (PLAIN | {"src/a.js": "new sqlite3.Database(path.join(__dirname, '..', 'var', 'a.sqlite'))"}, "/app/var"),
        (PLAIN | {"a.go": 'sql.Open("sqlite3", "/var/lib/shop/a.db")'}, "/var/lib/shop"),
        (PLAIN | {"a.py": "app.config['UPLOAD_FOLDER'] = 'static/uploads'"}, "/app/static/uploads"),
        (
            PLAIN | {"a.js": "multer({dest: 'uploads/'})", "compose.yml": "services: {web: {build: ., ports: ['80:80']}}"},
            "/app/uploads",
        ),
        (FLASK | {"db.py": "sqlite3.connect('site.db')"}, "/data"),
        (DJANGO | {"requirements.txt": "django\npymongo", "a.py": "os.getenv('MONGO_URL')"}, "/data"),
        (PLAIN | {"a.go": "sqlite", "config/config.yaml": 'connection: "dbs/main.db?_fk=true"'}, "/app/dbs"),
        (PLAIN | {"a.js": "cb(null, 'uploads/')"}, "/app/uploads"),
        (FLASK | {"a/b.py": "'sqlite:///' + join(dirname(app.root_path), os.getenv('FILE', 'var/a.db'))"}, "/app/var"),
        (FLASK | {"db.py": "sqlite3.connect(path)"}, None),
        (FLASK | {"requirements.txt": "flask\nsqlalchemy", "a.py": "os.getenv('DATABASE_URL')"}, "/data"),
        (PLAIN | {"a.py": "sqlite3.connect('site.db')"}, None),
        (PLAIN | {"db/a.py": "sqlite3.connect('db/site.db')"}, None),
        (PLAIN | {"a.py": "file.save(secure_filename(name))"}, None),
    ],
)
def test_files_get_a_volume_or_a_step(tmp_path: Path, files: dict[str, str], volume: str | None) -> None:
    app, services = describe(tmp_path, files, workers=2)
    web: dict[str, Any] = services["web"]
    targets = [entry["target"] if isinstance(entry, dict) else entry.split(":")[1] for entry in web.get("volumes", ())]
    assert targets == ([volume] if volume else [])
    assert ("each restart deletes" in str(app.steps + app.notes), "replicas" in web) == (volume is None, False)


def test_development_database_stays_out_of_the_image(tmp_path: Path) -> None:
    app, _ = describe(tmp_path, FLASK | {"db.py": "sqlite3.connect('site.db')", "site.db": ""})
    assert "ln -sf /data/site.db /app/site.db" in app.files["Dockerfile"]
    assert image_lacks(tmp_path, app, "site.db")


def test_development_server_in_a_dockerfile_is_a_step(tmp_path: Path) -> None:
    [step] = describe(tmp_path, {"Dockerfile": 'FROM node\nEXPOSE 3000\nCMD ["npm", "run", "dev"]'})[0].steps
    assert "production server" in step


def test_signing_key_under_another_name_is_generated(tmp_path: Path) -> None:
    settings = "SECRET_KEY = os.environ.get('SHOP_KEY', 'x')\nSTRIPE_SECRET_KEY = os.environ.get('PAY_KEY')"
    assert describe(tmp_path, FLASK | {"settings.py": settings})[0].random_secrets == ["SHOP_KEY"]


def test_imported_code_gets_its_signing_key_and_migration(tmp_path: Path) -> None:
    compose = "services: {web: {build: ., ports: ['80:8000']}, worker: {build: ., command: work}}"
    files = {"compose.yml": compose, "alembic.ini": "", ".env.example": "JWT_SECRET=sample\nMAIL_HOST=mail"}
    app, services = describe(tmp_path, FLASK | PLAIN | files)
    assert services["web"]["secrets"] == services["worker"]["secrets"] == app.random_secrets == ["JWT_SECRET"]
    assert services["web"]["release"][0] == "alembic"


@pytest.mark.parametrize(
    ("files", "word"),
    [
        (FLASK | {"config.yaml": 'encryptionKey: "abc"'}, "signing key"),
        (node("next") | {"a.js": "SENDER: z.string(),", ".env.example": "SENDER="}, "SENDER"),
        ({"Dockerfile": "FROM node\nEXPOSE 80\nCMD sleep infinity"}, "production server"),
    ],
)
def test_missing_part_is_a_step(tmp_path: Path, files: dict[str, str], word: str) -> None:
    [step] = {*describe(tmp_path, files)[0].steps}
    assert word in step


@pytest.mark.parametrize(
    ("files", "text"),
    [
        (node("next") | {"pnpm-lock.yaml": "lockfileVersion: '6.0'"}, "pnpm@8"),
        (node("next") | {"prisma/schema.prisma": ""}, "prisma, db, push]"),
        (DJANGO | {"shop/mail.py": "os.environ['SENDER']"}, "SENDER='build'"),
        (DJANGO | {"requirements.txt": "Django==4.0.3"}, "python:3.10"),
        ({"hugo.toml": "", "Dockerfile": "FROM example/hugo:1"}, "static: ./public"),
        ({"compose.yml": "services: {db: {image: mysql/mysql-server}}"}, "db:/var/lib/mysql"),
    ],
)
def test_tools_suit_the_project(tmp_path: Path, files: dict[str, str], text: str) -> None:
    assert text in "".join(describe(tmp_path, files)[0].files.values())


def test_django_settings_need_no_databases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = describe(tmp_path, DJANGO)[0].files["nexus_settings.py"]
    (tmp_path / "settings.py").write_text("MIDDLEWARE = []\n" + text.replace("from shop", "#"))
    monkeypatch.setattr(os, "environ", {"SECRET_KEY": "a", "ALLOWED_HOSTS": "*", "DATABASE_URL": "postgresql://db/app"})
    assert runpy.run_path(str(tmp_path / "settings.py"))["DATABASES"]["default"]["HOST"] == "db"


def test_environment_file_that_selects_the_profiles_must_exist(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="env_file"):
        describe(tmp_path, {"compose.yml": "services: {web: {image: a, profiles: [web], env_file: .env}}"})


def test_backup_that_stops_the_service_is_noted(tmp_path: Path) -> None:
    app, _ = describe(tmp_path, RAILS | PLAIN, workers=2, can_back_up=True)
    assert any("backup stops web" in note for note in app.comments)


def test_unknown_migration_and_optional_credentials_are_noted(tmp_path: Path) -> None:
    main = 'func main() { os.Getenv("DATABASE_URL"); os.Getenv("MAIL_API_KEY") }'
    app = describe(tmp_path, {"go.mod": "require github.com/lib/pq v1.10.0", "main.go": main})[0]
    assert "MAIL_API_KEY" in app.files["services.yml"]
