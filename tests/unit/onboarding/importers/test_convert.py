"""Conversion of other tools' files to services.yml, including the golden files in tests/golden/import."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Services
from fabfile.config.services import parser
from fabfile.config.yaml.file_reader import FileReader, null_reader
from fabfile.onboarding.importers.convert import ImportResult, convert_files
from fabfile.onboarding.importers.files import open_project_files
from fabfile.onboarding.importers.model import ProjectFiles
from nexus_agents.protocol.spec import ContainerOptions
from tests.support.golden import GOLDEN_DIR, assert_golden

GOLDEN = GOLDEN_DIR / "import"
FILES = {
    "compose": ["compose.yml"],
    "kamal": ["config/deploy.yml"],
    "procfile": ["Procfile"],
}
PASSWORD = "hunter2-is-a-secret"
# Every service key in the Compose specification, each with a non-default value.
COMPOSE_KEYS: dict[str, Any] = {
    "annotations": {"a": "b"},
    "attach": False,
    "build": ".",
    "cap_add": ["NET_ADMIN"],
    "cap_drop": ["ALL"],
    "cgroup": "host",
    "cgroup_parent": "m",
    "command": "serve",
    "configs": ["conf"],
    "container_name": "c",
    "cpu_count": 2,
    "cpu_percent": 50,
    "cpu_period": 1000,
    "cpu_quota": 5000,
    "cpu_rt_period": 400,
    "cpu_rt_runtime": 400,
    "cpu_shares": 73,
    "cpus": 0.5,
    "cpuset": "0,1",
    "credential_spec": {"file": "x"},
    "depends_on": ["db"],
    "deploy": {"endpoint_mode": "vip"},
    "develop": {"watch": []},
    "device_cgroup_rules": ["c 1:3 mr"],
    "devices": ["/dev/ttyUSB0"],
    "dns": "9.9.9.9",
    "dns_opt": ["use-vc"],
    "dns_search": "example.org",
    "domainname": "d",
    "driver_opts": {"a": "b"},
    "entrypoint": ["/start"],
    "env_file": ".env",
    "environment": {"A": "b"},
    "expose": ["3000"],
    "extends": {"service": "x"},
    "external_links": ["redis"],
    "extra_hosts": ["a=192.0.2.1"],
    "gpus": "all",
    "group_add": ["mail"],
    "healthcheck": {"test": ["CMD", "ok"]},
    "hostname": "h",
    "init": True,
    "ipc": "host",
    "isolation": "default",
    "labels": {"com.example": "x"},
    "label_file": "./l",
    "links": ["db"],
    "logging": {"driver": "x"},
    "mac_address": "02:42:ac:11:65:43",
    "mem_limit": "512m",
    "mem_reservation": "100m",
    "mem_swappiness": 60,
    "memswap_limit": "1g",
    "models": ["llm"],
    "network_mode": "host",
    "networks": ["front"],
    "oom_kill_disable": True,
    "oom_score_adj": 100,
    "pid": "host",
    "pids_limit": 10,
    "platform": "linux/amd64",
    "ports": ["3000:3000"],
    "post_start": [{"command": "x"}],
    "pre_stop": [{"command": "x"}],
    "privileged": True,
    "profiles": ["debug"],
    "provider": {"type": "x"},
    "pull_policy": "always",
    "read_only": True,
    "restart": "always",
    "runtime": "runc",
    "scale": 2,
    "secrets": ["key"],
    "security_opt": ["label:disable"],
    "shm_size": "128m",
    "stdin_open": True,
    "stop_grace_period": "30s",
    "stop_signal": "SIGINT",
    "storage_opt": {"size": "1G"},
    "sysctls": {"net.core.somaxconn": 1024},
    "tmpfs": "/run",
    "tty": True,
    "ulimits": {"nofile": 65536},
    "use_api_socket": True,
    "user": "1000:1000",
    "userns_mode": "host",
    "uts": "host",
    "volumes": ["data:/data"],
    "volumes_from": ["x"],
    "working_dir": "/app",
}


def parse_result(result: ImportResult, read: FileReader = null_reader, **environment: str) -> Services:
    """Parse the generated services.yml."""
    return parser.parse_services(result.text, Path("services.yml"), read, environment)


def fake_reader(files: Mapping[str, bytes]) -> FileReader:
    """Return a reader for exactly these files."""
    return lambda name: files[name] if name in files else null_reader(name)


def import_compose(definition: Any, name: str = "web", **top_level: Any) -> ImportResult:
    """Import a Compose file with one service, which has a default image."""
    document = {"services": {name: {"image": "example/app:1", **definition}}, **top_level}
    return convert_files({"compose.yml": json.dumps(document)}, ProjectFiles(), {})


def import_services(**definitions: Any) -> ImportResult:
    return convert_files({"compose.yml": json.dumps({"services": definitions})}, ProjectFiles(), {})


def messages(result: ImportResult) -> str:
    """Return the notes, ignored keys and next steps, one per line."""
    return "\n".join(
        [*(f"{note.service} {note.key}: {note.text}" for note in result.notes), *result.ignored_keys, *result.next_steps]
    )


@pytest.mark.parametrize("kind", FILES)
def test_import_matches_golden_files(kind: str) -> None:
    directory = GOLDEN / kind
    result = convert_files(
        {Path(name).name: (directory / name).read_text() for name in FILES[kind]}, open_project_files(directory), {}
    )
    assert_golden(directory / "services.yml", result.text)
    assert_golden(directory / "output.txt", messages(result) + "\n")
    assert "kept-out-of-sight" not in result.text + messages(result)


@pytest.mark.parametrize("key", COMPOSE_KEYS)
def test_every_compose_key_is_imported_or_reported(key: str) -> None:
    result = import_compose({key: COMPOSE_KEYS[key]})
    plain = parse_result(import_compose({})).service("web")
    changed = parse_result(result, A="x").service("web") != plain
    assert changed or key in messages(result)


@pytest.mark.parametrize(
    "definition",
    [
        {"environment": {"DB_PASSWORD": PASSWORD}},
        {"environment": [f"API_TOKEN={PASSWORD}"]},
        {"environment": {"DATABASE_URL": f"postgres://app:{PASSWORD}@db/app"}},
        {"environment": {"DATABASE_URL": f"postgres://app:{PASSWORD}@db/app", "ODD.password": PASSWORD}},
        {"environment": {"SECRET_KEY": f"${{SECRET_KEY:-{PASSWORD}}}"}},
        {"environment": {"PASSWORD": f"two\n{PASSWORD}"}},
        {"environment": {"PASSWORD": f"${{A_TOKEN}}{PASSWORD}"}},
        {"environment": {"DB": f"password={PASSWORD} token=${{A_TOKEN}}"}},
        {"environment": {"DB": f"pg://u:${{A_TOKEN}}@db?password={PASSWORD}"}},
        {"environment": {"DB": f'{{"secret": "{PASSWORD}", "t": "${{A_TOKEN}}"}}'}},
        {"command": f"redis-server --requirepass {PASSWORD}"},
        {"command": ["serve", f"--token={PASSWORD}"]},
        {"command": f"sh -c 'serve --password {PASSWORD} && true'"},
        {"entrypoint": ["serve", "--db", f"mysql://root:{PASSWORD}@db/app"]},
        {"healthcheck": {"test": ["CMD", "mysqladmin", "ping", f"-p{PASSWORD}"]}},
        {"healthcheck": {"test": ["CMD-SHELL", f"mysqladmin ping -p{PASSWORD} || exit 1"]}},
        {"healthcheck": {"test": f"redis-cli -a '{PASSWORD}' ping | grep PONG"}},
        {"healthcheck": {"test": f"PGPASSWORD={PASSWORD} psql -l"}},
        {"environment": {"ADMIN_PASSWORD": PASSWORD}, "healthcheck": {"test": f"curl -u 'admin:{PASSWORD}' localhost"}},
        {"entrypoint": ["bash", "-ec"], "command": [f"cd /\nserve --password {PASSWORD}\n"]},
        {"healthcheck": {"test": f"redis-cli --pass {PASSWORD} ping"}},
        {"environment": {"ADMIN_PASSWORD": PASSWORD}, "command": ["serve", "-x", PASSWORD]},
        {"labels": [f"traefik.http.middlewares.a.basicauth.users=ann:{PASSWORD}"]},
    ],
)
def test_plaintext_password_never_appears_in_output(definition: dict[str, Any]) -> None:
    result = import_compose(definition)
    assert PASSWORD not in result.text + messages(result)
    parse_result(result)


def test_variable_that_expands_to_password_becomes_secret() -> None:
    """An innocuous variable name may hold a URL with a password in the operator's .env."""
    text = json.dumps({"services": {"web": {"image": "x", "environment": {"SOURCE": "${STORE}", "A": "${PLAIN}"}}}})
    result = convert_files({"c.yml": text}, ProjectFiles(), {"STORE": f"postgres://u:{PASSWORD}@db/x", "PLAIN": "1"})
    assert parse_result(result, PLAIN="1").service("web").secrets == {"SOURCE": "STORE"}
    assert PASSWORD not in result.text + messages(result)


