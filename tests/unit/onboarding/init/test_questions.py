"""`init` translates what a project declares, and asks for the rest."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from fabfile.onboarding.init.model import Questions
from tests.unit.onboarding.init.test_application import describe
from tests.unit.onboarding.init.test_choices import WEB, compose
from tests.unit.onboarding.init.test_code import DJANGO, FLASK, PLAIN, RAILS, node

KEY = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"
PICTURES = "volumes: ['pics:/app/pics']"


class Operator:
    """Gives these answers in order, and then accepts each default."""

    def __init__(self, *answers: str) -> None:
        self._answers, self.asked = list(answers), list[tuple[str, str]]()
        self.questions = Questions(self._answer)

    def _answer(self, question: str, default: str) -> str:
        self.asked.append((question, default))
        return self._answers.pop(0) if self._answers else default


def commit(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).write_text(text)
    for argv in (["init", "-q"], ["add", *files]):
        subprocess.run(["git", "-C", directory, *argv], check=True)


def test_development_service_does_not_cost_another_its_volume(tmp_path: Path) -> None:
    dev = "dev: {build: {dockerfile: Dockerfile.dev}, ports: ['8001:8000']}"
    app, services = describe(tmp_path, compose(f"{WEB}, {PICTURES}", dev) | {"Dockerfile.dev": "FROM a"})
    assert (app.found, list(services), services["web"]["volumes"]) == ("compose.yml", ["web"], ["pics:/app/pics"])


def test_file_for_development_still_gives_its_data_volumes(tmp_path: Path) -> None:
    web = "build: {dockerfile: Dockerfile.dev}, ports: ['8000:8000'], " + PICTURES
    _, services = describe(tmp_path, compose(web, "search: {image: getmeili/meilisearch, volumes: ['index:/meili_data']}"))
    assert [service["volumes"][0].split(":")[1] for service in services.values()] == ["/app/pics", "/meili_data"]


@pytest.mark.parametrize("source", ["", "docker/compose.yml"])
def test_compose_file_in_a_subdirectory_is_read(tmp_path: Path, source: str) -> None:
    text = f"services: {{web: {{build: .., env_file: a.env, ports: ['8000:8000'], {PICTURES}}}}}"
    app, services = describe(tmp_path, PLAIN | {"docker/compose.yml": text, "docker/a.env": "A=1"}, source=source)
    web = services["web"]
    assert (web["build"], web["env_file"], web["volumes"]) == (".", ["docker/a.env"], ["pics:/app/pics"])
    assert app.found == "docker/compose.yml"


def test_dockerfile_with_another_name_precedes_a_generated_one(tmp_path: Path) -> None:
    app, services = describe(tmp_path, FLASK | {"dockerfiles/web.Dockerfile": PLAIN["Dockerfile"]})
    assert (services["web"]["build"], list(app.files)) == ({"dockerfile": "dockerfiles/web.Dockerfile"}, ["services.yml"])


@pytest.mark.parametrize(("answers", "found"), [((), "compose.yml"), (("7", "2"), "Dockerfile")])
def test_operator_chooses_the_source_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], answers: tuple[str, ...], found: str
) -> None:
    operator = Operator(*answers)
    for _ in range(2):
        assert describe(tmp_path, compose(), questions=operator.questions)[0].found == found
    assert capsys.readouterr().err.count("1. compose.yml\n  2. Dockerfile\n") == 1


def test_answers_become_volumes_and_a_release_command(tmp_path: Path) -> None:
    operator = Operator("/app", "files, /var/lib/shop", "./migrate --all && ./seed")
    app, services = describe(tmp_path, PLAIN, questions=operator.questions)
    assert [volume.split(":")[1] for volume in services["web"]["volumes"]] == ["/app/files", "/var/lib/shop"]
    assert (services["web"]["release"], app.guesses) == (["sh", "-c", "./migrate --all && ./seed"], [])


def test_detection_gives_the_defaults_and_none_declines_them(tmp_path: Path) -> None:
    operator, files = Operator("none", "none"), RAILS | PLAIN
    assert not {"volumes", "release"} & describe(tmp_path, files, questions=operator.questions)[1]["web"].keys()
    assert [default for _, default in operator.asked] == ["/app/storage", "bundle exec rails db:migrate"]
    assert describe(tmp_path, files)[0].guesses == [
        "web has data in /app/storage",
        "web migrates with bundle exec rails db:migrate",
    ]


def test_declared_answers_are_not_asked_for(tmp_path: Path) -> None:
    operator = Operator()
    describe(tmp_path, {"Dockerfile": "FROM a\nVOLUME /data\nCMD ./migrate && ./serve"}, questions=operator.questions)
    assert not operator.asked


@pytest.mark.parametrize("prepare", ["rake db:prepare", "if [ ! -e done ]; then\nrake db:setup\nfi", "rake db:migrate"])
def test_setup_in_a_called_script_gets_no_release_command(tmp_path: Path, prepare: str) -> None:
    scripts = {"bin/start.sh": '"$(dirname $0)/prepare.sh"\nexec puma', "bin/prepare.sh": prepare}
    assert "release" not in describe(tmp_path, RAILS | compose(f"{WEB}, command: bin/start.sh") | scripts)[1]["web"]


@pytest.mark.parametrize("place", ["tracked", "sample", "untracked"])
def test_published_signing_key_is_replaced(tmp_path: Path, place: str) -> None:
    keys = f"SECRET_KEY_BASE={KEY}\nENCRYPTION_KEY={KEY[::-1]}\n"
    files = compose(f"{WEB}, env_file: .env")
    commit(tmp_path, files | ({".env": keys} if place == "tracked" else {}))
    app, _ = describe(tmp_path, files | {".env": keys} | ({".env.sample": keys} if place == "sample" else {}))
    is_published = place != "untracked"
    assert (app.random_secrets, app.missing_secrets) == (
        (["SECRET_KEY_BASE"], ["ENCRYPTION_KEY"]) if is_published else ([], [])
    )
    assert app.secrets == ({} if is_published else {"SECRET_KEY_BASE": KEY, "ENCRYPTION_KEY": KEY[::-1]})
    assert sum("is published in .env" in note for note in app.notes) == 2 * is_published


@pytest.mark.parametrize("files", [PLAIN, compose()])
def test_variable_in_the_code_is_no_step(tmp_path: Path, files: dict[str, str]) -> None:
    code = 'if config("DB_HOST", default=None):\n    a = config("DB_NAME"), os.environ["MAIL_PASSWORD"]'
    app, _ = describe(tmp_path, files | {"settings.py": code, "manage.py": ""})
    assert (app.steps, app.missing_secrets) == ([], [])


@pytest.mark.parametrize("domain", ["", "a.org"])
def test_declared_settings_of_an_image_are_corrected_or_asked_for(tmp_path: Path, domain: str) -> None:
    web = "image: shop, ports: ['8000:8000'], env_file: .env, environment: [APP_HOST, 'A=${A}', 'B=${B:-}']"
    files = {"compose.yml": f"services: {{web: {{{web}}}}}", ".env": "BASE_URL=http://localhost:8000"}
    app, services = describe(tmp_path, files, domain=domain)
    assert "Set APP_HOST, A in" in str(app.steps)
    assert (services["web"]["env"].get("BASE_URL"), "BASE_URL" in str(app.steps)) == (
        ("https://a.org", False) if domain else ("http://localhost:8000", True)
    )


def test_example_values_refer_to_each_other(tmp_path: Path) -> None:
    app, services = describe(tmp_path, PLAIN | {".env.example": "ZONE=eu\nSTORE=s3.${ZONE}.net\nCDN=${OTHER}.net"})
    assert (services["web"]["env"], "Set CDN under" in app.steps[0]) == ({"ZONE": "eu", "STORE": "s3.eu.net"}, True)


def test_only_the_build_of_django_gets_a_stand_in_for_a_declared_secret(tmp_path: Path) -> None:
    example = {".env.example": "SHOP_API_KEY=xxx"}
    app, services = describe(tmp_path / "next", node("next", build="next build") | example)
    assert (services["web"]["build"]["secrets"], app.missing_secrets) == ({"SHOP_API_KEY": "SHOP_API_KEY"}, ["SHOP_API_KEY"])
    assert ("id=SHOP_API_KEY" in app.files["Dockerfile"], "='build'" in app.files["Dockerfile"]) == (True, False)
    assert "SHOP_API_KEY='build'" in describe(tmp_path / "django", DJANGO | example)[0].files["Dockerfile"]


def test_backend_of_a_proxy_is_not_public(tmp_path: Path) -> None:
    others = "nginx: {image: nginx, ports: ['80:80'], depends_on: [web, git]}, git: {image: git, ports: ['2222:22']}"
    services = describe(tmp_path, compose(others=others))[1]
    assert {name: keys.get("publish") for name, keys in services.items()} == {"web": None, "nginx": None, "git": ["2222:22"]}


@pytest.mark.parametrize(
    "files",
    [
        compose(f"{WEB}, volumes: ['.:/app', 'pics:/app/pics']", "dev: {build: {target: dev}, ports: ['8001:8000']}"),
        compose(f"{WEB}, {PICTURES}") | {"compose.prod.yml": "services: {web: {build: ., ports: ['80:8000']}}"},
        compose() | {"Dockerfile": PLAIN["Dockerfile"] + "VOLUME /app/pics"},
    ],
)
def test_volume_that_any_file_declares_is_kept(tmp_path: Path, files: dict[str, str]) -> None:
    assert describe(tmp_path, files)[1]["web"]["volumes"][0].endswith(":/app/pics")


def test_other_source_can_be_chosen_if_the_default_fails(tmp_path: Path) -> None:
    files = compose(f"{WEB}, env_file: .env")
    assert describe(tmp_path, files, questions=Operator("Dockerfile").questions)[0].found == "Dockerfile"


def test_signing_key_in_the_dockerfile_is_replaced(tmp_path: Path) -> None:
    files = {"Dockerfile": f"{PLAIN['Dockerfile']}ENV JWT_SECRET={KEY}"}
    assert describe(tmp_path, files)[0].random_secrets == ["JWT_SECRET"]


def test_fastcgi_is_not_public(tmp_path: Path) -> None:
    others = "php: {image: 'php:8-fpm', ports: ['9000:9000']}"
    assert "publish" not in describe(tmp_path, compose("image: nginx, ports: ['80:80']", others))[1]["php"]
