"""With three servers, `init` gives volumes a standby, and background services get what the web service has."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.model.backups import backup_policies
from fabfile.config.services.parser import parse_services
from fabfile.config.services.warnings import find_service_warnings
from fabfile.onboarding.init import operations
from fabfile.onboarding.init.model import Application, Questions
from fabfile.storage.volumes.standby.hosts import HostImage
from nexus_agents.protocol.backup_sizes import has_shrunk
from nexus_agents.protocol.backups import VOLATILE_TAG, SnapshotInfo, SnapshotKind
from tests.unit.deploy.desired.test_backups import CLUSTER
from tests.unit.onboarding.init.test_application import describe

WEB = "web: {build: ., ports: ['8000:8000']}"
DURABLE = ["--appendonly", "yes", "--appendfsync", "always"]
CODE = {
    "Dockerfile": 'FROM python:3\nWORKDIR /app\nCOPY . .\nEXPOSE 8000\nCMD ["gunicorn", "app:app"]\n',
    "app.py": 'UPLOAD_FOLDER = "uploads"\n',
}


def propose(directory: Path, services: str, files: dict[str, str] | None = None, **options: Any) -> tuple[Application, Any]:
    options = {"workers": 3, "can_back_up": True, "has_standbys": True, "domain": "shop.example.org"} | options
    return describe(directory, {**CODE, "compose.yml": f"services: {{{services}}}", **(files or {})}, **options)


def test_every_valid_volume_gets_a_standby_and_frequent_backups(tmp_path: Path) -> None:
    others = (
        "queue: {image: 'redis:7', volumes: ['jobs:/data']}, mq: {image: 'rabbitmq:4', volumes: ['mq:/var/lib/rabbitmq']}"
    )
    app, services = propose(
        tmp_path, f"{WEB}, {others}, agent: {{image: agent, deploy: {{mode: global}}, volumes: ['own:/own']}}"
    )
    for name in ("web", "queue", "mq"):
        [volume] = services[name]["volumes"]
        assert (volume["standby"], volume["backup"]) == (True, {"every": "10m", "keep": "14d"})
    assert services["queue"]["args"] == DURABLE
    parsed = parse_services(app.files["services.yml"], Path("services.yml"))
    assert "own" not in parsed.standby_volumes
    assert not {"queue", "mq"} & {point.subject for point in app.single_points}
    assert sum("responses to writes wait" in note for note in app.notes) == 1
    assert {name for name, policy in backup_policies(CLUSTER, parsed).items() if policy.is_volatile} == {"jobs", "mq"}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("command: [--save, '1 1']", ["--save", "1 1", *DURABLE]),
        ("command: redis-server --maxmemory 1g", ["redis-server", "--maxmemory", "1g", *DURABLE]),
        ("command: redis-server /etc/redis.conf", ["redis-server", "/etc/redis.conf", *DURABLE]),
        ("entrypoint: [redis-server, --maxmemory, 1g]", DURABLE),
        ("command: [sh, -c, 'exec redis-server --hz 5']", ["sh", "-c", f"exec redis-server {' '.join(DURABLE)} --hz 5"]),
        ("command: [--appendonly, 'no']", ["--appendonly", "no"]),
        ("command: [--appendonly, 'yes']", DURABLE),
        ("command: [--appendfsync, everysec]", ["--appendfsync", "everysec", "--appendonly", "yes"]),
        ("command: [/start.sh, --fast]", ["/start.sh", "--fast"]),
    ],
)
def test_redis_keeps_its_options_and_gets_an_append_only_file(tmp_path: Path, settings: str, expected: list[str]) -> None:
    app, _ = propose(tmp_path, f"{WEB}, queue: {{image: 'redis:7', {settings}, volumes: ['jobs:/data']}}")
    [queue] = (s for s in parse_services(app.files["services.yml"], Path("services.yml")) if s.name == "queue")
    assert list(queue.command or ()) == expected
    assert any("since its last save" in note for note in app.notes) == ("appendonly yes" not in " ".join(expected))
    assert any("can lose its last changes" in note for note in app.notes) == ("everysec" in expected)


def test_redis_that_init_adds_writes_before_it_replies(tmp_path: Path) -> None:
    files = {**CODE, "requirements.txt": "redis\n", "app.py": 'import os\nos.environ["REDIS_URL"]\n'}
    app, _ = describe(tmp_path, files, workers=3, has_standbys=True)
    services = parse_services(app.files["services.yml"], Path("services.yml"))
    assert "redis-server --appendfsync always --appendonly yes " in (services.service("redis").command or ())[-1]
    assert not [warning for warning in find_service_warnings(services, CLUSTER) if "failover" in warning]


@pytest.mark.parametrize(("managers", "expected"), [(1, False), (2, False), (3, True)])
def test_standbys_need_three_managers(monkeypatch: pytest.MonkeyPatch, managers: int, expected: bool) -> None:
    hosts = [replace(CLUSTER.hosts[0], name=f"w{n}", roles=("worker", "manager")[: 1 + (n < managers)]) for n in range(3)]
    monkeypatch.setattr(operations, "Session", lambda _, workers: nullcontext(workers))
    monkeypatch.setattr(operations, "fetch_images", lambda workers, *_: {w.name: HostImage(usable=1 << 40) for w in workers})
    assert operations._supports_standbys(CLUSTER, hosts) is expected


def test_existing_data_gets_a_step_for_the_settings_that_it_may_need(tmp_path: Path) -> None:
    others = "queue: {image: 'redis:7', volumes: ['jobs:/data']}, mq: {image: rabbitmq, volumes: ['mq:/var/lib/rabbitmq']}"
    app, services = propose(tmp_path, f"{WEB}, {others}", plain_volumes={"jobs", "mq"})
    assert ("args" in services["queue"], "hostname" in services["mq"]) == (False, False)
    assert [step.split()[0] for step in app.steps if "already has data" in step] == ["jobs", "mq"]


def test_fewer_servers_get_no_standby(tmp_path: Path) -> None:
    assert "standby" not in propose(tmp_path, WEB, has_standbys=False)[0].files["services.yml"]


def test_emptied_queue_has_not_shrunk() -> None:
    before = SnapshotInfo(id="a", at=1, kind=SnapshotKind.FILES, size=1 << 20)
    assert has_shrunk(before, SnapshotInfo(id="b", at=2, kind=SnapshotKind.FILES))
    assert not has_shrunk(before, SnapshotInfo(id="b", at=2, kind=SnapshotKind.FILES, tags=(VOLATILE_TAG,)))


def test_worker_shares_the_uploads_and_a_scheduler_stops_first(tmp_path: Path) -> None:
    _, services = propose(
        tmp_path, f"{WEB}, worker: {{build: ., command: ./work}}, beat: {{build: ., command: celery -A a beat}}"
    )
    assert services["worker"]["volumes"][0]["source"] == services["web"]["volumes"][0]["source"]
    assert (services["beat"]["update"], "update" in services["worker"]) == ("stop-first", False)


@pytest.mark.parametrize("services", [WEB, ""])
def test_example_variables_without_a_value_are_asked_for_once(tmp_path: Path, services: str) -> None:
    files, asked = {**CODE, ".env.example": "ADMIN_PASSWORD=\nSITE_TITLE=\nCHAT_TOKEN=\n"}, []
    files |= {"compose.yml": f"services: {{{services}}}"} if services else {}

    def prompt(question: str, default: str) -> str:
        asked.append(question)
        return "ADMIN_PASSWORD, SITE_TITLE" if "ADMIN_PASSWORD" in question else default

    app, _ = describe(tmp_path, files, questions=Questions(prompt))
    assert sum("ADMIN_PASSWORD" in question for question in asked) == 1
    assert app.missing_secrets == ["ADMIN_PASSWORD"]
    assert [step for step in app.steps if "SITE_TITLE" in step]
    app, _ = describe(tmp_path, files)
    assert app.missing_secrets == []
    assert [note for note in app.notes if "ADMIN_PASSWORD, SITE_TITLE, CHAT_TOKEN" in note]


def test_optional_secret_is_a_comment(tmp_path: Path) -> None:
    app, services = propose(tmp_path, "web: {build: ., ports: ['8000:8000'], environment: {CHAT_TOKEN: '${CHAT_TOKEN:-}'}}")
    assert (app.missing_secrets, "secrets" in services["web"]) == ([], False)
    assert "CHAT_TOKEN is optional" in app.files["services.yml"]
    assert "cannot be empty" not in app.files["services.yml"]


def test_address_of_a_kept_queue_is_taken_from_the_development_file(tmp_path: Path) -> None:
    web = (
        "web: {build: ., command: flask run, volumes: ['.:/app'], ports: ['8000:8000'], environment: {BROKER: 'amqp://mq'}}"
    )
    worker = "worker: {build: ., command: ./work, volumes: ['.:/app']}"
    app, services = propose(tmp_path, f"{web}, {worker}, mq: {{image: 'rabbitmq:4'}}")
    assert [step for step in app.steps if "Add the Compose file's worker" in step]
    assert "is for development" in " ".join(app.notes)
    assert services["web"]["env"]["BROKER"] == "amqp://mq"


def test_worker_without_a_queue_gets_a_step(tmp_path: Path) -> None:
    files = {"Procfile": "web: gunicorn app:app\nworker: celery -A app worker\n", "requirements.txt": "flask\ncelery\n"}
    assert [step for step in describe(tmp_path, {**files, "app.py": ""})[0].steps if "Add a queue for worker" in step]


def test_secret_that_another_service_requires_is_kept(tmp_path: Path) -> None:
    web = "web: {build: ., ports: ['8000:8000'], environment: {API_TOKEN: '${API_TOKEN:-}'}}"
    app, _ = propose(tmp_path, f"{web}, worker: {{build: ., environment: {{API_TOKEN: '${{API_TOKEN:?needed}}'}}}}")
    assert app.missing_secrets == ["API_TOKEN"]


def test_worker_that_cannot_share_the_uploads_and_an_unprotected_redis_are_reported(tmp_path: Path) -> None:
    others = "worker: {build: ., deploy: {replicas: 2}}"
    others += ", queue: {image: 'redis:7', command: [--appendonly, 'no'], volumes: ['q:/data']}"
    app, _ = propose(tmp_path, f"{WEB}, {others}")
    assert [step for step in app.steps if "worker needs web's files" in step]
    assert [note for note in app.notes if "since its last save" in note]


def test_worker_gets_the_data_volumes_that_the_web_service_declares(tmp_path: Path) -> None:
    web = "web: {build: ., ports: ['8000:8000'], volumes: ['up:/app/uploads', 'css:/app/static', '/etc/shop:/etc/shop:ro']}"
    _, services = propose(tmp_path, f"{web}, worker: {{build: ., command: ./work}}")
    assert [(volume["source"], volume["target"]) for volume in services["worker"]["volumes"]] == [("up", "/app/uploads")]


def test_procfile_beside_a_dockerfile_gives_its_worker_the_queue_and_the_uploads(tmp_path: Path) -> None:
    files = {
        **CODE,
        "Procfile": "web: flask run\nworker: rq worker\nrelease: flask seed\n",
        "requirements.txt": "flask\nrq\nredis\n",
        "queue.py": 'os.environ["REDIS_URL"]\n',
    }
    app, services = describe(tmp_path, files)
    web, worker = services["web"], services["worker"]
    assert ("args" in web, web["release"], worker["args"]) == (False, ["flask", "seed"], ["rq", "worker"])
    assert (worker["env"]["REDIS_URL"], worker["volumes"]) == (web["env"]["REDIS_URL"], ["web-app-uploads:/app/uploads"])
    assert app.steps == []


def test_other_processes_of_a_procfile_are_a_step_and_a_server_entrypoint_is_replaced(tmp_path: Path) -> None:
    files = {
        "Dockerfile": 'FROM python:3\nCOPY . .\nEXPOSE 8000\nENTRYPOINT ["gunicorn", "app:app"]\n',
        "Procfile": "worker: python work.py\nredis: redis-server\npostdeploy: flask reset\nrelease: flask seed\n",
    }
    app, services = describe(tmp_path, files)
    assert (list(services), services["worker"]["entrypoint"]) == (["web", "worker"], ["env"])
    assert [step for step in app.steps if "redis, postdeploy, release" in step]


@pytest.mark.parametrize("declared", ["", "VOLUME /files\n"])
def test_directory_that_may_become_a_link_keeps_its_volume_and_gets_a_step(tmp_path: Path, declared: str) -> None:
    files = {
        **CODE,
        "Dockerfile": f'{CODE["Dockerfile"]}{declared}ENTRYPOINT ["./start.sh"]\n',
        "start.sh": 'rm -r /app/uploads && ln -s /files /app/uploads\nexec "$@"\n',
    }
    app, services = describe(tmp_path, files)
    assert "/app/uploads" in [volume.partition(":")[2] for volume in services["web"]["volumes"]]
    assert "may be a link" in str(app.steps)


@pytest.mark.parametrize(("proxy", "api"), [("", "build: ."), (", depends_on: [api]", "image: team/api")])
def test_lone_backend_behind_a_proxy_is_a_single_point(tmp_path: Path, proxy: str, api: str) -> None:
    services = f"nginx: {{image: nginx, ports: ['80:80']{proxy}}}, api: {{{api}}}, beat: {{build: ., command: ./beat}}"
    assert {point.subject for point in propose(tmp_path, services, {"app.py": ""})[0].single_points} == {"nginx", "api"}


def test_example_pin_and_the_console_of_a_queue_do_not_go_public(tmp_path: Path) -> None:
    web = "web: {build: ., ports: ['8000:8000'], environment: {DROP_PIN: 123456}}"
    app, services = propose(tmp_path, f"{web}, jobs: {{build: ., command: celery flower, ports: ['5556:5555']}}")
    assert ("DROP_PIN" in app.missing_secrets, "publish" in services["jobs"]) == (True, False)


@pytest.mark.parametrize("image", ["redis:7", "valkey/valkey:8", "rabbitmq:4"])
def test_sqlite_beside_a_queue_gets_a_volume(tmp_path: Path, image: str) -> None:
    code = {"app.py": 'import sqlite3\nsqlite3.connect("data/shop.db")\n'}
    _, services = propose(tmp_path, f"{WEB}, queue: {{image: '{image}'}}", code)
    assert [volume["target"] for volume in services["web"]["volumes"]] == ["/app/data"]


@pytest.mark.parametrize("image", ["team/redis:7", "bitnami/redis", "ubuntu/redis"])
def test_command_of_another_publishers_redis_is_not_replaced(tmp_path: Path, image: str) -> None:
    _, services = propose(tmp_path, f"{WEB}, queue: {{image: '{image}', volumes: ['jobs:/data']}}")
    assert "args" not in services["queue"]


def test_redis_that_already_has_data_gets_no_standby_and_no_flag(tmp_path: Path) -> None:
    app, services = propose(tmp_path, f"{WEB}, queue: {{image: redis, volumes: ['jobs:/data']}}", plain_volumes={"jobs"})
    assert "args" not in services["queue"]
    assert parse_services(app.files["services.yml"], Path("services.yml")).standby_volumes == {"web-app-uploads"}


def test_service_that_writes_to_a_host_path_gets_no_standby(tmp_path: Path) -> None:
    app, _ = propose(tmp_path, "web: {build: ., ports: ['8000:8000'], volumes: ['up:/app/uploads', '/srv/x:/x']}")
    assert not parse_services(app.files["services.yml"], Path("services.yml")).standby_volumes


def test_volume_that_a_queue_shares_with_other_data_is_checked_for_shrinking(tmp_path: Path) -> None:
    web = "web: {build: ., ports: ['8000:8000'], volumes: ['data:/app/data']}"
    app, _ = propose(tmp_path, f"{web}, queue: {{image: redis, volumes: ['data:/data']}}")
    assert not backup_policies(CLUSTER, parse_services(app.files["services.yml"], Path("services.yml")))["data"].is_volatile


@pytest.mark.parametrize("worker", ["build: ./", "build: ., expose: [9100]", "image: shop"])
def test_worker_gets_the_uploads_however_it_names_the_build(tmp_path: Path, worker: str) -> None:
    web = "web: {build: ., image: shop, ports: ['8000:8000'], volumes: ['up:/app/static/uploads']}"
    app, services = propose(tmp_path, f"worker: {{{worker}, command: ./work}}, {web}")
    assert [volume["source"] for volume in services["worker"]["volumes"]] == ["up", "web-app-uploads"]
    assert [note for note in app.notes if "worker shares web's files" in note]


@pytest.mark.parametrize("tool", ["check: {build: ., command: pytest}", "db: {build: ., command: flask reset-db}"])
def test_development_tool_does_not_get_the_data(tmp_path: Path, tool: str) -> None:
    app, services = propose(tmp_path, f"{WEB}, {tool}")
    assert "volumes" not in services[tool.partition(":")[0]]
    assert [step for step in app.steps if "needs web's files" in step]


@pytest.mark.parametrize(
    ("name", "command"), [("clock", "python tick.py"), ("timer", "/start-celerybeat"), ("dags", "airflow scheduler")]
)
def test_scheduler_is_recognized_by_its_name_or_command(tmp_path: Path, name: str, command: str) -> None:
    assert propose(tmp_path, f"{WEB}, {name}: {{build: ., command: {command}}}")[1][name]["update"] == "stop-first"


@pytest.mark.parametrize(
    ("services", "is_noted"),
    [
        ("", True),
        (WEB, True),
        (
            "web: {build: ., volumes: ['m:/app/media']}, nginx: {image: nginx, ports: ['80:80'], volumes: ['m:/media']}",
            False,
        ),
    ],
)
def test_django_uploads_that_nothing_serves_are_noted(tmp_path: Path, services: str, is_noted: bool) -> None:
    files = {
        "Dockerfile": CODE["Dockerfile"],
        "manage.py": 'os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")\n',
        "requirements.txt": "django\n",
        "shop/models.py": "photo = models.ImageField(upload_to='photos')\n",
        "shop/settings.py": 'MEDIA_ROOT = BASE_DIR / "media"\nif os.environ.get("S3"):\n    STORAGES = {"default": S3}\n',
    }
    if services:
        files["compose.yml"] = f"services: {{{services}}}"
    assert ("no view for MEDIA_URL" in " ".join(describe(tmp_path, files)[0].notes)) == is_noted


@pytest.mark.parametrize("services", [WEB, ""])
def test_signing_key_that_only_the_start_script_names_is_generated(tmp_path: Path, services: str) -> None:
    """Otherwise each container would make up its own key, and a failover would end all sessions."""
    files = {"Dockerfile": f'{CODE["Dockerfile"]}ENTRYPOINT ["./start.sh"]\n', "start.sh": "SECRET_KEY=${SECRET_KEY:-}\n"}
    if services:
        files["compose.yml"] = f"services: {{{services}}}"
    assert describe(tmp_path, CODE | files)[0].random_secrets == ["SECRET_KEY"]


def test_imported_proxy_is_noted(tmp_path: Path) -> None:
    app, _ = propose(tmp_path, "front: {image: nginx, ports: ['80:80'], depends_on: [web]}, web: {build: .}")
    assert [note for note in app.notes if "front is a second proxy" in note]