def test_database_url_is_secret_unless_known_to_have_no_password() -> None:
    """Most contain a password, and plain variables are stored in Consul."""
    text = json.dumps({"services": {"web": {"image": "x", "environment": ["DATABASE_URL=${DATABASE_URL}"]}}})
    assert parse_result(convert_files({"c.yml": text}, ProjectFiles(), {})).service("web").secrets == {
        "DATABASE_URL": "DATABASE_URL"
    }
    known = {"DATABASE_URL": "sqlite:///data/x"}
    assert (
        parse_result(convert_files({"c.yml": text}, ProjectFiles(), known), DATABASE_URL=known["DATABASE_URL"])
        .service("web")
        .env
        == known
    )


def test_shared_password_becomes_one_secret() -> None:
    db = {"image": "postgres:16", "environment": {"POSTGRES_PASSWORD": PASSWORD}}
    app = {"image": "app", "environment": {"PGPASSWORD": PASSWORD}}
    result = convert_files({"c.yml": json.dumps({"services": {"db": db, "app": app}})}, ProjectFiles(), {})
    assert parse_result(result).service("app").secrets == {"PGPASSWORD": "POSTGRES_PASSWORD"}
    assert [step.split()[2] for step in result.next_steps] == ["POSTGRES_PASSWORD"]


