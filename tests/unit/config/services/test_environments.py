"""Tests for `environments`: how overrides are merged, and what an environment does not inherit."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Published, Services, desired_routes, desired_services
from fabfile.config.services.conflicts import find_conflicts
from fabfile.config.services.parser import parse_application, parse_services

SOURCE = Path("services.yml")
VARIABLES = {"DATABASE_URL": "postgres://db.example.org/shop", "API_TOKEN": "t", "LEVEL": "info"}
SHOP = """\
app: shop
networks: {bus: {shared: true}}
services:
  web:
    build: ./web
    port: 80
    replicas: 3
    domain: [shop.example.org, www.example.org]
    redirect: true
    maintenance: true
    allow_from: [192.0.2.0/24]
    headers: {X-Version: 1}
    routes: [{domain: api.example.org}]
    networks: [default, bus]
    env: [MODE=live, LEVEL, VERSION=1, OLD=1]
  db: {image: postgres, port: 5432, publish: [5432], networks: [bus], volumes: [data:/data, /etc/localtime:/tz:ro]}
  admin: {image: admin, port: 80, domain: admin.example.org, path: /a, timeout: 5s, static: public, basic_auth: {a: A}}
  docs: {static: site, build: make, domain: docs.example.org}
  tool: {command: serve, port: 81, network: host, static: site, build: [make], domain: tool.example.org}
  short: [sleep, 10]
  job: {command: run, schedule: "0 * * * *", timeout: 2h}
environments:
  bare:
  staging:
    web:
      replicas: 1
      domain: staging.example.org
      headers: {Server: null}
      build: {args: {DEBUG: 1}}
      env: {MODE: test, VERSION: 1.10, OLD: null}
      networks: [bus]
    job: null
    mail: {image: mailpit, env: {N: 1.20}}
    short: {memory: 64M}
  pr-*: {web: {domain: "${NEXUS_ENV}.preview.example.org"}}
  pr-1: {web: {replicas: 2}}
  "*": {web: {replicas: 4}}
