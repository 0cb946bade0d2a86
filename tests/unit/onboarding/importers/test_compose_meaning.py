"""An imported Compose file keeps its meaning, or the difference is reported."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fabfile.onboarding.importers.convert import ImportResult
from fabfile.onboarding.importers.files import import_files, open_project_files

from .test_convert import import_compose, import_services, messages, parse_result


def import_directory(directory: Path, files: dict[str, str]) -> ImportResult:
    """Write the files, and import the first one. Shell scripts are executable."""
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
        (directory / name).chmod(0o755 if name.endswith(".sh") else 0o644)
    return import_files(str(directory / next(iter(files))))


def lost(result: ImportResult) -> list[str]:
    """Return the keys that are reported as lost."""
    return [note.key for note in result.notes if note.kind == "lost"]


def test_mounted_file_stays_executable(tmp_path: Path) -> None:
    text = "services: {web: {image: x, volumes: ['./start.sh:/start.sh', './d:/etc/d/:ro']}}"
    result = import_directory(tmp_path, {"c.yml": text, "start.sh": "", "d/a.sh": "", "d/b.conf": ""})
    [web] = parse_result(result, open_project_files(tmp_path).read)
    assert {f.target: f.executable for f in web.files} == {"/start.sh": True, "/etc/d/a.sh": True, "/etc/d/b.conf": False}


def test_secret_files_keep_their_paths() -> None:
    secrets = ["db-pass", {"source": "key", "target": "/etc/a.key"}, {"source": "key", "target": "/run/secrets/b.key"}]
    [web] = parse_result(import_compose({"secrets": secrets, "environment": {"A_FILE": "/run/secrets/db-pass"}}))
    assert web.secret_paths == {"db-pass": "db_pass", "/etc/a.key": "key", "b.key": "key"}
    assert web.env == {"A_FILE": "/run/secrets/db-pass"}


@pytest.mark.parametrize("script", ["cat <<E\n a\n\nE\n", "a # b\nc", " a \n\tb\n\n", "x\n  evil: {image: e}\n"])
def test_multi_line_argument_is_unchanged(script: str) -> None:
    assert parse_result(import_compose({"command": ["python", "-c", script]})).service("web").command == (
        "python",
        "-c",
        script,
    )
    [web] = parse_result(import_compose({"entrypoint": ["sh", "-c"], "command": [script]}))
    assert (*web.options.entrypoint, *(web.command or ())) == ("sh", "-c", script)


def test_variables_in_command_string_are_split_like_in_compose() -> None:
    [web] = parse_result(import_compose({"command": "run ${A:--a -b} ${B:-} '${C:-c d}' e=${E:-} ${F:-f}"}), F="g")
    assert web.command == ("run", "-a", "-b", "c d", "e=", "g")


def test_container_gets_no_init_unless_requested() -> None:
    assert not parse_result(import_compose({})).service("web").options.init
    assert parse_result(import_compose({"init": True})).service("web").options.init


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"start_period": "30s", "interval": "10s", "retries": 30}, (10, 30, 330)),
        ({}, (30, 30, 90)),
        ({"interval": "${I:-1m30s}", "timeout": "500ms"}, (90, 0.5, 270)),
        ({"interval": "1h", "retries": 9}, (3600, 30, 3600)),
    ],
)
def test_check_has_the_timing_of_compose(settings: dict[str, Any], expected: tuple[float, ...]) -> None:
    check = parse_result(import_compose({"healthcheck": {"test": "ok", **settings}})).service("web").check
    assert (check.interval, check.timeout, check.start_period) == expected


@pytest.mark.parametrize(
    ("test", "argv"),
    [
        (["CMD", "curl", "-f", "http://127.0.0.1:9100/up"], ("curl", "-f", "http://127.0.0.1:9100/up")),
        (["CMD-SHELL", "LANG=C dbping"], ("sh", "-c", "LANG=C dbping")),
        ("ls /run/*.pid", ("sh", "-c", "ls /run/*.pid")),
    ],
)
def test_check_runs_unchanged_in_the_container(test: Any, argv: tuple[str, ...]) -> None:
    [web] = parse_result(import_compose({"healthcheck": {"test": test}, "expose": [3000], "labels": {"caddy": "a.org"}}))
    assert (web.check.command, web.port) == (argv, 3000)


def test_unset_variable_is_empty_with_a_warning() -> None:
    definition = {"environment": {"SMTP_HOST": "${SMTP_HOST}", "A": "${A:-$B}/$$C"}, "command": ["run", "-d=$D"]}
    result = import_compose(definition)
    [web] = parse_result(result)
    assert (web.env, web.command) == ({"SMTP_HOST": "", "A": "/$C"}, ("run", "-d="))
    assert "SMTP_HOST, B, D: not set" in messages(result)
    assert parse_result(result, SMTP_HOST="mail").service("web").env["SMTP_HOST"] == "mail"


def test_variable_that_cannot_be_empty_stays_required() -> None:
    result = import_compose({"image": "a:${TAG}", "environment": {"A": "${A:?}"}})
    assert "set A, TAG in your environment" in messages(result)


def test_secrets_with_similar_names_stay_separate() -> None:
    declared = {"a-b": {"file": "one"}, "a_b": {"file": "two"}, "PASSWORD": {"file": "three"}}
    result = import_compose({"secrets": list(declared), "environment": {"PASSWORD": "other"}}, secrets=declared)
    [web] = parse_result(result)
    assert (web.secret_paths, web.secrets) == ({"a-b": "a_b_2"}, {"PASSWORD": "WEB_PASSWORD"})
    assert {"inv secrets.set a_b_2   (--file one)", "inv secrets.set a_b   (--file two)"} <= {*result.next_steps}


def test_anonymous_volumes_with_the_same_base_name_stay_separate() -> None:
    [web] = parse_result(import_compose({"volumes": ["/a/data", "/b/data"]}))
    assert [volume.source for volume in web.volumes] == ["web-data", "web-data_2"]


def test_path_of_env_file_can_have_variables(tmp_path: Path) -> None:
    files = {"c.yml": "services: {web: {image: x, env_file: '${ENV_DIRECTORY:-.}/a.env'}}", "a.env": "A=1"}
    [web] = parse_result(import_directory(tmp_path, files), open_project_files(tmp_path).read)
    assert web.env == {"A": "1"}


def test_unquoted_values_are_those_that_compose_passes(tmp_path: Path) -> None:
    text = "services: {web: {image: x, environment: {A: True, B: 1.10, C: 022, D: '022', E: yes}}}"
    [web] = parse_result(import_directory(tmp_path, {"c.yml": text}))
    assert web.env == {"A": "true", "B": "1.1", "C": "18", "D": "022", "E": "yes"}


@pytest.mark.parametrize("mount", ["./d:/etc/d", "./d/a.conf:/etc/a.conf"])
def test_mount_that_becomes_read_only_is_reported(tmp_path: Path, mount: str) -> None:
    files = {"c.yml": f"services: {{web: {{image: x, volumes: ['{mount}']}}}}", "d/a.conf": ""}
    assert "now read-only" in messages(import_directory(tmp_path, files))


def test_service_of_inactive_profile_does_not_run_or_take_a_port() -> None:
    web = {"image": "x", "ports": ["3000:3000"]}
    migrate = {"image": "x", "command": "migrate", "profiles": ["tools"]}
    services = parse_result(import_services(dev={"profiles": ["dev"], "scale": 2, **web}, web=web, migrate=migrate))
    assert {s.name: (s.replicas.max, len(s.ports), s.release) for s in services} == {
        "web": (1, 1, ()),
        "dev": (0, 0, ()),
        "migrate": (0, 0, ()),
    }


@pytest.mark.parametrize(("address", "blocked"), [("10.0.0.1:", True), ("127.0.0.1:", True), ("${IP}:", True), ("", False)])
def test_routes_of_private_proxy_are_blocked(address: str, blocked: bool) -> None:
    web = {"image": "x", "expose": [3000], "labels": {"traefik.http.routers.a.rule": "Host(`a.org`)"}}
    [service] = parse_result(import_services(web=web, proxy={"image": "traefik", "ports": [f"{address}80:80"]}))
    assert bool(service.route.allow_from) is blocked


@pytest.mark.parametrize(("setting", "directory"), [("", ".kamal/hooks"), ("hooks_path: ops", "ops")])
def test_kamal_hooks_are_reported(tmp_path: Path, setting: str, directory: str) -> None:
    files = {"config/deploy.yml": f"service: a\nimage: a/a\nservers: [h]\n{setting}"}
    hooks = {f"{directory}/post-deploy": "", f"{directory}/pre-build.sample": ""}
    assert lost(import_directory(tmp_path, files | hooks)) == [f"{directory}/post-deploy"]


def test_included_files_keep_their_own_paths_and_variables(tmp_path: Path) -> None:
    db = "{image: 'db:${TAG}', env_file: a.env, volumes: ['./a.conf:/a.conf'], environment: {PASSWORD: $PASSWORD}}"
    files = {
        "c.yml": "include: [{path: [db/c.yml, db/more.yml]}, gone.yml]",
        "db/c.yml": f"include: [../c.yml, sub/c.yml]\nservices: {{db: {db}}}",
        "db/more.yml": "services: {db: {user: u}}",
        "db/sub/c.yml": "services: {app: {extends: {file: ../../base/c.yml, service: b}}}",
        "base/c.yml": "services: {b: {build: .}}",
        "db/.env": "TAG=7\nPASSWORD=hunter2",
        "db/a.env": "A=1",
        "db/a.conf": "",
    }
    result = import_directory(tmp_path, files)
    service = parse_result(result, open_project_files(tmp_path).read).service("db")
    assert (service.image, service.user, service.env, service.files[0].source) == ("db:7", "u", {"A": "1"}, "db/a.conf")
    assert "build: ./base" in result.text
    assert "hunter2" not in result.text
    assert lost(result) == ["include"]


def test_reset_tag_removes_the_ports_of_an_extended_or_included_service(tmp_path: Path) -> None:
    text = "include: [b.yml]\nservices: {b: {ports: !reset []}, a: {extends: {file: b.yml, service: b}, ports: !reset []}}"
    result = import_directory(tmp_path, {"c.yml": text, "b.yml": "services: {b: {image: x, ports: ['3000:3000']}}"})
    assert [service.ports for service in parse_result(result)] == [(), ()]