def test_env_file_is_kept_and_its_passwords_become_secrets() -> None:
    env = f"DB_PASSWORD={PASSWORD}\nDB_URL=pg://u:{PASSWORD}@db:5432/x\nLEVEL=info\nCODE={PASSWORD}\n".encode()
    db = {"image": "postgres:16", "environment": {"POSTGRES_PASSWORD": "${DB_PASSWORD}"}}
    text = json.dumps({"services": {"web": {"image": "x", "env_file": "app.env"}, "db": db}})
    read = fake_reader({"app.env": env})
    result = convert_files({"c.yml": text}, ProjectFiles(read), {})
    web = parse_result(result, read).service("web")
    assert (web.env, web.secrets) == ({"LEVEL": "info"}, {"DB_PASSWORD": "DB_PASSWORD", "CODE": "DB_PASSWORD"})
    assert web.secret_env == {"DB_URL": ("pg://u:", "DB_PASSWORD", "@db:5432/x")}
    assert parse_result(result, read).service("db").secrets == {"POSTGRES_PASSWORD": "DB_PASSWORD"}
    assert "LEVEL" not in result.text
    assert PASSWORD not in result.text + messages(result)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ('serve --password "${A_TOKEN}"', 'serve --password "$A_TOKEN"'),
        ('serve "a ${A_TOKEN} b"', 'serve "a $A_TOKEN b"'),
        ('serve "${A_TOKEN}b"', 'serve "${A_TOKEN}b"'),
        ("serve 'a ${A_TOKEN}'", "serve 'a '\"$A_TOKEN\"''"),
        ("serve a=${A_TOKEN}", 'serve a="$A_TOKEN"'),
    ],
)
def test_secret_in_script_expands_to_one_word_in_any_quoting(script: str, expected: str) -> None:
    """The shell now substitutes what Compose did, including within single quotes."""
    web = parse_result(import_compose({"command": ["sh", "-c", script]})).service("web")
    assert (web.command, web.secrets) == (("sh", "-c", expected), {"A_TOKEN": "A_TOKEN"})


def test_different_passwords_with_same_name_become_two_secrets() -> None:
    definitions = {
        name: {"image": "postgres:16", "environment": {"POSTGRES_PASSWORD": f"{PASSWORD}-{name}"}} for name in ("a", "b")
    }
    services = parse_result(convert_files({"c.yml": json.dumps({"services": definitions})}, ProjectFiles(), {}))
    assert len({*services.service("a").secrets.values(), *services.service("b").secrets.values()}) == 2


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("postgres://app:${DB_PASSWORD}@db/app", "postgres://app:${secret:DB_PASSWORD}@db/app"),
        ("postgres://${U}:${DB_PASSWORD:-x}@db/app", "postgres://${U:-}:${secret:DB_PASSWORD}@db/app"),
        (f"postgres://app:{PASSWORD}@db/app", "postgres://app:${secret:SOURCE_PASSWORD}@db/app"),
        ("postgres://app:p%40ss%2F1@db/app", "postgres://app:${secret:SOURCE_PASSWORD:url}@db/app"),
        ("postgres://app:${DBPW}@db/app", "postgres://app:${secret:DBPW}@db/app"),
        ("${A_TOKEN}:${B_TOKEN}", "${secret:A_TOKEN}:${secret:B_TOKEN}"),
    ],
)
def test_only_password_part_of_url_becomes_secret(value: str, expected: str) -> None:
    result = import_compose({"environment": {"SOURCE_URL": value}})
    assert expected in result.text
    web = parse_result(result, U="u").service("web")
    assert (list(web.secret_env), web.secrets) == (["SOURCE_URL"], {})
    assert [step.split()[2] for step in result.next_steps if "secrets.set" in step] == sorted(
        part.partition(":")[0] for part in web.secret_env["SOURCE_URL"][1::2]
    )