"""


def parse(text: str, environment: str = "staging") -> Services:
    return parse_services(text, SOURCE, lambda _: b"A=1", VARIABLES, environment=environment)


def with_override(service: str, override: str = "{}") -> str:
    return f"app: shop\nservices:\n  web: {service}\nenvironments:\n  staging:\n    web: {override}\n"


def test_overrides_are_merged() -> None:
    services = parse(SHOP)
    assert (services.app, services.environment) == ("shop-staging", "staging")
    assert [service.short_name for service in services] == ["web", "db", "admin", "tool", "short", "mail"]
    web, db, _, _, short, mail = services
    assert (web.replicas.max, web.env) == (1, {"MODE": "test", "LEVEL": "info", "VERSION": "1.10"})
    assert web.image_build
    assert (web.image, web.image_build.context, web.image_build.args) == ("shop-staging_web", "./web", {"DEBUG": "1"})
    [route] = desired_routes(services).routes
    assert (route.domains, route.allow_from) == (("staging.example.org",), ("192.0.2.0/24",))
    assert (route.headers, route.redirect, route.maintenance) == ({"X-Version": "1", "Server": None}, False, None)
    assert (web.networks, db.networks) == (("shared.bus", "shop-staging_bus"), ("shop-staging_bus",))
    assert (short.command, short.memory_mb, mail.env) == (("sleep", "10"), 64, {"N": "1.20"})


def test_environment_without_overrides_shares_nothing_with_the_original() -> None:
    original, bare = parse(SHOP, ""), parse(SHOP, "bare")
    published = Published(services=desired_services(original).services, routes=desired_routes(original).routes)
    assert find_conflicts(bare, published, {}) == []
    assert desired_routes(bare).routes == ()
    assert not any(service.ports or service.uses_host_ports or service.static or service.source_build for service in bare)
    assert {network for service in bare for network in service.networks} == {"shop-bare_default", "shop-bare_bus"}
    assert bare.service("shop-bare_db").pinned_volumes == ("shop-bare_data",)
    assert bare.service("shop-bare_job").schedule == original.service("shop_job").schedule


def test_exact_name_wins_over_the_longest_pattern() -> None:
    webs = [parse(SHOP, name).entries[0] for name in ("pr-12", "pr-1", "other")]
    assert [(web.domain, web.replicas.max) for web in webs] == [("pr-12.preview.example.org", 3), (None, 2), (None, 4)]
    assert parse_application(SHOP, SOURCE, "pr-12").name == "shop-pr-12"


@pytest.mark.parametrize(
    ("setting", "override"),
    [
        ("volumes: [/srv/data:/data]", "volumes: [data:/data]"),
        ("volumes: [/srv/data:/data:ro]", "volumes: [/srv/data:/data:ro]"),
        ("volumes: ['${UNSET:-/srv/data}:/data']", "volumes: null"),
        ("volumes: [/var/run/docker.sock:/var/run/docker.sock:ro]", "volumes: []"),
        ("volumes: [{source: media, target: /media, shared: true}]", "volumes: [media:/media]"),
        ("devices: [/dev/ttyUSB0]", "devices: null"),
        ("cap_add: [SYS_ADMIN]", "cap_add: null"),
        ("env_file: production.env", "env_file: staging.env"),
        ("files: [.env:/app/.env]", "files: null"),
        ("env: {DB: '${DATABASE_URL}', A: 1}", "env: [DB=db]"),
        ("env: [API_TOKEN]", "env: {API_TOKEN: '${secret:API_TOKEN}'}"),
        ("env: {STRIPE: '${API_TOKEN}'}", "env: {STRIPE: test}"),
        ("env: {DB: '${DATABASE_URL}?password=${secret:DB}'}", "env: null"),
        ("command: 'serve --password ${API_TOKEN}'", "command: serve"),
        ("release: [migrate, '${DATABASE_URL}']", "release: [migrate]"),
        ("build: {args: [API_TOKEN]}", "build: {args: [API_TOKEN]}"),
    ],
)
def test_access_to_the_originals_data_requires_an_override(setting: str, override: str) -> None:
    service = f"{{image: x, {setting}}}"
    with pytest.raises(InputError, match=rf"yml:3: .* set {{web: {{{setting.partition(':')[0]}: "):
        parse(with_override(service, "{env: {OTHER: 1}}"))
    assert parse(with_override(service, f"{{{override}}}"))


def test_values_without_the_originals_credentials_are_inherited() -> None:
    env = "env: {PASSWORD: '${secret:DB}', URL: 'postgres://app:${secret:DB}@db/${NEXUS_ENV}', LEVEL: '${LEVEL}'}"
    assert parse(with_override(f"{{image: '${{HOST:-a.example}}/x', command: [sh, -c, 'run $${{PASSWORD}}'], {env}}}"))


@pytest.mark.parametrize(
    "override", ["{env: {<<: *env, MODE: test}}", "{<<: *web, replicas: 1}", "null\n    seed: {image: x, env: *env}"]
)
def test_alias_of_the_original_is_not_an_override(override: str) -> None:
    with pytest.raises(InputError, match=r"env\.DB: may be a credential"):
        parse(with_override("&web {image: x, env: &env {DB: '${DATABASE_URL}'}}", override))


def test_environments_can_share_their_overrides() -> None:
    service = "{image: x, env: {DB: '${DATABASE_URL}'}}"
    assert parse(with_override(service, "&own {env: {DB: '${DATABASE_URL}'}}\n  test: {web: *own}"), "test")


def test_command_does_not_inherit_its_account() -> None:
    with pytest.raises(InputError, match=r"services\.web\.user: the original runs as deploy too"):
        parse(with_override("{command: x, user: deploy}"))


def test_dropping_a_restricted_route_must_be_explicit() -> None:
    """Otherwise the inherited route for / would serve /admin to everyone."""
    admin = "domain: a.example, path: /admin, allow_from: [192.0.2.0/24]"
    own = f"{{image: x, port: 80, domain: a.example, routes: [{{{admin}}}]}}"
    with pytest.raises(InputError, match=r"set environments\.staging\.web\.routes"):
        parse(with_override(own, "{domain: b.example}"))
    assert parse(with_override(own, "{domain: b.example, routes: null}"))
    separate = f"{{image: x, port: 80, domain: a.example}}\n  admin: {{image: x, port: 80, {admin}}}"
    with pytest.raises(InputError, match=r"set environments\.staging\.admin\.domain"):
        parse(with_override(separate, "{domain: b.example}"))


def test_replacing_a_restricted_route_must_be_explicit() -> None:
    own = "{image: x, port: 80, domain: a.example, routes: [{domain: a.example, path: /admin, basic_auth: {a: A}}]}"
    override = "{domain: b.example, routes: [{domain: b.example, %s}]}"
    with pytest.raises(InputError, match=r"environments\.staging\.web\.domain: serves /admin without the basic_auth"):
        parse(with_override(own, override % "path: /upload"))
    for value, users in (("false", []), ("{b: B}", ["b"])):
        routes = desired_routes(parse(with_override(own, override % f"path: /admin, basic_auth: {value}"))).routes
        assert [*routes[1].accounts] == users


def test_service_that_leaves_a_restricted_site_must_state_its_access() -> None:
    web = "{image: x, port: 80, domain: a.example, basic_auth: {a: A}}"
    services = f"{web}\n  api: {{image: x, port: 80, domain: a.example, path: /api}}"
    override = "{domain: b.example}\n    api: {domain: %s}"
    with pytest.raises(InputError, match=r"environments\.staging\.api\.domain: serves /api without the basic_auth"):
        parse(with_override(services, override % "api.example"))
    for keys, is_restricted in (("b.example", True), ("c.example, basic_auth: false", False)):
        assert desired_routes(parse(with_override(services, override % keys))).routes[1].is_restricted == is_restricted


@pytest.mark.parametrize(
    ("override", "environment", "error"),
    [
        ("{replicas: many}", "staging", r"yml:6: services\.web\.replicas: many"),
        ("{env: {A: '${UNSET}'}}", "staging", r"yml:6: .*UNSET is not set"),
        ("{check: {interval: x}}", "staging", r"yml:6: services\.web\.check\.interval"),
        ("{replicsa: 1}", "", r"yml:6: environments\.staging\.web\.replicsa: unknown key; did you mean replicas"),
        ("[run]", "staging", r"yml:6: environments\.staging\.web: must be a mapping"),
        ("{}\n    wbe: {replicas: 1}", "", r"yml:7: environments\.staging\.wbe: is not a service in this file; did you"),
        ("{}", "stagin", "has no environment stagin; did you mean staging"),
        ("{}", "a/b", "is not a valid name"),
        ("{}\n  '*':", "x" * 36, "is longer than 40 characters"),
    ],
)
def test_errors_name_the_override(override: str, environment: str, error: str) -> None:
    with pytest.raises(InputError, match=error):
        parse(with_override("{image: x, replicas: 2, env: {A: 1}}", override), environment)
