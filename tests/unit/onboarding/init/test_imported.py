"""What `init` changes in an imported project that builds its own image."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.deploy.delivery.test_hidden_files import COPIES, commit
from tests.unit.onboarding.init.test_application import describe
from tests.unit.onboarding.init.test_code import PLAIN

ALEMBIC = {"alembic.ini": "", "requirements.txt": "fastapi\nalembic"}


def project(web: str = "", dockerfile: str = "", others: str = "", build: str = ".") -> dict[str, str]:
    compose = f"services: {{web: {{build: {build}, image: shop, ports: ['8000:8000'], {web}}}, {others}}}"
    return {"Dockerfile": PLAIN["Dockerfile"] + dockerfile, "compose.yml": compose}


@pytest.mark.parametrize("dockerfile", COPIES)
@pytest.mark.parametrize(
    "mount",
    ["'./shop/:/app/shop/:ro'", "{type: bind, source: ./shop, target: /app/shop}", "'./shop/views.py:/app/shop/views.py'"],
)
def test_copied_code_is_not_mounted(tmp_path: Path, dockerfile: str, mount: str) -> None:
    files = project(f"volumes: [{mount}]", others=f"worker: {{image: shop, volumes: [{mount}]}}")
    app, services = describe(tmp_path, files | {"shop/views.py": "", "Dockerfile": f"FROM a AS first\n{dockerfile}"})
    assert not {"volumes", "files"} & {*services["web"], *services["worker"]}
    assert "/app/shop" in app.files["services.yml"]


@pytest.mark.parametrize(
    "file", ["media/.gitkeep", "photos/a.jpg", "state/a.json", "uploads/index.php", "data/schema.sql", "out/ignored.js"]
)
def test_data_directory_stays_a_volume(tmp_path: Path, file: str) -> None:
    name = file.partition("/")[0]
    commit(tmp_path, project(f"volumes: ['./{name}:/app/{name}']") | {file: "", ".gitignore": "ignored.js"})
    assert describe(tmp_path, {})[1]["web"]["volumes"] == [f"web-{name}:/app/{name}"]


def test_dropped_mount_leaves_no_empty_volume_and_names_its_data(tmp_path: Path) -> None:
    files = project("volumes: ['./static:/app/static']", others="cdn: {image: nginx, volumes: ['./static:/srv']}")
    app, services = describe(tmp_path, files | {"static/a.css": "", "static/uploads/.gitkeep": ""})
    assert services["cdn"]["files"] == ["static/a.css:/srv/a.css"]
    assert any("static/uploads" in step for step in app.steps)


@pytest.mark.parametrize(("copy", "is_found"), [("api .", True), (". .\nWORKDIR api", True), (". .", False)])
def test_migration_next_to_the_dockerfile(tmp_path: Path, copy: str, is_found: bool) -> None:
    files = project(build="{dockerfile: api/Dockerfile}", others="store: {image: postgres}")
    api = ALEMBIC | {"Dockerfile": f"FROM a\nWORKDIR /app\nCOPY {copy}"}
    app, services = describe(tmp_path, files | {f"api/{name}": text for name, text in api.items()})
    assert services["web"].get("release") == (["alembic", "upgrade", "head"] if is_found else None)
    assert ("web needs no migration command" in app.guesses) != is_found


@pytest.mark.parametrize(
    ("dockerfile", "web", "release"),
    [
        ("CMD poetry run alembic upgrade head && poetry run serve", "", ""),
        ("CMD alembic upgrade head && serve", "command: pipenv run serve", "pipenv run alembic upgrade head"),
        ('CMD alembic upgrade head\nCMD ["uv", "run", "serve"]', "", "uv run alembic upgrade head"),
        ('ENTRYPOINT ["poetry", "run"]', "", "alembic upgrade head"),
    ],
)
def test_release_runs_like_the_command(tmp_path: Path, dockerfile: str, web: str, release: str) -> None:
    assert describe(tmp_path, project(web, dockerfile) | ALEMBIC)[1]["web"].get("release", []) == release.split()


@pytest.mark.parametrize(
    ("web", "dockerfile"),
    [("", 'ENTRYPOINT ["/app/start.sh"]'), ("entrypoint: ./start.sh", ""), ("command: ./start.sh", "")],
)
def test_conditional_migration_becomes_a_release(tmp_path: Path, web: str, dockerfile: str) -> None:
    files = {"manage.py": "", "start.sh": '[ "$1" = /bin/uwsgi ] && python manage.py migrate\nexec "$@"'}
    app, services = describe(tmp_path, project(web, dockerfile) | files)
    assert ("release" in services["web"], app.steps) == (True, [])


def test_replaced_domain_is_replaced_in_urls(tmp_path: Path) -> None:
    others = {"CDN": "https://cdn.old.net", "LONGER": "https://old.net.au", "SMTP_HOST": "old.net"}
    env = others | {"ASSET_URL": "https://old.net/a,wss://old.net"}
    kamal = f"service: shop\nimage: a/shop\nservers: [192.0.2.1]\nproxy: {{host: old.net}}\nenv: {{clear: {env}}}"
    app, services = describe(tmp_path, PLAIN | {"config/deploy.yml": kamal}, domain="new.org")
    [web] = services.values()
    assert web["env"] == others | {"ASSET_URL": "https://new.org/a,wss://new.org"}
    assert [name for name in env if name in str(app.comments + app.steps)] == ["SMTP_HOST", "ASSET_URL"]


def test_package_is_code_whatever_its_name(tmp_path: Path) -> None:
    files = project("volumes: ['./media:/app/media']") | {"media/__init__.py": "", "media/page.html": ""}
    assert "volumes" not in describe(tmp_path, files)[1]["web"]


def test_code_that_is_not_copied_stays_a_volume_with_a_step(tmp_path: Path) -> None:
    app, services = describe(tmp_path, project("volumes: ['./plugins:/srv/plugins']") | {"plugins/a.php": ""})
    assert services["web"]["volumes"] == ["web-plugins:/srv/plugins"]
    assert any("/srv/plugins" in step for step in app.steps)


@pytest.mark.parametrize("base", ["dirname(dirname(__file__))", "Path(__file__).parents[2] / 'shop'"])
def test_uploads_follow_constants_and_nested_volumes(tmp_path: Path, base: str) -> None:
    settings = {"shop/settings/base.py": f"TOP = {base}\nMEDIA_ROOT = join(TOP, 'media')"}
    _, services = describe(tmp_path, project(dockerfile="\nVOLUME /app/shop/media/a/") | settings)
    assert [volume.split(":")[1] for volume in services["web"]["volumes"]] == ["/app/shop/media", "/app/shop/media/a"]


def test_code_without_effect_needs_no_step(tmp_path: Path) -> None:
    code = "DEBUG = False\nif 'CDN' in os.environ:\n    a = os.environ['ZONE']\nb = os.environ['REGION']"
    files = project(dockerfile="\nENV DJANGO_SETTINGS_MODULE=shop.live")
    assert not describe(tmp_path, files | {"shop/base.py": "DEBUG = True", "shop/live.py": code})[0].steps


@pytest.mark.parametrize("prefix", ["/app/.venv/bin/", "uv run --no-sync "])
def test_release_waits_for_the_database_and_runs_like_the_server(tmp_path: Path, prefix: str) -> None:
    files = project(dockerfile=f"\nCMD {prefix}uvicorn a:app", others="db: {image: postgres}")
    web = describe(tmp_path, files | ALEMBIC)[1]["web"]
    assert (" ".join(web["release"]), web["depends_on"]) == (f"{prefix}alembic upgrade head", ["db"])


@pytest.mark.parametrize(
    ("files", "names", "is_kept"),
    [
        (project("volumes: [/app/shop]"), "views.py", False),
        ({"Dockerfile": PLAIN["Dockerfile"] + "\nVOLUME /app/shop"}, "views.py", False),
        (project("volumes: ['code:/app/shop']"), "views.py", True),
        (project("volumes: ['./shop:/app/shop']"), "index.php a.jpg", True),
        (project("volumes: ['./shop:/app/shop']"), "a.md photos/a.jpg", False),
    ],
)
def test_mount_with_code_and_possible_data_is_a_step(
    tmp_path: Path, files: dict[str, str], names: str, is_kept: bool
) -> None:
    app, services = describe(tmp_path, files | {f"shop/{name}": "" for name in names.split()})
    assert ("volumes" in services["web"]) == is_kept
    assert any("shop" in step for step in app.steps)