def test_value_with_possible_second_password_is_secret_as_a_whole() -> None:
    text = json.dumps({"services": {"web": {"image": "x", "environment": {"ALL": "${STORE} ${API_TOKEN}"}}}})
    result = convert_files({"c.yml": text}, ProjectFiles(), {"STORE": f"postgres://u:{PASSWORD}@db/x"})
    assert parse_result(result).service("web").secrets == {"ALL": "ALL"}
    result = import_compose({"environment": {"URL": "pg://u:pre${X}@db/${A_TOKEN}"}})
    assert parse_result(result).service("web").secrets == {"URL": "URL"}


def test_pids_limit_is_imported_and_unlimited_is_ignored() -> None:
    for definition in ({"pids_limit": 99}, {"deploy": {"resources": {"limits": {"pids": 99}}}}):
        assert parse_result(import_compose(definition)).service("web").pids_limit == 99
    assert parse_result(result := import_compose({"pids_limit": -1})).service("web").pids_limit is None
    assert "pids_limit" in result.ignored_keys


def test_directory_shared_by_services_becomes_one_volume() -> None:
    definitions = {
        name: {"image": name, "volumes": [mount]}
        for name, mount in (("front", "./up:/srv/up:ro"), ("web", "./up:/app/up"), ("worker", "./up/:/work"))
    }
    services = parse_result(convert_files({"c.yml": json.dumps({"services": definitions})}, ProjectFiles(), {}))
    assert [(v.source, v.target, v.read_only) for service in services for v in service.volumes] == [
        ("web-up", "/srv/up", True),
        ("web-up", "/app/up", False),
        ("web-up", "/work", False),
    ]


@pytest.mark.parametrize("mount", ["./c:/config", "./c:/etc/app", "./c:/root/.ssh"])
def test_empty_config_directory_becomes_volume(mount: str) -> None:
    """Such paths usually hold configuration, but here there are no files to upload."""
    assert [v.source for v in parse_result(import_compose({"volumes": [mount]})).service("web").volumes] == ["web-c"]


def test_directory_too_large_for_files_becomes_source() -> None:
    """A service has only one source, so a second large directory is reported."""
    names = {"site": ["a.html", "b.js"], "more": [f"{n}.html" for n in range(33)], "few": ["x.conf"]}
    files = {f"{directory}/{name}": b"x" for directory, filenames in names.items() for name in filenames} | {
        "site/b.js": b"x" * (65 << 10)
    }
    mounts = ["./site:/srv/site:ro", "./more:/srv/more:ro", "./few:/srv/few:ro"]
    text = json.dumps({"services": {"web": {"image": "nginx", "volumes": mounts}}})
    project = ProjectFiles(fake_reader(files), lambda directory: names.get(directory, []))
    result = convert_files({"c.yml": text}, project, {})
    web = parse_result(result, project.read).service("web")
    assert (web.source, web.source_target, [file.target for file in web.files]) == ("site", "/srv/site", ["/srv/few/x.conf"])
    assert "more (mounted at /srv/more): a service can have only one source" in messages(result)
    assert "the directory ./site" in messages(result)


def test_dns_groups_and_extra_hosts_are_imported() -> None:
    definition = {"dns": "192.0.2.1", "group_add": [44], "extra_hosts": {"printer": "192.0.2.7", "host": "host-gateway"}}
    options = parse_result(import_compose(definition)).service("web").options
    hosts = ("host:host-gateway", "printer:192.0.2.7")
    assert options == ContainerOptions(init=False, dns=("192.0.2.1",), group_add=("44",), extra_hosts=hosts)
    assert "the firewall blocks containers" in messages(import_compose(definition))
    assert parse_result(import_compose({"extra_hosts": ["printer=192.0.2.7"]})).service("web").options == ContainerOptions(
        init=False, extra_hosts=hosts[1:]
    )


def test_oversized_config_file_is_reported_and_others_imported() -> None:
    files = {"conf/a.yml": b"a", "conf/b.json": b"b" * (65 << 10), "conf/.gitkeep": b""}
    names = [name.removeprefix("conf/") for name in files]
    project = ProjectFiles(fake_reader(files), lambda directory: names if directory == "conf" else [])
    text = json.dumps({"services": {"web": {"build": "app", "volumes": ["./conf:/etc/web:ro"]}}})
    result = convert_files({"c.yml": text}, project, {})
    assert [file.target for file in parse_result(result, project.read).service("web").files] == ["/etc/web/a.yml"]
    assert "b.json: files is limited to 64 KiB" in messages(result)


def test_only_nonstandard_host_paths_are_reported() -> None:
    assert "must exist" not in messages(import_compose({"volumes": ["/:/host:ro", "/proc:/p:ro", "/var/run:/r", "/sys:/s"]}))
    assert "/srv/x must exist" in messages(import_compose({"volumes": ["/srv/x:/x"]}))


@pytest.mark.parametrize(
    ("definition", "port"),
    [
        ({"image": "forgejo", "ports": ["2222:22"]}, 3000),
        ({"ports": ["25:25", "8080:8080"]}, 8080),
        ({"environment": {"WEB_PORT": "4000"}}, 4000),
    ],
)
def test_main_port_is_inferred_only_for_a_domain(definition: dict[str, Any], port: int) -> None:
    """Without a domain, `port` would add a check and $PORT that the container did not have."""
    assert parse_result(import_compose(definition | {"labels": {"caddy": "a.org"}})).service("web").port == port
    assert parse_result(import_compose(definition)).service("web").port is None


def test_service_on_port_80_gets_domain_variable() -> None:
    result = import_compose({"ports": ["80:8000", "443:8443"]})
    assert parse_result(result, DOMAIN="a.example.org").service("web").domain == "a.example.org"
    assert "set DOMAIN in your environment, or in .env next to this file" in result.next_steps
    two = {name: {"image": name, "ports": ["80:80"]} for name in "ab"}
    assert "domain: ${B_DOMAIN}" in convert_files({"c.yml": json.dumps({"services": two})}, ProjectFiles(), {}).text


def test_domains_are_read_from_nginx_conf() -> None:
    """Its TLS configuration must be removed, because the load balancers connect over plain HTTP."""
    conf = b"server_name a.example.org www.example.org;\n listen 443 ssl;\n server_name _ localhost;\n"
    definition = {"image": "nginx", "ports": ["80:80"], "volumes": ["./n.conf:/etc/nginx/nginx.conf"]}
    result = convert_files(
        {"c.yml": json.dumps({"services": {"web": definition}})}, ProjectFiles(fake_reader({"n.conf": conf})), {}
    )
    assert "domain: [a.example.org, www.example.org]" in result.text
    assert "n.conf: remove the TLS configuration" in messages(result)


def test_url_argument_moves_to_variable_with_secret_password() -> None:
    result = import_compose({"command": ["serve", "--db", "postgres://app:${DB_PASSWORD}@db/app"]})
    web = parse_result(result).service("web")
    assert web.command == ("sh", "-c", 'exec serve --db "$WEB_DB"')
    assert (web.secret_env, result.next_steps) == (
        {"WEB_DB": ("postgres://app:", "DB_PASSWORD", "@db/app")},
        ("inv secrets.set DB_PASSWORD",),
    )


def test_migration_service_becomes_release_command() -> None:
    """Otherwise it would be restarted forever. A command that migrates and then serves remains a service."""
    job = {"image": "a", "command": "rails db:migrate", "restart": "no"}
    definitions: dict[str, Any] = {"app": {"image": "a", "ports": ["80"]}, "migrate": job}
    services = parse_result(convert_files({"c.yml": json.dumps({"services": definitions})}, ProjectFiles(), {}))
    assert [(service.name, service.release) for service in services] == [("app", ("rails", "db:migrate"))]
    definitions["migrate"]["command"] = "sh -c 'rails db:migrate && rails server'"
    assert len(parse_result(convert_files({"c.yml": json.dumps({"services": definitions})}, ProjectFiles(), {}))) == 2


def test_one_shot_service_becomes_job() -> None:
    """Without a command it cannot be a release command, and it must not be restarted forever."""
    app = {"image": "a", "ports": ["80"], "depends_on": {"seed": {"condition": "service_completed_successfully"}}}
    definitions = {"app": app, "seed": {"image": "b", "restart": "no", "healthcheck": {"test": ["CMD", "x"]}}}
    result = convert_files({"c.yml": json.dumps({"services": definitions})}, ProjectFiles(), {})
    assert parse_result(result).service("seed").schedule is not None
    assert "inv service.start seed" in messages(result)
    assert "always restarted when it exits" not in messages(result)
    script = {"image": "mc", "entrypoint": "sh -c 'mc mb x; exit 0;'"}
    assert parse_result(import_compose(script)).service("web").schedule is not None
    assert parse_result(import_compose({**script, "restart": "always"})).service("web").schedule is None


def test_service_used_only_as_template_is_skipped() -> None:
    base = {"image": "a", "environment": {"A": "1"}}
    definitions = {"base": base, "web": {**base, "ports": ["8000:8000"]}, "shared": {"image": "b"}}
    result = convert_files({"c.yml": json.dumps({"services": definitions})}, ProjectFiles(), {})
    assert [service.name for service in parse_result(result)] == ["web", "shared"]
    assert "only holds the settings shared by web" in messages(result)


def test_reverse_proxy_is_dropped_but_web_server_is_kept() -> None:
    files = {"p/Dockerfile": b"FROM nginxproxy/nginx-proxy:1\n", "site/Dockerfile": b"FROM node AS b\nFROM caddy:2\n"}
    definitions = {
        "p": {"build": "p"},
        "site": {"build": "site"},
        "c": {"image": "caddy", "ports": ["8080:8080"]},
        "front": {"image": "caddy", "ports": ["443:443"]},
    }
    result = convert_files({"c.yml": json.dumps({"services": definitions})}, ProjectFiles(fake_reader(files)), {})
    assert [service.name for service in parse_result(result, fake_reader(files))] == ["site", "c"]


def test_routes_of_a_mounted_caddyfile_are_left_to_the_operator() -> None:
    caddy = {"image": "caddy", "volumes": ["./Caddyfile:/etc/caddy/Caddyfile:ro"]}
    text = json.dumps({"services": {"caddy": caddy, "web": {"image": "w"}}})
    result = convert_files({"c.yml": text}, ProjectFiles(fake_reader({"Caddyfile": b"a.org\nreverse_proxy web:80"})), {})
    assert [(service.name, service.domain) for service in parse_result(result)] == [("web", None)]
    assert "Set domain and path" in messages(result)


def test_pass_through_variable_is_imported_only_if_set() -> None:
    """Compose omits a variable that is not in .env."""
    text = json.dumps({"services": {"web": {"image": "x", "environment": ["SET", "UNSET"]}}})
    result = convert_files({"c.yml": text}, ProjectFiles({".env": b"SET=1"}.__getitem__), {})
    assert parse_result(result, {".env": b"SET=1"}.__getitem__).service("web").env == {"SET": "1"}
    assert "web environment: skipped UNSET: passed through only if set" in messages(result)
    assert "skipped SET, UNSET" in messages(convert_files({"c.yml": text}, ProjectFiles(), {}))


def test_note_shared_by_services_is_reported_once() -> None:
    definition = {"image": "x", "volumes": ["one:/1", "two:/2"], "dns_opt": "use-vc"}
    result = convert_files({"c.yml": json.dumps({"services": {"a": definition, "b": definition}})}, ProjectFiles(), {})
    assert [(note.service, note.key) for note in result.notes if "dns" in note.key] == [("", "dns_opt of a, b")]
    assert "volumes: one, two start empty" in messages(result)


def test_optional_secret_is_skipped_unless_set() -> None:
    text = json.dumps({"services": {"web": {"image": "x", "environment": {"A_TOKEN": "${T:-}", "B_TOKEN": "${U:-}"}}}})
    result = convert_files({"c.yml": text}, ProjectFiles(fake_reader({".env": b"U=hunter2"})), {})
    assert parse_result(result).service("web").secrets == {"B_TOKEN": "U"}
    assert "A_TOKEN: passed through only if set" in messages(result)


def test_secret_file_is_named_in_next_steps() -> None:
    secrets = {"db-pw": {"file": "./pw.txt"}}
    result = import_compose({"secrets": ["db-pw"]}, secrets=secrets)
    assert result.next_steps == ("inv secrets.set db_pw   (--file ./pw.txt)",)


def test_no_new_privileges_and_reservations_need_no_note() -> None:
    result = import_compose(
        {"security_opt": ["no-new-privileges:true"], "deploy": {"resources": {"reservations": {"memory": "1G"}}}}
    )
    assert result.notes == ()
    assert "security_opt" in messages(import_compose({"security_opt": ["seccomp:unconfined"]})).splitlines()[0]


def test_escaped_dollars_in_secret_are_reported() -> None:
    """Copying the value from the Compose file unchanged would set the wrong secret."""
    assert import_compose({"environment": {"ADMIN_TOKEN": "$$argon2id$$v=19"}}).next_steps == (
        "inv secrets.set ADMIN_TOKEN   (replace each $$ in the original value with $)",
    )


def test_traefik_custom_headers_are_imported_and_hsts_is_ignored() -> None:
    """The load balancers set HSTS automatically."""
    prefix = "traefik.http.middlewares.a.route.headers"
    rule = "traefik.http.routers.a.rule=Host(`a.example.org`)"
    labels = [rule, f"{prefix}.STSSeconds=1", f"{prefix}.customResponseHeaders.X-Robots-Tag=none"]
    result = import_compose({"labels": labels, "expose": [80]})
    assert parse_result(result).service("web").route.headers == {"X-Robots-Tag": "none"}
    assert "STSSeconds" not in messages(result)


def test_traefik_v1_labels_set_domain_and_port() -> None:
    labels = ["traefik.frontend.rule=Host:A.example.org", "traefik.port=8008"]
    v2_labels = ["traefik.http.routers.a.rule=Host(`a.example.org`)", "traefik.http.routers.b.rule=Host(`a.example.org`)"]
    result = import_compose({"labels": [*labels, *v2_labels], "ports": ["8448:8448"]})
    web = parse_result(result).service("web")
    assert (web.domain, web.port) == ("a.example.org", 8008)
    assert "domain: a.example.org" in result.text


BASE = """
services:
  web:
    build: .
    command: serve --dev
    environment: [A=1, B=2]
    ports: ["8000:8000"]
    volumes: ["dev:/data", "keep:/keep"]
  tool: {image: t, profiles: [x]}
"""
OVERRIDE = """
services:
  web:
    build: {target: prod}
    command: serve
    environment: {B: 3}
    ports: !override ["9000:8000"]
    volumes: ["live:/data:ro"]
  tool: {profiles: !reset null}
"""


def test_compose_override_file_is_merged_with_base() -> None:
    """If only the override file is given, the base file is found automatically."""
    result = convert_files({"compose.yml": BASE, "compose.prod.yml": OVERRIDE}, ProjectFiles(), {})
    web = parse_result(result).service("web")
    assert (web.command, web.env) == (("serve",), {"A": "1", "B": "3"})
    assert "build: {target: prod}" in result.text
    assert [(port.host, port.container) for port in web.ports] == [(9000, 8000)]
    assert [(v.source, v.target, v.read_only) for v in web.volumes] == [("live", "/data", True), ("keep", "/keep", False)]
    assert "profiles" not in messages(result)
    alone = convert_files({"compose.prod.yml": OVERRIDE}, ProjectFiles(fake_reader({"compose.yml": BASE.encode()})), {})
    assert parse_result(alone).service("web").env == web.env
    assert "compose.yml: was read first" in messages(alone)


def test_environment_values_keep_their_compose_meaning() -> None:
    env = "{A: 1.10, B: yes, C: 0x1F, D: '5$$', E: '$HOME', F: 'a: b # c', G: 2024-01-01}"
    result = convert_files({"c.yml": f"services: {{web: {{image: x, environment: {env}}}}}"}, ProjectFiles(), {})
    assert parse_result(result, HOME="/root").service("web").env == {
        "A": "1.1",
        "B": "yes",
        "C": "31",
        "D": "5$",
        "E": "/root",
        "F": "a: b # c",
        "G": "2024-01-01",
    }


@pytest.mark.parametrize("text", ["x\n  evil: {image: e}", "\u2028evil", "x\x1b[2J", "'\"", "{{", "- a", "*a", "#", "\\"])
def test_hostile_text_cannot_inject_yaml(text: str) -> None:
    definition = {
        "environment": {"A": text},
        "hostname": text,
        "dns": [text],
        "ports": [text],
        text: text,
        "command": [text],
    }
    result = import_compose(definition)
    assert [service.name for service in parse_result(result)] in (["web"], [])
    assert "\x1b" not in result.text


def test_key_rejected_by_validation_becomes_note() -> None:
    result = import_compose({"sysctls": {"vm.max_map_count": 262144}, "user": "app"})
    assert parse_result(result).service("web").user == "app"
    assert any(note.key == "sysctls" and "whole host" in note.text for note in result.notes)


def test_procfile_processes_get_variables_from_env_file() -> None:
    """Foreman passes them to every process."""
    env = ProjectFiles({".env": f"RAILS_ENV=production\nDB_PASSWORD={PASSWORD}".encode()}.__getitem__)
    result = convert_files({"Procfile": "web: bin/serve\njob: bin/work"}, env, {})
    actual = [(service.env, list(service.secrets)) for service in parse_result(result, env.read)]
    assert actual == [({"RAILS_ENV": "production"}, ["DB_PASSWORD"])] * 2
    assert PASSWORD not in result.text + messages(result)
    assert ".nexusignore" not in messages(result)  # a source never includes this file


def test_invalid_domain_does_not_drop_valid_domains() -> None:
    rule = "Host(`a_b.example.org`) || Host(`example.org`) || Host(`a_b.example.com`)"
    result = import_compose({"labels": {"traefik.http.routers.a.rule": rule}, "expose": [80]})
    assert parse_result(result).service("web").domain == "example.org"
    assert messages(result).count("is not a DNS name") == 2


def test_host_paths_are_reported_in_one_note() -> None:
    definition = {"image": "x", "volumes": ["/srv/a:/a", "/srv/b:/b"]}
    result = convert_files({"c.yml": json.dumps({"services": {"a": definition, "b": definition}})}, ProjectFiles(), {})
    [note] = [note for note in result.notes if "/srv/" in note.text]
    assert note.text.startswith("/srv/a, /srv/b must exist")


def test_docker_log_shipper_gets_note_about_journal() -> None:
    """It would start normally and never ship any logs."""
    for volume in ("/var/run/docker.sock:/var/run/docker.sock", "/var/lib/docker/containers:/logs:ro"):
        assert "each host's journal" in messages(import_compose({"image": "timberio/vector:1", "volumes": [volume]}))
    assert "journal" not in messages(import_compose({"volumes": ["/var/run/docker.sock:/var/run/docker.sock"]}))


def test_environment_shared_by_services_is_written_once() -> None:
    common = dict.fromkeys("ABCDEF", "1")
    definitions = {
        "a": {"image": "x", "environment": common},
        "b": {"image": "x", "environment": {**common, "F": "2", "G": "3"}},
        "c": {"image": "x", "environment": dict.fromkeys("ABC", "1")},
    }
    result = convert_files({"c.yml": json.dumps({"services": definitions})}, ProjectFiles(), {})
    assert [service.env for service in parse_result(result)] == [each["environment"] for each in definitions.values()]
    assert result.text.count("E: 1") == 1


@pytest.mark.parametrize(
    "argv",
    [
        ["serve", *(f"--option-{n}={n}" for n in range(30))],
        ["serve", "x" * 130, "a  b", "", "it's", "# no", "a: b"] * 3,
        ["sh", "-c", "echo $HOME ${X:-5} $$ 'a  b' \\ && exec serve " + "--flag " * 20 + "end"],
        ["sh", "-c", "exec serve " + "--flag=$A " * 20 + '`date` "q"'],
    ],
)
def test_long_command_is_written_compactly_and_round_trips(argv: list[str]) -> None:
    result = import_compose({"command": [arg.replace("$", "$$") for arg in argv]})
    assert parse_result(result).service("web").command == tuple(argv)
    assert len(result.text.splitlines()) < 16


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("x.yml", "a: [", "x.yml:1: "),
        ("x.yml", "", "x.yml: is empty"),
        ("x.yml", "a: 1", "unknown file format"),
        ("web.nomad", 'job "web" {\n}', "Nomad job files are not supported"),
        ("compose.yml", "services: {}", "no services found"),
    ],
)
def test_unsupported_file_is_rejected_with_hint(name: str, text: str, message: str) -> None:
    with pytest.raises(InputError, match=message) as raised:
        convert_files({name: text}, ProjectFiles(), {})
    assert "Procfile" in raised.value.hint


@pytest.mark.parametrize(
    ("definition", "domain"),
    [
        ({"ports": ["443:443"]}, "a.example.org"),
        ({"ports": ["443:8443"]}, "a.example.org"),
        ({"labels": {"caddy": "b.test", "caddy.reverse_proxy": "{{upstreams https 8443}}"}}, "b.test"),
        (
            {
                "labels": {
                    "caddy": "b.test",
                    "caddy.reverse_proxy": "{{upstreams 8443}}",
                    "caddy.reverse_proxy.transport": "http",
                    "caddy.reverse_proxy.transport.tls_insecure_skip_verify": "",
                }
            },
            "b.test",
        ),
        (
            {
                "labels": {
                    "traefik.http.routers.a.rule": "Host(`b.test`)",
                    "traefik.http.services.a.loadbalancer.server.port": "8443",
                    "traefik.http.services.a.loadbalancer.server.scheme": "https",
                }
            },
            "b.test",
        ),
    ],
)
def test_https_upstream_is_detected_from_port_or_proxy_config(definition: dict[str, Any], domain: str) -> None:
    result = import_compose(definition)
    web = parse_result(result, DOMAIN="a.example.org").service("web")
    assert (web.domain, web.https_ports) == (domain, (web.port,))
    assert [note for note in result.notes if note.kind == "lost"] == []


@pytest.mark.parametrize(
    ("rule", "domain"),
    [
        ("HostRegexp(`{sub:[a-z]+}.b.test`)", "*.b.test"),
        (r"HostRegexp(`^[a-z0-9-]+\.b\.test$`)", "*.b.test"),
        ("HostRegexp(`{any:.*}`)", "*"),
        ("HostRegexp(`^.+$`)", "*"),
        ("PathPrefix(`/`)", "*"),
        ("Host(`*.b.test`)", "*.b.test"),
    ],
)
def test_traefik_wildcard_rule_becomes_wildcard_domain(rule: str, domain: str) -> None:
    """Covers the Traefik v2 and v3 syntaxes. Other patterns are reported."""
    result = import_compose({"labels": {"traefik.http.routers.a.rule": rule}, "expose": [80]})
    assert parse_result(result).service("web").domain == domain
    assert "supported in Traefik rules" not in messages(result)
    unsupported = import_compose(
        {"labels": {"traefik.http.routers.a.rule": "HostRegexp(`(a|b)[0-9].b.test`)"}, "expose": [80]}
    )
    assert "supported in Traefik rules" in messages(unsupported)


def test_only_first_service_gets_catch_all_domain() -> None:
    definitions = {
        name: {"image": name, "expose": [8000], "labels": {"caddy": site, "caddy.reverse_proxy": "{{upstreams 8000}}"}}
        for name, site in {"a": ":80", "b": "http://", "c": "*.example.org"}.items()
    }
    result = convert_files({"c.yml": json.dumps({"services": definitions})}, ProjectFiles(), {})
    assert [service.domain for service in parse_result(result, B_DOMAIN="b.test")] == ["*", "b.test", "*.example.org"]
    assert "*.example.org: set tls" in messages(result)
